//! Reading a large file through fsspec against `weft get`. Three nodes.
//!
//! `pip install client/python`, then `cargo bench --profile dist -p weft-benches --bench python`. `WEFT_MIB` sets the
//! size. Both write to standard output, and both times include the start of the process.

use weft_benches::{median, write_files};
use weft_tests::{Cluster, measure, number, say};

const READ: &str = "import fsspec, shutil, sys, weft
shutil.copyfileobj(fsspec.open('weft:///big').open(), sys.stdout.buffer, 1 << 20)";

fn main() {
    let mib = number("WEFT_MIB", 1024);
    let cluster = Cluster::start(3);
    let shell = cluster.shell().with("READ", READ);
    write_files(&shell.directory, 1, mib << 20, 1);
    shell.run("weft put 0/0 /big; rm 0/0");
    let mut get = Vec::new();
    let mut python = Vec::new();
    let mut peak_mib = 0;
    for _ in 0..5 {
        get.push(measure(&shell, "weft get /big -").seconds);
        let read = measure(&shell, r#"python3 -c "$READ""#);
        python.push(read.seconds);
        peak_mib = peak_mib.max(read.peak_mib);
    }
    say(&format!("{mib} MiB: weft get {get:.2?} s, fsspec {python:.2?} s in {peak_mib} MiB"));
    say(&format!("  speed of fsspec / weft get: {:.2}", median(get) / median(python)));
}
