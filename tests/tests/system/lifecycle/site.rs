//! A cluster with the model's tenants, users and policies, and the processes that keep running beside it.

use std::collections::BTreeMap;
use std::process::Child;
use std::time::Duration;

use tokio::runtime::Handle;
use weft_client::fs::Fs;
use weft_client::releases::HeldReleases;
use weft_client::{Connector, Name, process_cred};
use weft_dataops::governance::audit::{Cursor, Filter, Follower};
use weft_tests::{Cluster, Mount, Shell, ends, free_port, signal, wait_for};

use super::contents::{EXPERIMENTS, MODELS, STREAMS};
use super::job::Job;
use super::model::{MAIN, OPERATOR, OUTSIDER, STRICT, TENANT, USERS};
use super::person::STAFF;
use super::protocols::{Kafka, Key};
use super::steps::{Fork, Step};
use super::ways::HUB;

/// A model server that answers with the model's one file. A minimal Debian system has Perl.
pub(crate) const SERVER: &str = r#"use IO::Socket::INET;
use IO::Socket::UNIX;
my ($dir, $at) = @ARGV;
my $listener = ($at =~ /\D/ ? IO::Socket::UNIX->new(Local => $at, Listen => 16)
    : IO::Socket::INET->new(LocalAddr => "127.0.0.1:$at", Listen => 16, ReuseAddr => 1)) or die;
open my $file, "<", "$dir/answer" or die;
my $answer = <$file>;
$SIG{PIPE} = "IGNORE";
while (my $client = $listener->accept) {
    while (<$client>) { last if /^\r?$/ }
    print $client "HTTP/1.0 200 OK\r\nContent-Length: ", length $answer, "\r\n\r\n", $answer;
}
"#;

/// The commands so far, which it prints if the test fails.
pub(super) struct Script(pub(super) Vec<String>);

impl Drop for Script {
    fn drop(&mut self) {
        if std::thread::panicking() {
            weft_tests::say(&self.0.join("\n"));
        }
    }
}

/// By user.
pub(super) type Keys = BTreeMap<&'static str, Key>;

pub(super) struct Site {
    processes: Vec<Process>,
    /// By user.
    pub(super) mounts: BTreeMap<&'static str, Mount>,
    pub(super) job: Option<Job>,
    pub(super) cluster: Cluster,
    pub(super) shell: Shell,
    pub(super) admin: Fs,
    /// The administrator's other connection. No check uses it, so none refreshes its map.
    pub(super) writer: Fs,
    pub(super) trail: Follower,
    pub(super) keys: Keys,
    pub(super) s3_port: u16,
    pub(super) kafka_port: u16,
    pub(super) api_port: u16,
    pub(super) endpoint_port: u16,
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // An endpoint must stop its model servers.
        signal(self.0.id(), libc::SIGTERM);
        ends(&mut self.0);
    }
}

impl Site {
    async fn around(cluster: Cluster, keys: Keys) -> Site {
        let mut connector = Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap();
        let admin = Fs::new(connector.clone().connect().await.unwrap(), process_cred());
        connector.options.map_ttl = Duration::from_secs(3600);
        let writer = Fs::new(connector.connect().await.unwrap(), process_cred());
        Site {
            processes: Vec::new(),
            mounts: BTreeMap::new(),
            job: None,
            shell: cluster.shell(),
            cluster,
            trail: Follower::new(admin.clone(), &Filter::default(), Cursor::default()).unwrap(),
            admin,
            writer,
            keys,
            s3_port: free_port(),
            kafka_port: free_port(),
            api_port: free_port(),
            endpoint_port: free_port(),
        }
    }

    /// A cluster that has all of another one's state. Its users keep their keys, and renew their credentials.
    pub(super) async fn taking_over(cluster: Cluster, keys: Keys, script: &mut Script) -> Site {
        let site = Site::around(cluster, keys).await;
        for user in [USERS[0], USERS[1], OPERATOR, OUTSIDER] {
            site.run(script, format!("weft user renew {user} --out {user}"));
        }
        site
    }

    /// Stops everything, and removes the data.
    pub(super) fn destroy(mut self) -> Keys {
        std::mem::take(&mut self.keys)
    }

    pub(super) async fn new(cluster: Cluster, script: &mut Script) -> Site {
        let mut site = Site::around(cluster, Keys::new()).await;
        site.run(script, format!("weft tenant create {TENANT}; weft tenant create other"));
        site.run(script, format!("weft user add {OUTSIDER} --tenant other --role admin --uids '*' --out {OUTSIDER}"));
        site.run(script, format!("weft policy create {STAFF} --read 'u:admin | g:{STAFF}' --write u:admin"));
        for user in USERS {
            let who = format!("'u:admin | u:{user}'");
            site.run(script, format!("weft user add {user} --tenant {TENANT} --uids '*' --out {user}"));
            site.run(script, format!("weft policy create {user} --read {who} --write {who}"));
        }

        let [first, second] = USERS;
        let rights = format!("--read 'u:admin | u:{first} | u:{second}' --write u:admin --approvers u:{OPERATOR}");
        site.run(script, format!("weft user add {OPERATOR} --tenant {TENANT} --uids '*' --out {OPERATOR}"));
        site.run(script, format!("weft policy create {STRICT} --strict {rights}"));

        for user in ["admin", USERS[0], USERS[1], OPERATOR, OUTSIDER] {
            let key = site.shell.json(&as_user(user, "weft key create --json"));
            let field = |name: &str| key[name].as_str().unwrap().to_string();
            site.keys.insert(user, Key { id: field("access_key"), secret: field("secret_key") });
        }
        site
    }

    /// Starts the gateway, the endpoint and, if asked, a mount for each user.
    pub(super) fn serve(&mut self, script: &mut Script, mounts: bool) {
        std::fs::write(self.shell.directory.join("server.pl"), SERVER).unwrap();
        let Site { s3_port, kafka_port, api_port, endpoint_port, .. } = *self;
        let roots = format!("--experiments /{MAIN}/{EXPERIMENTS} --models /{MAIN}/models --datasets /{MAIN}/{HUB}");
        let api = format!("--api :{api_port} {roots}");
        for command in [
            format!("weft gateway --s3 :{s3_port} --kafka :{kafka_port} --streams /{MAIN}/{STREAMS} {api}"),
            format!(
                "weft model serve /{MAIN}/{MODELS} --listen :{endpoint_port} -- perl $PWD/server.pl {{dir}} {{socket}}"
            ),
        ] {
            script.0.push(format!("{command} &"));
            self.processes.push(Process(self.shell.command(&format!("exec {command} &>>served.log")).spawn().unwrap()));
        }

        for user in [USERS[0], USERS[1], OUTSIDER].into_iter().filter(|_| mounts) {
            self.mounts.insert(user, self.cluster.mount_as(Some(&self.shell.directory.join(user))));
        }
    }

    pub(super) fn run(&self, script: &mut Script, command: String) {
        self.take(script, &Step { command, ..Step::default() });
    }

    pub(super) fn take(&self, script: &mut Script, step: &Step) {
        let command = as_user(step.user, &step.command);
        script.0.push(format!("{command}{}", if step.error.is_some() { "    # fails" } else { "" }));

        match step.error {
            Some(cause) => self.shell.fails(&command, cause),
            None => drop(self.shell.run(&command)),
        }
        if let Some(call) = step.call {
            self.make_call(step.user, call);
        }
        if let Some(count) = step.commit {
            wait_for("the commit", || {
                let mut kafka = self.kafka();
                kafka.offset_after(count).is_some_and(|offset| matches!(kafka.commit(offset), Ok(Ok(()))))
            });
        }
    }

    /// It returns right after the swap. The command goes on for long enough that the writers' maps expire, which would
    /// hide a missing fence.
    pub(super) fn begin_rollback(&self, script: &mut Script, fork: &Fork) {
        script.0.push(format!("# the library begins the rollback to {}", fork.snapshot));
        let begin = async {
            let client = self.admin.client();
            client.refresh_map().await?;
            let volume = client.volume(MAIN).await?;
            let snapshot = volume.snapshot(self.admin.cred(), Name::parse(fork.snapshot.clone())?).await?;

            let at = format!("/{}", fork.name);
            client.begin_rollback(&volume, &snapshot, &fork.name, Some(at.as_bytes()), HeldReleases::Discard).await
        };
        tokio::task::block_in_place(|| Handle::current().block_on(begin)).unwrap();
    }

    /// A new connection of a user.
    pub(super) async fn connect(&self, user: &str) -> Fs {
        let credential = self.shell.directory.join(user);
        let connector = Connector::from_env_or(Some(&self.cluster.connect()), Some(&credential)).unwrap();
        Fs::new(connector.connect().await.unwrap(), process_cred())
    }

    fn kafka(&self) -> Kafka {
        let mut connection = None;
        wait_for("the gateway", || {
            connection = Kafka::log_in(self.kafka_port, &self.keys["admin"]).ok();
            connection.is_some()
        });
        connection.unwrap()
    }
}

fn as_user(user: &str, command: &str) -> String {
    if user == "admin" { command.into() } else { format!("(export WEFT_CREDENTIAL={user}; {command})") }
}
