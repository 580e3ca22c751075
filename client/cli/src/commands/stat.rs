//! `weft stat PATH`.

use serde::Serialize;
use weft_client::{Attr, Client, Cred, Kind, Resolved, Timestamp};

use crate::args::{ConnectArgs, StatArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::path::{ClusterPath, escape};
use crate::table::{Align, Table};
use crate::{human, output, system};

/// JSON output for a file or directory.
#[derive(Serialize)]
pub(crate) struct AttrJson {
    /// Escaped by [`escape`].
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    /// Octal, as chmod takes it.
    pub(crate) mode: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) nlink: u32,
    pub(crate) size: u64,
    pub(crate) allocated: u64,
    pub(crate) volume: u64,
    pub(crate) ino: u64,
    pub(crate) version: u64,
    /// Unix seconds, with nine decimal places.
    pub(crate) mtime: String,
    pub(crate) atime: String,
    pub(crate) ctime: String,
    pub(crate) btime: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<String>,
}

impl AttrJson {
    /// `target` is the target of a symbolic link.
    pub(crate) fn new(name: &[u8], attr: &Attr, target: Option<&[u8]>) -> AttrJson {
        let seconds = |time: Timestamp| format!("{}.{:09}", time.secs, time.nanos);
        AttrJson {
            name: escape(name),
            kind: human::kind(attr.kind),
            mode: format!("{:04o}", attr.mode),
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            size: attr.size,
            allocated: attr.allocated,
            volume: attr.volume.0,
            ino: attr.ino.0,
            version: attr.version,
            mtime: seconds(attr.mtime),
            atime: seconds(attr.atime),
            ctime: seconds(attr.ctime),
            btime: seconds(attr.btime),
            target: target.map(escape),
        }
    }
}

/// Prints the attributes of a path.
pub(crate) async fn run(to: &ConnectArgs, args: StatArgs) -> Result<(), Failure> {
    let client = connect(to).await?;
    let cred = system::cred();
    let doing = format!("show {}", args.path);
    let follow = args.follow || args.path.must_be_directory();
    let at = resolve(&client, &cred, &args.path, follow).await.doing(&doing)?;

    let attr = &at.found;
    let target = match attr.kind {
        Kind::Symlink => Some(at.volume.readlink(&cred, attr.ino).await.doing(&doing)?),
        _ => None,
    };

    if args.json {
        output::json(&AttrJson::new(args.path.as_bytes(), attr, target.as_deref()))?;
    } else {
        output::bytes(table(&args.path, &at, target.as_deref()).render().as_bytes())?;
    }
    close(&client).await
}

async fn resolve(client: &Client, cred: &Cred, path: &ClusterPath, follow: bool) -> weft_client::Result<Resolved> {
    match follow {
        true => client.resolve_follow(cred, path.as_bytes()).await,
        false => client.resolve(cred, path.as_bytes()).await,
    }
}

fn table(path: &ClusterPath, at: &Resolved, target: Option<&[u8]>) -> Table {
    let attr = &at.found;
    let mut table = Table::new([("", Align::Left), ("", Align::Left)]);
    let mut row = |name: &str, value: String| table.row([name.to_string(), value]);

    row("path", path.to_string());
    row("type", human::kind(attr.kind).to_string());
    if let Some(target) = target {
        row("target", escape(target));
    }
    match attr.kind {
        Kind::Directory => row("entries", attr.size.to_string()),
        _ => row("size", format!("{} ({})", attr.size, human::bytes(attr.size))),
    }
    if attr.kind == Kind::File {
        row("allocated", format!("{} ({})", attr.allocated, human::bytes(attr.allocated)));
    }

    row("mode", format!("{:04o} ({})", attr.mode, human::mode(attr.kind, attr.mode)));
    row("owner", format!("uid {}, gid {}", attr.uid, attr.gid));
    row("links", attr.nlink.to_string());
    row("volume", format!("{} ({})", at.volume.info().name, attr.volume));
    row("inode", attr.ino.to_string());

    row("mtime", human::time(attr.mtime));
    row("ctime", human::time(attr.ctime));
    row("atime", human::time(attr.atime));
    row("btime", human::time(attr.btime));
    table
}
