//! All that users can see of a cluster, for comparing a copy with its original.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use futures::TryStreamExt;
use serde_json::Value;
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Connector, Cred, Kind};
use weft_tests::Shell;

/// It changes while the copy is made.
pub(super) const LOAD: &str = "load";

const LISTS: [&str; 8] = [
    "volume list",
    "user list",
    "key list",
    "tenant list",
    "policy list",
    "access requests",
    "catalog search ''",
    "stream groups",
];

/// These fall while deleted files are reclaimed. `weft fsck` checks them.
const TOTALS: [&str; 6] = ["bytes", "inodes", "kept_bytes", "snapshot_bytes", "pins", "clone"];

/// These depend on the cluster's size, or on its certificates.
const LOCAL_KEYS: [&str; 4] = ["group", "replication", "until", "expires_at"];

pub(super) struct Inventory {
    /// One line for each file of each volume and snapshot.
    files: BTreeSet<String>,
    state: BTreeSet<String>,
    audit: Vec<Value>,
}

impl Inventory {
    /// Of the cluster that a shell is connected to.
    pub(super) fn of(shell: &Shell) -> Inventory {
        let volumes = shell.json("weft volume list --json");
        let volumes = volumes.as_array().unwrap().iter().filter(|volume| volume["deleting"] == false);
        let names: Vec<&str> = volumes.map(|volume| volume["name"].as_str().unwrap()).collect();

        let mut commands: Vec<String> = LISTS.map(String::from).into();
        for name in names.iter().filter(|name| **name != LOAD) {
            commands.extend(["volume info", "snapshot list", "snapshot schedule"].map(|of| format!("{of} {name}")));
        }
        for kind in ["dataset", "env", "model", "report"] {
            commands.push(format!("{kind} list /"));
        }

        let state = commands.iter().flat_map(|command| described(shell, command)).collect();
        let audit = shell.json("weft audit --json").as_array().unwrap().clone();
        Inventory { files: files(shell), state, audit }
    }

    /// The copy's audit trail goes on, with the reads of this comparison among others.
    pub(super) fn assert_kept_in(&self, shell: &Shell) {
        let copy = Inventory::of(shell);
        assert_same(&self.files, &copy.files);
        assert_same(&self.state, &copy.state);

        let mut later = copy.audit.iter();
        let lost = self.audit.iter().find(|record| !later.any(|other| other == *record));
        assert_eq!(lost, None, "of the audit trail");
    }
}

pub(super) fn assert_same(original: &BTreeSet<String>, copy: &BTreeSet<String>) {
    let lost: Vec<_> = original.difference(copy).collect();
    let added: Vec<_> = copy.difference(original).collect();
    assert!(lost.is_empty() && added.is_empty(), "only in the original: {lost:#?}\nonly in the copy: {added:#?}");
}

fn described(shell: &Shell, command: &str) -> Vec<String> {
    let items = match shell.json(&format!("weft {command} --json")) {
        Value::Array(items) => items,
        one => vec![one],
    };
    let line = |mut item: Value| {
        if command.starts_with("volume") || command.starts_with("user") {
            item.as_object_mut().unwrap().retain(|key, _| !LOCAL_KEYS.contains(&key.as_str()));
        }
        if let Some(Value::Object(used)) = item.get_mut("used") {
            used.retain(|key, _| !TOTALS.contains(&key.as_str()));
        }
        format!("{command}: {item}")
    };
    items.into_iter().map(line).collect()
}

pub(crate) fn files(shell: &Shell) -> BTreeSet<String> {
    let nodes = shell.run("echo $WEFT_CONNECT");
    let credential = shell.run("echo ${WEFT_CREDENTIAL:-}");
    let credential = (!credential.is_empty()).then(|| Path::new(&credential));

    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let connector = Connector::from_env_or(Some(&nodes), credential).unwrap();
        let fs = Fs::new(connector.connect().await.unwrap(), Cred::root());
        let mut lines = BTreeSet::new();
        let mut roots = vec![PathBuf::from("/")];
        while let Some(root) = roots.pop() {
            roots.extend(describe_tree(&fs, &root, &mut lines).await);
        }
        fs.client().close().await.unwrap();
        lines
    })
}

/// Returns the volumes and snapshots below it.
async fn describe_tree(fs: &Fs, root: &Path, lines: &mut BTreeSet<String>) -> Vec<PathBuf> {
    let is_live = !root.iter().any(|name| name == ".snapshot");
    let mut below = Vec::new();
    if is_live {
        let snapshots: Vec<_> = fs.read_dir(root.join(".snapshot")).await.unwrap().try_collect().await.unwrap();
        below.extend(snapshots.iter().map(|snapshot| snapshot.path().to_path_buf()));
    }

    let entries: Vec<_> = fs.walk_with(root, WalkOptions::default().same_volume(true)).try_collect().await.unwrap();
    for entry in entries {
        let path = entry.path();
        if entry.is_junction() && path != root {
            below.extend((is_live && path != Path::new("/").join(LOAD)).then(|| path.into()));
            continue;
        }

        let attr = entry.metadata().await.unwrap();
        let content = match attr.kind {
            Kind::File => format!("{:08x}", crc32fast::hash(&fs.read(path).await.unwrap())),
            Kind::Symlink => entry.read_link().await.unwrap().display().to_string(),
            _ => String::new(),
        };
        let owner = format!("{}:{} {:o}", attr.uid, attr.gid, attr.mode);
        let time = format!("{}.{:09}", attr.mtime.secs, attr.mtime.nanos);
        lines.insert(format!(
            "{} {:?} {owner} {} {} {time} {content}",
            path.display(),
            attr.kind,
            attr.nlink,
            attr.size
        ));
    }
    below
}
