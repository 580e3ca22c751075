//! `weft ls PATH`.

use std::io::IsTerminal;
use std::os::unix::ffi::OsStringExt;

use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use weft_client::fs::{self, DirEntry, Entries, Fs};
use weft_client::{Attr, Kind};

use super::stat::AttrJson;
use crate::args::{ConnectArgs, LsArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::path::escape;
use crate::table::{Align, Table};
use crate::{human, output};

/// Names per write to standard output.
const BATCH: usize = 1024;

/// One line of the listing.
struct Line {
    name: Vec<u8>,
    /// `None` for a junction to an unreachable volume.
    attr: Option<Attr>,
    /// The target of a symbolic link.
    target: Option<Vec<u8>>,
    /// The volume that a junction leads to.
    junction: Option<String>,
}

/// JSON output for an entry.
#[derive(Serialize)]
#[serde(untagged)]
enum LineJson {
    Known(Box<EntryJson>),
    /// A junction to an unreachable volume, which has no attributes.
    Unreachable {
        name: String,
        kind: &'static str,
    },
}

#[derive(Serialize)]
struct EntryJson {
    #[serde(flatten)]
    attr: AttrJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    junction_to: Option<String>,
}

impl From<&Line> for LineJson {
    fn from(line: &Line) -> LineJson {
        match &line.attr {
            Some(attr) => LineJson::Known(Box::new(EntryJson {
                attr: AttrJson::new(&line.name, attr, line.target.as_deref()),
                junction_to: line.junction.clone(),
            })),
            None => LineJson::Unreachable { name: escape(&line.name), kind: human::kind(Kind::Directory) },
        }
    }
}

/// Lists a directory, or shows one line for anything else.
pub(crate) async fn run(to: &ConnectArgs, args: LsArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    let follow = !args.long && !args.directory || args.path.must_be_directory();
    let attr = if follow { fs.metadata(&args.path).await } else { fs.symlink_metadata(&args.path).await };
    let attr = attr.doing("list")?;

    if attr.kind == Kind::Directory && !args.directory {
        let entries = fs.read_dir(&args.path).await.doing("list")?;
        if args.long || args.json {
            show(&args, entries.and_then(|entry| line(&fs, entry)).try_collect().await.doing("list")?)?;
        } else {
            stream_names(entries).await?;
        }
    } else {
        let target = match attr.kind {
            Kind::Symlink => Some(fs.read_link(&args.path).await.doing("list")?.into_os_string().into_vec()),
            _ => None,
        };
        show(&args, vec![Line { name: args.path.as_bytes().to_vec(), attr: Some(attr), target, junction: None }])?;
    }

    close(fs.client()).await
}

/// Prints names as they arrive, because a directory may have millions.
async fn stream_names(entries: Entries) -> Result<(), Failure> {
    let raw = !std::io::stdout().is_terminal();
    let mut batches = entries.ready_chunks(BATCH);
    while let Some(batch) = batches.next().await {
        let mut text = Vec::new();
        for entry in batch {
            push_name(&mut text, entry.doing("list")?.name().as_bytes(), raw);
            text.push(b'\n');
        }
        output::bytes(&text)?;
    }
    Ok(())
}

/// Appends a name: raw for a pipe, escaped for a terminal.
fn push_name(out: &mut Vec<u8>, name: &[u8], raw: bool) {
    if raw { out.extend_from_slice(name) } else { out.extend_from_slice(escape(name).as_bytes()) }
}

async fn line(fs: &Fs, entry: DirEntry) -> fs::Result<Line> {
    let mut line = Line { name: entry.name().as_bytes().to_vec(), attr: None, target: None, junction: None };
    match entry.metadata().await {
        // A deleted volume must not fail the whole listing.
        Err(error) if entry.is_junction() => tracing::debug!(%error, "cannot follow a junction"),
        attr => line.attr = Some(attr?),
    }
    if let Some(attr) = line.attr.as_ref().filter(|_| entry.is_junction()) {
        line.junction = fs.client().volume_by_id(attr.volume).await.ok().map(|volume| volume.info().name.clone());
    }
    if entry.kind() == Kind::Symlink {
        line.target = Some(entry.read_link().await?.into_os_string().into_vec());
    }
    Ok(line)
}

fn show(args: &LsArgs, lines: Vec<Line>) -> Result<(), Failure> {
    if args.json {
        return output::json(&lines.iter().map(LineJson::from).collect::<Vec<_>>());
    }
    if !args.long {
        return lines.iter().try_for_each(|line| output::line(escape(&line.name)));
    }
    output::bytes(long(&lines).render().as_bytes())
}

fn long(lines: &[Line]) -> Table {
    use Align::{Left, Right};
    let mut table =
        Table::new([("", Left), ("", Right), ("", Right), ("", Right), ("", Right), ("", Left), ("", Left)]);
    for Line { name, attr, target, junction } in lines {
        let mut name = escape(name);
        if let Some(target) = target {
            name += &format!(" -> {}", escape(target));
        }
        if let Some(volume) = junction {
            name += &format!(" => volume {volume}");
        }

        let Some(attr) = attr else {
            let unknown = || "?".to_string();
            name += " => unreachable volume";
            table.row(["d?????????".into(), unknown(), unknown(), unknown(), unknown(), unknown(), name]);
            continue;
        };

        let size = match attr.kind {
            Kind::CharDevice | Kind::BlockDevice => {
                format!("{},{}", libc::major(attr.rdev.into()), libc::minor(attr.rdev.into()))
            }
            _ => attr.size.to_string(),
        };
        table.row([
            human::mode(attr.kind, attr.mode),
            attr.nlink.to_string(),
            attr.uid.to_string(),
            attr.gid.to_string(),
            size,
            human::time(attr.mtime),
            name,
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_client::{Ino, Timestamp, VolumeId};

    fn attr(kind: Kind, size: u64) -> Attr {
        Attr {
            volume: VolumeId(1),
            ino: Ino(7),
            kind,
            mode: 0o755,
            uid: 1000,
            gid: 100,
            nlink: 2,
            size,
            allocated: size,
            rdev: 0,
            atime: Timestamp::default(),
            mtime: Timestamp::default(),
            ctime: Timestamp::default(),
            btime: Timestamp::default(),
            generation: 0,
            version: 0,
            parent: Ino(1),
            acl: None,
            default_acl: None,
            xattr_list: 0,
            extension: None,
        }
    }

    #[test]
    fn the_long_listing_aligns_columns_and_shows_link_and_junction_targets() {
        let line = |name: &str, kind, size, target: Option<&str>, junction: Option<&str>| Line {
            name: name.into(),
            attr: Some(attr(kind, size)),
            target: target.map(Into::into),
            junction: junction.map(Into::into),
        };
        let text = long(&[
            line("a", Kind::File, 12345, None, None),
            line("b", Kind::Symlink, 1, Some("a"), None),
            line("team", Kind::Directory, 3, None, Some("team")),
            Line { attr: None, ..line("gone", Kind::Directory, 0, None, None) },
        ])
        .render();
        assert_eq!(
            text,
            "-rwxr-xr-x  2  1000  100  12345  1970-01-01 00:00:00Z  a\n\
             lrwxr-xr-x  2  1000  100      1  1970-01-01 00:00:00Z  b -> a\n\
             drwxr-xr-x  2  1000  100      3  1970-01-01 00:00:00Z  team => volume team\n\
             d?????????  ?     ?    ?      ?  ?                     gone => unreachable volume\n"
        );
    }

    #[test]
    fn json_has_the_kind_and_the_junction() {
        let mut line = Line {
            name: b"team\xff".to_vec(),
            attr: Some(attr(Kind::Directory, 3)),
            target: None,
            junction: Some("team".into()),
        };
        let value = serde_json::to_value(LineJson::from(&line)).unwrap();
        assert_eq!(value["name"], "team\\xff");
        assert_eq!((&value["kind"], &value["junction_to"]), (&"directory".into(), &"team".into()));
        assert_eq!(value["mode"], "0755");
        (line.attr, line.junction) = (None, None);
        let unreached = serde_json::to_value(LineJson::from(&line)).unwrap();
        assert_eq!(unreached, serde_json::json!({ "name": "team\\xff", "kind": "directory" }));
    }
}
