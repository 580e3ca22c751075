//! Relocation: rewriting the files that hold absolute URLs, for a table whose directory has another URL now.
//!
//! Data files stay as they are. No file is overwritten: each rewritten one gets a new name.

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::metadata::PATH_PROPERTIES;
use super::{Location, Metadata, Parsed, deletes, manifest};
use crate::path::split;
use crate::release::content::sha256;

/// The keys below this name in a table's directory are computed by the S3 gateway.
const VIEW: &str = ".weft-view";

/// The files that hold URLs. Each may name files of the kinds after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum FileKind {
    Metadata,
    ManifestList,
    Manifest,
    Deletes,
}

impl FileKind {
    pub(super) const ALL: [FileKind; 4] =
        [FileKind::Metadata, FileKind::ManifestList, FileKind::Manifest, FileKind::Deletes];

    fn name(self) -> &'static str {
        match self {
            FileKind::Metadata => "table",
            FileKind::ManifestList => "list",
            FileKind::Manifest => "manifest",
            FileKind::Deletes => "deletes",
        }
    }
}

/// Where the rewritten files are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Naming {
    /// Beside their originals, and so under the same policies. The name is a hash, so a second attempt finds the files
    /// of the first.
    Stored,
    /// Nowhere: the name is a [`ViewKey`].
    View,
}

#[derive(Clone, Debug)]
pub(crate) struct Relocation {
    pub(crate) from: Location,
    to: String,
    naming: Naming,
}

/// The sizes of rewritten files, by the paths of their originals.
pub(crate) type Sizes = HashMap<String, u64>;

pub(crate) struct Rewritten {
    pub(crate) bytes: Bytes,
    /// The files that must be rewritten too, and whose new sizes it records.
    pub(crate) children: Vec<(FileKind, String)>,
}

impl Relocation {
    pub(crate) fn new(from: &str, to: &str, naming: Naming) -> Relocation {
        Relocation { from: Location::new(from), to: to.into(), naming }
    }

    /// A child that is not in `sizes` keeps its recorded size.
    pub(crate) fn rewrite(&self, kind: FileKind, bytes: Bytes, sizes: &Sizes) -> Parsed<Rewritten> {
        let bytes = match kind {
            FileKind::ManifestList | FileKind::Manifest => return manifest::rewrite(self, kind, &bytes, sizes),
            FileKind::Deletes => deletes::rewrite(self, bytes)?,
            FileKind::Metadata => {
                let mut metadata = Metadata::decode(&bytes)?;
                self.rewrite_metadata(&mut metadata)?;
                metadata.encode()
            }
        };
        Ok(Rewritten { bytes: bytes.into(), children: Vec::new() })
    }

    /// Returns the paths of the manifest lists, which must be rewritten too.
    pub(crate) fn rewrite_metadata(&self, table: &mut Metadata) -> Parsed<Vec<String>> {
        table.check_contained()?;
        table.location.clone_from(&self.to);
        // Those files still name the origin's, and a purge follows them.
        table.metadata_log.clear();
        if self.naming == Naming::View {
            table.keep_files();
        }

        for (_, url) in table.properties.iter_mut().filter(|(name, _)| PATH_PROPERTIES.contains(&name.as_str())) {
            self.move_url(url);
        }
        for file in table.statistics.iter_mut().chain(&mut table.partition_statistics) {
            self.move_url(&mut file.statistics_path);
        }

        let mut lists = Vec::new();
        for snapshot in &mut table.snapshots {
            let path = self.from.file(&snapshot.manifest_list)?;
            snapshot.manifest_list = self.url(Some(FileKind::ManifestList), &path);
            lists.push(path);
        }
        Ok(lists)
    }

    /// The new URL of the file at `path`.
    pub(crate) fn url(&self, kind: Option<FileKind>, path: &str) -> String {
        match (kind, self.naming) {
            (None, _) => format!("{}/{path}", self.to),
            (Some(_), Naming::Stored) => format!("{}/{}", self.to, self.stored_path(path)),
            (Some(kind), Naming::View) => {
                let from = URL_SAFE_NO_PAD.encode(self.from.as_str());
                format!("{}/{VIEW}/{}/{from}/{path}", self.to, kind.name())
            }
        }
    }

    pub(crate) fn stored_path(&self, path: &str) -> String {
        let (dir, name) = split(path);
        let slash = if dir.is_empty() { "" } else { "/" };
        let extension = name.rfind('.').map_or("", |dot| &name[dot..]);
        format!("{dir}{slash}{}{extension}", &sha256(format!("{}\0{path}", self.to))[..32])
    }

    /// For a URL of something that is not rewritten. Returns whether it is in the table.
    pub(super) fn move_url(&self, url: &mut String) -> bool {
        let Some(path) = self.from.path_to(url) else { return false };
        *url = if path.is_empty() { self.to.clone() } else { self.url(None, &path) };
        true
    }

    /// Tells the results of different relocations of one file apart.
    pub(crate) fn cache_key(&self, kind: FileKind) -> String {
        self.url(Some(kind), "")
    }
}

/// `TABLE/.weft-view/KIND/FROM/PATH`: the file at `PATH` in the directory `TABLE`, relocated from the URL `FROM`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ViewKey<'a> {
    pub(crate) table: &'a str,
    pub(crate) kind: FileKind,
    pub(crate) from: String,
    pub(crate) path: &'a str,
}

impl ViewKey<'_> {
    pub(crate) fn parse(key: &str) -> Option<ViewKey<'_>> {
        let (table, rest) = key.split_once(VIEW)?;
        let (kind, rest) = rest.strip_prefix('/')?.split_once('/')?;
        let (from, path) = rest.split_once('/')?;

        Some(ViewKey {
            table: table.strip_suffix('/')?,
            kind: FileKind::ALL.into_iter().find(|each| each.name() == kind)?,
            from: String::from_utf8(URL_SAFE_NO_PAD.decode(from).ok()?).ok()?,
            path,
        })
    }
}
