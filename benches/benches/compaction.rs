//! Compacting a partition of 1 GiB with a million keys: the gateway's peak memory, and the rate of a producer meanwhile
//! relative to its rate before and after. One node.
//!
//! `cargo bench -p weft-benches --bench compaction`. It installs confluent-kafka.

use std::process::Stdio;

use weft_tests::{Cluster, ends, free_port, say, signal, tools};

const ROUNDS: usize = 3;

/// Each key has two records, so half of every pair is copied and half dropped.
const ROUND: &str = r#"
import os, random, subprocess, time, urllib.request
from confluent_kafka import Producer

address = os.environ["GATEWAY"]
producer = Producer({"bootstrap.servers": address, "enable.idempotence": True, "queue.buffering.max.kbytes": 32768})

def stream(*args):
    subprocess.run(["weft", "stream", *args], check=True, stdout=subprocess.DEVNULL)

def produce(topic, value, key=None):
    while True:
        try:
            return producer.produce(topic, value, key)
        except BufferError:
            producer.poll(0.005)

def compactions():
    page = urllib.request.urlopen(f"http://{address}/.weft/metrics").read().decode()
    return page.split("\nweft_kafka_compactions_total ")[1].split()[0]

def rate(is_over):
    start, count, value = time.monotonic(), 0, os.urandom(1024)
    while not is_over(time.monotonic() - start):
        for _ in range(20_000):
            produce("live", value)
        count += 20_000
    producer.flush()
    return count * 1024 / 1e6 / (time.monotonic() - start), time.monotonic() - start

stream("create", "live", "--partitions", "4", "--retention-bytes", "256M")
stream("create", "large")
keys, value = list(range(1_000_000)) * 2, os.urandom(520)
random.Random(1).shuffle(keys)
for key in keys:
    produce("large", value, b"%08d" % key)
producer.flush()

before, _ = rate(lambda seconds: seconds > 10)
done = compactions()
stream("alter", "large", "--compact", "--set", "segment.ms=1")
during, seconds = rate(lambda _: compactions() != done)
after, _ = rate(lambda seconds: seconds > 10)
print(f"{before:.0f}, {during:.0f} and {after:.0f} MB/s before, in {seconds:.0f} s of compaction, and after it:",
      f"{2 * during / (before + after):.2f};", subprocess.getoutput("weft stream show large").splitlines()[0])
for topic in ("live", "large"):
    stream("delete", topic, "--yes")
"#;

fn main() {
    let cluster = Cluster::start(1);
    let address = format!("127.0.0.1:{}", free_port());
    let shell = cluster.shell().with("GATEWAY", &address).with("ROUND", ROUND);
    let shell = shell.with("PYTHONPATH", tools::python_packages(&["confluent-kafka==2.16.2"]));
    let mut gateway = shell.command("exec weft gateway --kafka $GATEWAY").stdout(Stdio::null()).spawn().unwrap();

    for _ in 0..ROUNDS {
        say(&shell.run(r#"python3 -c "$ROUND""#));
    }

    let peak_kib = shell.run(&format!("awk '/VmHWM/ {{ print $2 }}' /proc/{}/status", gateway.id()));
    say(&format!("peak memory of the gateway: {} MiB", peak_kib.parse::<u64>().unwrap() >> 10));
    signal(gateway.id(), libc::SIGTERM);
    assert!(ends(&mut gateway));
}
