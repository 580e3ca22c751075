//! The parts of a directory of topics that are closed to the topics' readers, and that a copy does not need.

use std::io::ErrorKind::PermissionDenied;
use std::path::Path;

use weft_core::access::READ;
use weft_core::namespace::inode::{Attr, Kind};

use super::Fs;

impl Fs {
    /// Whether the file at `path`, which has `attr`, is the lock of a topic's partition and closed to this user. It is
    /// empty, and a writer creates it when it is missing. `false` if that cannot be established.
    pub async fn is_closed_partition_lock(&self, path: &Path, attr: &Attr) -> bool {
        let Some(topic) = topic_of_lock(path).filter(|_| attr.kind == Kind::File && attr.size == 0) else {
            return false;
        };
        let Ok(lock) = self.locate_symlink(path).await else { return false };

        let access = lock.volume.access(self.cred(), lock.found.ino, READ).await;
        access.is_err_and(|error| std::io::Error::from_raw_os_error(error.errno()).kind() == PermissionDenied)
            && self.try_exists(topic.join("topic.json")).await.unwrap_or(false)
    }
}

impl super::Error {
    /// Whether it denies the consumer groups of a directory of topics, which only gateways may read.
    pub fn denies_consumer_groups(&self) -> bool {
        self.kind() == PermissionDenied && self.path.ends_with(".@kafka/groups")
    }
}

fn topic_of_lock(path: &Path) -> Option<&Path> {
    let partition = path.parent().filter(|_| path.ends_with("lock"))?;
    partition.file_name()?.to_str()?.parse::<u16>().ok().and(partition.parent())
}
