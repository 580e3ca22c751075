//! Publishing against `weft put -r`, republishing, and growth with the number of files. Three nodes.
//!
//! `cargo bench --profile dist -p weft-benches --bench releases`. `WEFT_MIB` and `WEFT_FILES` set the largest sizes.

use weft_benches::{median, write_files};
use weft_tests::{Cluster, Measured, measure, number, say};

const ROUNDS: usize = 3;

fn main() {
    let mib = number("WEFT_MIB", 1024);
    let many = number("WEFT_FILES", 100_000);
    let cluster = Cluster::start(3);
    let shell = cluster.shell();
    let each = (mib << 20) / 1000;
    write_files(&shell.directory.join("big"), 1000, each, 1);
    let mut put = Vec::new();
    let mut publish = Vec::new();
    for round in 0..ROUNDS {
        put.push(measure(&shell, &format!("weft put -r big /put{round}")).seconds);
        publish.push(measure(&shell, &format!("weft dataset publish big /big{round}")).seconds);
    }
    say(&format!("{mib} MiB in 1,000 files: put -r {put:.2?} s, publish {publish:.2?} s"));
    say(&format!("  publish / put -r: {:.2}", median(publish) / median(put)));

    write_files(&shell.directory.join("big"), 10, each, 2);
    let again = shell.json("weft dataset publish big /big0 --json");
    let share = again["uploaded_bytes"].as_f64().expect("a number") / again["size"].as_f64().expect("a number");
    say(&format!("  with 1% changed: {:.2}% uploaded", share * 100.0));

    let [few, most] = [many / 10, many].map(|count| {
        write_files(&shell.directory.join(count.to_string()), count, 1024, 3);
        let Measured { seconds, peak_mib } = measure(&shell, &format!("weft dataset publish {count} /small{count}"));
        say(&format!("{count} files of 1 KiB: {seconds:.2} s, {peak_mib} MiB"));
        seconds
    });
    say(&format!("  ten times the files: {:.1} times as long", most / few));
}
