//! The reasons why a search may miss readers.

pub(super) const UNNAMED: &str = "this path may have further readers, since the trail does not name every file: \
    for a file, search the directories that it has been in, and for a part of a release, its version";
pub(super) const UNRESOLVED: &str = "this path does not exist now, or is closed to you, so reads under its other \
    names are missing: search its present path, or its path in a snapshot";
pub(super) const ALIAS: &str =
    "an alias stands only for its present version: for the readers of all versions, search the path without it";
pub(super) const OUTAGE: &str =
    "a metadata group does not answer, so reads under other names may be missing: search again later";
pub(super) const UNIDENTIFIED: &str = "some reads in this volume are recorded only by path, like all from before \
    `weft cluster upgrade`: if this path was renamed, search its former names too";
pub(super) const DETACHED: &str = "volumes that are deleted or detached have readers too, and may have been below \
    this path: a search without a path shows them at VOLUME:/path";
pub(super) const NOT_GOVERNOR: &str =
    "only a governor's search finds the earlier reads of data that was moved into this directory";
pub(super) const COUNTED: &str = "some reads elsewhere in this volume are only counted: if single files were moved \
    into this directory, search their former directories too";
pub(super) const DELETED: &str = "some deleted files were read under a policy in snapshots or clones, and may have \
    been moved here before their deletion: search the whole volume";
pub(super) const STANDBYS: &str =
    "reads at a standby or a fenced site are recorded only there: search each of those too";
pub(super) const DEFERRED: &str =
    "this read-only cluster's own records have no cursors yet: search without --follow and --cursor to get them";
pub(super) const DEFERRED_FULL: &str =
    "this read-only cluster has no room for more records of its own, and drops the oldest";
pub(super) const GAP: &str = "a node may have lost records in this time: \
    a search without filters shows when, as audit-gap or audit-dropped";
pub(super) const NODE_DOWN: &str = "a node is down, and may hold further records: search again when it is back";
pub(super) const UNPLACED: &str = "some files of this volume were read after their directory was removed, and may \
    have been here: search the whole volume for `last known path` and #INODE";
pub(super) const FROM_COPY: &str = "this cluster was restored, or has taken over in a failover: \
    what happened at the original after the copy is recorded only there, and in its later backups";
pub(super) const OUTLYING_TABLES: &str = "Iceberg tables were renamed into this namespace, and their reads are recorded under \
     their own directories, which `weft catalog search NAME` shows: search those too";
pub(super) const MIRRORED: &str =
    "a volume in this search is mirrored, and reads at another site are recorded only there: search each of those too";
