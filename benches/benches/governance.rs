//! Tenants' shares, the cost of a policy and a quota, and the catalog and console at scale. Three nodes with TLS.
//!
//! `cargo bench --profile dist -p weft-benches --bench governance [-- shares|guarded|catalog]`. Needs root.

use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use weft_benches::median;
use weft_client::fs::Fs;
use weft_client::{Connector, Cred, Ino};
use weft_tests::{Cluster, Shell, make_tree, measure, number, say};

const PHASE: Duration = Duration::from_secs(8);
/// Requests that a flood keeps in flight.
const DEPTH: usize = 128;

#[tokio::main]
async fn main() {
    let parts: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let wanted = |part: &str| parts.is_empty() || parts.iter().any(|wanted| wanted == part);
    if wanted("shares") {
        shares().await;
    }
    if wanted("guarded") {
        guarded().await;
    }
    if wanted("catalog") {
        catalog().await;
    }
}

async fn connect(cluster: &Cluster, shell: &Shell, user: &str, options: &str) -> Fs {
    shell.run(&format!("weft user add {user} --uids '*' --out {user} {options}"));
    let connector =
        Connector::from_env_or(Some(&cluster.connect()), Some(&shell.directory.join(user))).expect("a credential");
    Fs::new(connector.connect().await.expect("connect"), Cred::root())
}

/// The seconds of each request of one phase: `stat`, or else a durable write of 64 KiB.
async fn flood(fs: Fs, depth: usize, writes: Option<&'static str>) -> Vec<f64> {
    let volume = fs.locate("/").await.expect("the root").volume;
    let end = Instant::now() + PHASE;
    let worker = |nth| {
        let fs = fs.clone();
        let volume = volume.clone();
        tokio::spawn(async move {
            let mut times = Vec::new();
            let mut file = None;
            if let Some(name) = writes {
                file = Some(fs.create(format!("/{name}-{nth}")).await.expect("create a file"));
            }
            while let Some(start) = Some(Instant::now()).filter(|now| *now < end) {
                match file.as_ref().map(weft_client::fs::File::handle) {
                    Some(file) => {
                        file.write_at(0, vec![7; 64 << 10].into()).await.and(file.sync().await).expect("write")
                    }
                    None => drop(volume.getattr(fs.cred(), Ino::ROOT).await.expect("stat")),
                }
                times.push(start.elapsed().as_secs_f64());
                // A quiet tenant.
                if depth == 1 {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            }
            times
        })
    };
    join_all((0..depth).map(worker)).await.into_iter().flat_map(|times| times.expect("a worker")).collect()
}

/// [`flood`] with a runtime of its own, as a separate process would have.
fn apart(
    cluster: &Cluster,
    shell: &Shell,
    user: &str,
    depth: usize,
    writes: Option<&'static str>,
) -> std::thread::JoinHandle<Vec<f64>> {
    let connector =
        Connector::from_env_or(Some(&cluster.connect()), Some(&shell.directory.join(user))).expect("a credential");
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            flood(Fs::new(connector.connect().await.expect("connect"), Cred::root()), depth, writes).await
        })
    })
}

async fn shares() {
    let cluster = Cluster::start_secure(3);
    let shell = cluster.shell();
    for (name, weight) in [("light", 1), ("heavy", 4), ("quiet", 1)] {
        shell.run(&format!("weft tenant create {name} --weight {weight}"));
        connect(&cluster, &shell, name, &format!("--tenant {name}")).await;
    }
    for (what, writes) in [("stat", false), ("write", true)] {
        let floods = ["light", "heavy"].map(|user| apart(&cluster, &shell, user, DEPTH, writes.then_some(user)));
        let [light, heavy] = floods.map(|flood| flood.join().expect("a flood").len() as f64 / PHASE.as_secs_f64());
        say(&format!("{what}: weight 1 {light:.0}/s, weight 4 {heavy:.0}/s: 1:{:.1}", heavy / light));
    }
    let p99 = || {
        let mut times = apart(&cluster, &shell, "quiet", 1, None).join().expect("the quiet tenant");
        times.sort_by(f64::total_cmp);
        times[times.len() * 99 / 100] * 1000.0
    };
    let idle = p99();
    let flood = apart(&cluster, &shell, "light", DEPTH, None);
    let busy = p99();
    let rate = flood.join().expect("a flood").len() as f64 / PHASE.as_secs_f64();
    say(&format!("p99 of stat: {idle:.2} ms idle, {busy:.2} ms beside {rate:.0}/s: {:.1}", busy / idle));
}

async fn guarded() {
    const WORKLOADS: [(&str, &str); 4] = [
        ("W1, write", "dd if=/dev/zero of=$D/large bs=1M count=1024 conv=fsync status=none"),
        ("W2, cold read", "dd if=$D/large of=/dev/null bs=1M status=none"),
        ("W7, small files", "cp -r small $D; weft sync $D"),
        ("W8, untar", "tar xf tree.tar -C $D; weft sync $D"),
    ];
    const VOLUMES: [&str; 3] = ["plain", "guarded", "crowded"];
    const ATTACHMENTS: u32 = 1000;

    let mut cluster = Cluster::start_secure(3);
    let shell = cluster.shell();
    make_tree(&shell.directory.join("tree"), 8000, 1).expect("make a tree");
    shell.run(
        "tar cf tree.tar tree; mkdir -p small/{0..9}; for dir in small/*; do head -c 2000K /dev/urandom | split -b 4K - $dir/; done
         weft volume create plain; weft volume create guarded; weft volume quota guarded --bytes 100G
         weft policy create all --read r:admin --write r:admin; weft policy attach all /guarded
         weft volume create crowded; weft policy attach all /crowded",
    );
    // The workloads run beside the attached directories, which makes their own names the hardest to find.
    let fs = connect(&cluster, &shell, "owner", "--role admin").await;
    for nth in 1..ATTACHMENTS {
        fs.create_dir_all(format!("/crowded/team-{nth}")).await.expect("create a directory");
        let dir = fs.locate(format!("/crowded/team-{nth}")).await.expect("find it");
        dir.volume.set_policy(dir.found.ino, "all", true).await.expect("attach the policy");
    }
    fs.client().close().await.expect("disconnect");

    let mut seconds = WORKLOADS.map(|_| VOLUMES.map(|_| Vec::new()));
    for round in 0..number("WEFT_ROUNDS", 3) {
        for ((_, script), seconds) in WORKLOADS.iter().zip(&mut seconds) {
            for (volume, seconds) in VOLUMES.iter().zip(seconds) {
                let mut mount = cluster.mount();
                let shell = shell.clone().with("D", mount.path.join(format!("{volume}/{round}")));
                shell.run("mkdir -p $D; sync; echo 1 >/proc/sys/vm/drop_caches || true");
                seconds.push(measure(&shell, script).seconds);
                mount.unmount();
            }
        }
        shell.run(&format!("weft rm /{{plain,guarded,crowded}}/{round}/large"));
    }
    for ((name, _), seconds) in WORKLOADS.iter().zip(seconds) {
        let [plain, guarded, crowded] = seconds.map(median);
        say(&format!(
            "{name}: plain {plain:.2} s, guarded {guarded:.2} s: {:.2}, with {ATTACHMENTS} attachments {crowded:.2} s: {:.2}",
            plain / guarded,
            plain / crowded
        ));
    }
}

async fn catalog() {
    let cluster = Cluster::start_secure(3);
    let count = number("WEFT_FILES", 10_000);
    let shell = cluster.shell();
    let fs = connect(&cluster, &shell, "owner", "").await;
    let add = async |nth: u64| {
        let dir = format!("/data/{nth}");
        let columns = (0..20).map(|column| format!("column_{}", nth % 97 + column));
        fs.create_dir_all(&dir).await.expect("create a directory");
        let readme = format!("# Données {nth}\n\n{}", "Sales by shop and day, with returns. ".repeat(8));
        fs.write(format!("{dir}/README.md"), readme).await.expect("write");
        fs.write(format!("{dir}/a.csv"), columns.collect::<Vec<_>>().join(",")).await.expect("write");
        weft_dataops::catalog::Catalog::new(fs.clone()).add(&dir).await.expect("list it");
    };
    stream::iter(0..count).for_each_concurrent(32, add).await;
    let search = || measure(&shell, "weft catalog search donnees column_50 | grep -q /data/").seconds;
    say(&format!("a search in {count} entries: {:.2} s", median((0..5).map(|_| search()).collect())));
    console(&shell, 10 * count);
}

/// The first page of the catalog, and of a large directory.
fn console(shell: &Shell, files: u64) {
    let script = format!(
        r#"seq {files} | sed 's/.*/{{"id": &}}/' >docs; weft table create /t >&2; weft table import /t docs --key id >&2
           coproc UI {{ exec weft ui --listen :0; }}; trap "kill $UI_PID" EXIT; read -r line <&"${{UI[0]}}"; url=${{line##* }}
           curl -sfc jar "$url"
           for page in catalog 'catalog?q=column_50' files/t; do curl -sfb jar -o page -w "$page: %{{time_total}} s; " "${{url%%\?*}}$page"; done"#
    );
    say(&format!("the console, with {files} files: {}", shell.run(&script)));
}
