//! Quarantines the files of a corrupt database in the sibling directory `records-damaged/N`, for the operator. Weft
//! never removes them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use weft_core::view::ViewError;

/// Moves a database that is not open.
pub(super) fn move_database(path: &Path) -> Result<(), ViewError> {
    keep(path, |to| fs::rename(path, to))
}

/// Copies a database that other groups still use.
pub(super) fn copy_database(path: &Path) -> Result<(), ViewError> {
    keep(path, |to| {
        copy_tree(path, to).inspect_err(|_| {
            // The original is untouched, and each retry would leave another partial copy.
            let _ = fs::remove_dir_all(to);
        })
    })
}

fn keep(path: &Path, transfer: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), ViewError> {
    let mut name = path.components().collect::<PathBuf>().into_os_string();
    name.push("-damaged");
    let kept = PathBuf::from(name);
    let done = fs::create_dir_all(&kept).and_then(|()| {
        let to = (1u64..).map(|n| kept.join(n.to_string())).find(|to| !to.exists()).expect("a number is free");
        transfer(&to)?;
        File::open(&kept)?.sync_all()?;
        tracing::error!(kept = %to.display(), "the corrupt records were quarantined; delete them once the node is healthy");
        Ok(())
    });
    done.map_err(|error| ViewError(format!("quarantine the corrupt records in {}: {error}", kept.display())))
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let copied = if entry.file_type()?.is_dir() {
            copy_tree(&source, &target)
        } else if from.ends_with("tables") && fs::hard_link(&source, &target).is_ok() {
            // fjall's tables are immutable, so hard links avoid copying the bulk of the data.
            Ok(())
        } else {
            fs::copy(&source, &target).and_then(|_| File::open(&target)?.sync_all())
        };
        match copied {
            // A compaction has just replaced it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            copied => copied?,
        }
    }
    File::open(to)?.sync_all()
}
