//! A client with write leases removes a tree, while another client looks into it and adds files.
//!
//! Every client must see a removal from when it was acknowledged, and no removal may take an added file with it. Both
//! hold only if the remover's next `sync` succeeds, which the caller checks.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use weft_client::{Cred, Error, Ino, Name, Volume};

use crate::run::Violation;

/// Subdirectories of the top, and of each of those.
const WIDTHS: [usize; 2] = [4, 2];

/// A name in the tree.
struct Entry {
    parent: Ino,
    name: Name,
    ino: Ino,
    is_dir: bool,
}

/// Fills `top` through `other`, and empties it through `remover`. Returns the first wrong result.
///
/// # Errors
/// A request failed, so its outcome is unknown.
pub(super) async fn remove(
    rng: &mut SmallRng,
    top: Ino,
    remover: &Volume,
    other: &Volume,
) -> Result<Option<Violation>, Error> {
    let cred = Cred::root();
    let wrong = |what: String| Ok(Some(Violation { invariant: "tree removal", what }));
    let entries = fill(other, top, &WIDTHS).await?;

    // The directories that an added file keeps from being empty.
    let mut kept = Vec::new();
    for Entry { parent, name, ino, is_dir } in entries {
        if is_dir && rng.random_bool(0.05) {
            other.create(&cred, ino, Name::parse("added")?, 0o644, true).await?;
            kept.push(ino);
        }

        let removed = match is_dir {
            true => remover.rmdir(&cred, parent, name.clone()).await,
            false => remover.unlink(&cred, parent, name.clone()).await,
        };
        match removed {
            Ok(_) if kept.contains(&ino) => return wrong(format!("directory {ino} was removed with a file in it")),
            Ok(_) => {}
            Err(error) if error.errno() != libc::ENOTEMPTY => return Err(error),
            Err(_) if !kept.contains(&ino) => return wrong(format!("directory {ino} is not empty")),
            Err(_) => {
                kept.push(parent);
                continue;
            }
        }

        let observer = if rng.random_bool(0.1) { other } else { remover };
        if is_linked(observer, ino).await? {
            return wrong(format!("inode {ino} is linked after its removal from directory {parent}"));
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..10))).await;
    }
    Ok(None)
}

/// Makes a file and subdirectories in `dir`, and returns all entries below it in the order of their removal.
async fn fill(volume: &Volume, dir: Ino, widths: &[usize]) -> Result<Vec<Entry>, Error> {
    let cred = Cred::root();
    let name = Name::parse("file")?;
    let (file, _) = volume.create(&cred, dir, name.clone(), 0o644, true).await?;
    let first = Entry { parent: dir, name, ino: file.ino, is_dir: false };

    let subtree = async |nth: usize| {
        let name = Name::parse(nth.to_string())?;
        let ino = volume.mkdir(&cred, dir, name.clone(), 0o755).await?.ino;
        let mut entries = Box::pin(fill(volume, ino, &widths[1..])).await?;
        entries.push(Entry { parent: dir, name, ino, is_dir: true });
        Ok::<_, Error>(entries)
    };
    let subtrees = futures::future::try_join_all((0..widths.first().copied().unwrap_or(0)).map(subtree)).await?;
    Ok(std::iter::once(first).chain(subtrees.into_iter().flatten()).collect())
}

async fn is_linked(volume: &Volume, ino: Ino) -> Result<bool, Error> {
    match volume.getattr(&Cred::root(), ino).await {
        Ok(attr) => Ok(attr.nlink > 0),
        Err(error) if matches!(error.refusal(), Some(weft_client::Refusal::NoInode { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}
