//! Importing documents against creating small files on a mount, and the cost of a scan. Three nodes.
//!
//! `cargo bench --profile dist -p weft-benches --bench tables`. `WEFT_FILES` sets the larger table's size. Needs root.

use std::time::Instant;

use weft_benches::median;
use weft_tests::{Cluster, measure, number, say};

fn main() {
    let many = number("WEFT_FILES", 100_000);
    let mut cluster = Cluster::start(3);
    let mount = cluster.mount();
    let shell = cluster.shell();
    let document = |n: u64| format!("{{\"id\":\"{n:08}\",\"text\":\"{:100}\"}}\n", "");
    let [_, import] = [many / 10, many].map(|count| {
        std::fs::write(shell.directory.join("docs"), (0..count).map(document).collect::<String>()).expect("write");
        shell.run(&format!("weft table create /t{count}"));
        count as f64 / measure(&shell, &format!("weft table import /t{count} docs --key id")).seconds
    });
    let started = Instant::now();
    let dir = mount.path.join("files");
    std::fs::create_dir(&dir).expect("create a directory");
    (0..many).for_each(|n| std::fs::write(dir.join(format!("{n:08}.json")), document(n)).expect("create a file"));
    cluster.weft(&["sync", &dir.to_string_lossy()]);
    let create = many as f64 / started.elapsed().as_secs_f64();
    say(&format!("{many} documents: import {import:.0}/s, files on a mount {create:.0}/s"));
    say(&format!("  import / mount: {:.2}", import / create));

    let scan = |count: u64| measure(&shell, &format!("weft table scan /t{count} --from {:08} --limit 100", count / 2));
    let (few, most): (Vec<f64>, Vec<f64>) = (0..31).map(|_| (scan(many / 10).seconds, scan(many).seconds)).unzip();
    let few = median(few) * 1000.0;
    let most = median(most) * 1000.0;
    say(&format!("a scan of 100 keys: {few:.1} ms, and {most:.1} ms in ten times the documents: {:.2}", most / few));
}
