//! `weft dev`: a local cluster. A single node runs in this process; several run as `weft node` child processes, as in
//! production. One directory holds the data and the port assignments across restarts.

mod children;
mod cluster;
mod demo;
mod gateway;
mod layout;
mod record;

use std::path::Path;

use weft_client::{Client, Contexts, CredentialFile};
use weft_fuse::{MountError, MountOptions, Mounted};

use crate::args::DevArgs;
use crate::commands::mount::mount;
use crate::connect::{close, connect_with};
use crate::failure::{Doing, Failure};
use crate::interrupt::Interrupts;
use crate::output;

use cluster::DevCluster;
use layout::Layout;

/// Runs the cluster until Ctrl-C or SIGTERM.
pub(crate) async fn run(args: DevArgs) -> Result<(), Failure> {
    let mut interrupts = Interrupts::take()?;
    if args.demo {
        return demo::run(&mut interrupts, args.keep).await;
    }

    let layout = Layout::open(&args.dir, args.nodes, args.port)?;
    let mut site = DevCluster::new(layout, &args.name, args.tls);
    let started = tokio::select! {
        biased;
        () = interrupts.next() => Err(Failure::interrupted()),
        started = site.start() => started,
    };
    let ran = match started {
        Ok(()) => serve_all(&mut site, &mut interrupts, &args).await,
        Err(failure) => Err(failure),
    };

    let stopped = site.stop(&mut interrupts).await;
    let stopped =
        stopped.and_then(|()| output::line(format!("stopped; the data is kept in {}", site.layout().dir.display())));
    match ran {
        // An interrupt is the normal way to stop.
        Err(failure) if failure.is_interrupted() => stopped,
        ran => ran.and(stopped),
    }
}

/// Mounts if requested, prints the introduction, and waits for an interrupt.
async fn serve_all(site: &mut DevCluster, interrupts: &mut Interrupts, args: &DevArgs) -> Result<(), Failure> {
    if !args.gateway {
        return serve(site, interrupts, args.mount.as_deref()).await;
    }

    let (gateway, set_up) = gateway::start(site).await?;
    output::line(set_up)?;

    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let cluster = async {
        let served = serve(site, interrupts, args.mount.as_deref()).await;
        drop(stop);
        served
    };
    let (served, closed) = tokio::join!(cluster, gateway.serve(async { drop(stopped.await) }));
    served.and(closed)
}

async fn serve(site: &mut DevCluster, interrupts: &mut Interrupts, at: Option<&Path>) -> Result<(), Failure> {
    let mounted = match at {
        Some(path) => Some(tokio::select! {
            biased;
            () = interrupts.next() => return Err(Failure::interrupted()),
            mounted = mount_root(site, path) => mounted?,
        }),
        None => None,
    };

    let path = mounted.as_ref().map(|(_, mounted)| mounted.path().to_path_buf());
    site.ready(path.as_deref())?;
    output::line(what_to_try(site.layout(), path.as_deref()))?;

    let mut standing = mounted.is_some();
    loop {
        tokio::select! {
            biased;
            () = interrupts.next() => break,
            said = site.child_ended() => output::note(said),
            ended = gone(mounted.as_ref()), if standing => {
                let how = ended.err().map(|error| format!(": {error}")).unwrap_or_default();
                output::note(format!("the file system was unmounted{how}; the nodes keep running. To remount: weft mount PATH"));
                standing = false;
                site.ready(None)?;
            }
        }
    }

    output::note("stopping ...");
    let Some((client, mounted)) = mounted else { return Ok(()) };
    let unmounted = match standing {
        true => tokio::select! {
            biased;
            // A second Ctrl-C exits without waiting for write-back.
            () = interrupts.next() => return Ok(()),
            unmounted = mounted.unmount() => unmounted,
        },
        false => Ok(()),
    };

    let unmounted = unmounted.map_err(|error| Failure::new(format!("unmount: {error}")));
    unmounted.and(close(&client).await)
}

/// Returns when another process unmounts the file system.
async fn gone(mounted: Option<&(Client, Mounted)>) -> Result<(), MountError> {
    match mounted {
        Some((_, mounted)) => mounted.wait().await,
        None => std::future::pending().await,
    }
}

async fn mount_root(site: &DevCluster, path: &Path) -> Result<(Client, Mounted), Failure> {
    // Leave other errors, such as a stale mount, for the mount call to report.
    if path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
        std::fs::create_dir_all(path).doing(format!("create the mount point {}", path.display()))?;
    }

    let mut options = site.connect_options();
    options.write_leases = true;
    options.read_leases = true;
    options.read_near = true;
    let client = connect_with(options, site.credential()?.map(CredentialFile::reloading).as_ref()).await?;
    mount(client, weft_client::site::ROOT_VOLUME, path, MountOptions::default()).await
}

fn what_to_try(layout: &Layout, mounted: Option<&Path>) -> String {
    let mut out = String::from("\nThe cluster is ready.\n");
    for node in &layout.nodes {
        out +=
            &format!("  node {}   {}   metrics at http://{}/metrics\n", node.number, node.addr(), node.settings.http);
    }
    out += &format!("  data     {}\n", layout.dir.display());
    if let Some(path) = mounted {
        out += &format!("  mounted  {}\n", path.display());
    }

    out += "\nTry, in another terminal:\n";
    if layout.credential().exists() {
        out += &format!("  export WEFT_CREDENTIAL={}\n", layout.credential().display());
    }
    // Otherwise the commands below would go to the cluster of the current context.
    let has_context = Contexts::load().is_ok_and(|all| all.current().is_some());
    if layout.nodes[0].addr() != "127.0.0.1:7400" || has_context {
        out += &format!("  export WEFT_CONNECT={}\n", layout.addrs().join(","));
    }

    if let Some(path) = mounted {
        let path = path.display();
        out += &format!("  cp -a SOME/TREE {path}/ && diff -r SOME/TREE {path}/TREE\n");
    }
    out += "  weft put -r SOME/TREE / && weft ls -l /\n";
    out += "  weft volume create team && weft ls /\n";
    out += "  weft cluster status\n";

    if let [_, .., victim] = &layout.nodes[..] {
        let pid = victim.pid_file();
        let config = victim.config();
        out +=
            &format!("  kill -9 $(cat {})    kill a node; the cluster keeps serving. Restart it with\n", pid.display());
        out += &format!("  weft node --config {}\n", config.display());
    }

    out += "\nCtrl-C stops the cluster; the same command restarts it with its data.";
    out
}
