//! Starting and stopping the nodes of a `weft dev`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use weft_client::site::ROOT_VOLUME;
use weft_client::{ConnectOptions, CredentialFile, health};

use super::children::Children;
use super::layout::{Layout, NodeDir, check_free};
use super::record::State;
use crate::commands::wait;
use crate::connect::{close, connect_with, load_credential};
use crate::failure::{Doing, Failure};
use crate::interrupt::Interrupts;
use crate::local_node::{self, Running};
use crate::output;

const GROUPS: u32 = 2;
const MAX_REPLICATION: u8 = 3;
/// How long the cluster may take to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Log lines to show when a node fails to start.
const LOG_TAIL_LINES: usize = 5;

/// A local cluster and its running nodes.
pub(crate) struct DevCluster {
    layout: Layout,
    /// The cluster's name, if it has to be created.
    name: String,
    /// Whether a new cluster uses TLS.
    tls: bool,
    /// The in-process node of a single-node cluster.
    in_process: Option<Running>,
    children: Children,
    mount: Option<PathBuf>,
}

impl DevCluster {
    /// Does not start any node.
    pub(crate) fn new(layout: Layout, name: &str, tls: bool) -> DevCluster {
        DevCluster { layout, name: name.to_string(), tls, in_process: None, children: Children::default(), mount: None }
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The administrator's credential, if the cluster uses TLS.
    pub(crate) fn credential(&self) -> Result<Option<CredentialFile>, Failure> {
        let path = self.layout.credential();
        if path.exists() { load_credential(&path).map(Some) } else { Ok(None) }
    }

    /// Creates the cluster with its first node.
    async fn make(&self, first: &NodeDir, copies: u8) -> Result<(), Failure> {
        match self.tls {
            true => {
                local_node::init_tls(&first.settings, &self.name, GROUPS, copies, &self.layout.credential()).await?
            }
            false => local_node::init(&first.settings, &self.name, GROUPS, copies).await?,
        };
        Ok(())
    }

    /// A join token, if the cluster uses TLS.
    async fn token(&self) -> Result<Option<String>, Failure> {
        let Some(credential) = self.credential()? else { return Ok(None) };
        let end = Instant::now() + HEALTHY_TIMEOUT;

        loop {
            let asked = async {
                let client = connect_with(self.connect_options(), Some(&credential)).await?;
                let token = client.join_token(600).await.doing("request a join token")?;
                close(&client).await?;
                Ok(token)
            };
            match asked.await {
                Ok(token) => return Ok(Some(token)),
                Err(failure) if Instant::now() >= end => return Err(failure),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(crate) fn connect_options(&self) -> ConnectOptions {
        ConnectOptions::new(self.layout.addrs())
    }

    /// Initialises new data directories, starts every node and waits until the cluster is healthy.
    ///
    /// # Errors
    /// A node fails to start or exits, or none responds in time. The caller must still call [`DevCluster::stop`].
    pub(crate) async fn start(&mut self) -> Result<(), Failure> {
        let nodes = self.layout.nodes.clone();
        check_free(nodes.iter().flat_map(|node| [&node.settings.listen, &node.settings.http])).map_err(|failure| {
            failure.hint("stop that process (perhaps a node from an earlier run), or choose another --dir and --port")
        })?;
        self.layout.record().write(&self.layout.dir)?;

        match &nodes[..] {
            [only] => {
                output::line(format!("starting one node in {} ...", only.folder.display()))?;
                self.start_in_process(only).await?;
            }
            nodes => {
                output::line(format!("starting {} nodes in {} ...", nodes.len(), self.layout.dir.display()))?;
                self.start_children(nodes).await?;
            }
        }

        self.wait_healthy().await
    }

    async fn start_in_process(&mut self, node: &NodeDir) -> Result<(), Failure> {
        if !local_node::is_member(&node.settings).await? {
            self.make(node, 1).await?;
            output::line("created a cluster with one replica of each chunk")?;
        }
        self.in_process = Some(local_node::start(node.settings.clone()).await?);
        Ok(())
    }

    async fn start_children(&mut self, nodes: &[NodeDir]) -> Result<(), Failure> {
        let copies = MAX_REPLICATION.min(nodes.len() as u8);
        let first = &nodes[0];
        let others = &nodes[1..];

        if !local_node::is_member(&first.settings).await? {
            self.make(first, copies).await?;
            output::line(format!("created a cluster with {copies} replicas of each chunk"))?;
        }
        self.children.start(first)?;

        let mut fresh = Vec::new();
        for node in others {
            match local_node::is_member(&node.settings).await? {
                true => self.children.start(node)?,
                false => fresh.push(node),
            }
        }

        for node in fresh {
            let peer = first.addr();
            let token = self.token().await?;
            let joined = self.unless_ended(local_node::join(&node.settings, &peer, token.as_deref())).await?;
            output::line(format!("node {} joined", joined.node))?;
            self.children.start(node)?;
        }
        Ok(())
    }

    /// Restarts a killed node.
    pub(crate) fn restart(&mut self, number: u32) -> Result<(), Failure> {
        match self.layout.nodes.iter().find(|node| node.number == number) {
            Some(node) => self.children.start(node),
            None => Ok(()),
        }
    }

    /// The number of the node that leads the root volume's metadata group.
    pub(crate) async fn root_leader(&self) -> Result<u32, Failure> {
        let client = connect_with(self.connect_options(), self.credential()?.as_ref()).await?;
        let group = client.volume(ROOT_VOLUME).await.doing("find the root volume")?.info().group;
        let state = health::gather(&client).await.doing("fetch the cluster map")?;
        close(&client).await?;
        // The nodes joined in order, so their ids are their numbers.
        state.leader(group).map(|(node, _)| node.0).ok_or_else(|| Failure::new("the root volume has no leader"))
    }

    /// Kills a node with SIGKILL.
    pub(crate) async fn kill(&mut self, number: u32) -> Result<(), Failure> {
        self.children.kill(number).await
    }

    /// Runs `work`, and fails early if a node exits.
    async fn unless_ended<T>(&mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            ended = self.children.ended() => {
                let log = ended.place.log();
                let mut what = format!("node {} {} while starting", ended.place.number, ended.how);
                for line in last_lines(&log) {
                    what += &format!("\n    {line}");
                }
                Err(Failure::new(what).hint(format!("see the full log: {}", log.display())))
            }
            done = work => done,
        }
    }

    /// Waits until the cluster is healthy. After the timeout it prints the remaining problems and succeeds, provided
    /// that the cluster responds.
    pub(crate) async fn wait_healthy(&mut self) -> Result<(), Failure> {
        let options = self.connect_options();
        let credential = self.credential()?;
        let connect = async || connect_with(options.clone(), credential.as_ref()).await;

        let health = self.unless_ended(wait::until_healthy(HEALTHY_TIMEOUT, connect)).await?;
        if !health.is_healthy() {
            output::note(wait::still_unhealthy(HEALTHY_TIMEOUT, &health));
        }
        Ok(())
    }

    /// Marks the cluster as ready in `dev.json`.
    pub(crate) fn ready(&mut self, mount: Option<&Path>) -> Result<(), Failure> {
        self.mount = mount.map(Path::to_path_buf);
        self.write_record(State::Ready)
    }

    fn write_record(&self, state: State) -> Result<(), Failure> {
        let mut record = self.layout.record();
        record.state = state;
        record.mount.clone_from(&self.mount);

        for node in &mut record.nodes {
            node.pid = match &self.in_process {
                Some(_) => Some(std::process::id()),
                None => self.children.pid(node.number),
            };
        }
        if state == State::Stopped {
            record.pid = None;
        }

        record.write(&self.layout.dir)
    }

    /// Waits until a node exits unexpectedly, and returns a message for the user.
    pub(crate) async fn child_ended(&mut self) -> String {
        if let Some(node) = &self.in_process {
            node.ended().await;
            self.in_process = None;
            return "the node stopped serving: press Ctrl-C and start again".into();
        }

        let ended = self.children.ended().await;
        if let Err(failure) = self.write_record(State::Ready) {
            output::warning(&failure);
        }

        let number = ended.place.number;
        let how = ended.how;
        format!(
            "node {number} {how}; the other nodes are still running. Its log: {}\n\
             to restart it, in another terminal: weft node --config {}",
            ended.place.log().display(),
            ended.place.config().display()
        )
    }

    /// Stops every node, gracefully if possible. Another interrupt kills them immediately.
    pub(crate) async fn stop(&mut self, interrupts: &mut Interrupts) -> Result<(), Failure> {
        if let Some(node) = self.in_process.take() {
            tokio::select! {
                biased;
                () = interrupts.next() => {}
                () = node.shutdown() => {}
            }
        }
        tokio::select! {
            biased;
            () = interrupts.next() => {}
            () = self.children.stop() => {}
        }
        self.children.kill_all().await;
        self.mount = None;
        self.write_record(State::Stopped)
    }
}

fn last_lines(log: &Path) -> Vec<String> {
    // An unreadable log is not an error: the hint gives its path.
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().map(|line| line.to_string()).collect()
}
