//! The read-only namespaces `@ALIAS` and `@NUMBER`, which hold the published tables of a bucket at that version.
//!
//! The version is in the namespace because Trino accepts no `@` in the name of a table.

use super::error::{Error, Result};
use super::files::Files;
use super::names::unescape;
use super::namespaces::{NAMES_DIR, entry_of};
use super::pointer::{POINTER, Pointer};
use super::{TableName, Warehouse};
use crate::error::visible;
use crate::path::{components, join, split};
use crate::release::{Kind, Ledger, Manifest, Ref, Releases};

pub(super) fn reference(namespace: &[String]) -> Option<Ref> {
    let [only] = namespace else { return None };
    only.strip_prefix('@')?.parse().ok()
}

pub(super) fn check_writable(namespace: &[String]) -> Result<()> {
    if reference(&namespace[..namespace.len().min(1)]).is_none() {
        return Ok(());
    }
    let why = format!("the namespace {} holds releases, which only `weft dataset publish` changes", namespace[0]);
    Err(crate::Error::Denied(why).into())
}

impl Warehouse {
    /// A table's name is the path of its release in the bucket, and then its own path in the version, if it has one.
    /// The alias is resolved once, so the reader stays with one version.
    pub(super) async fn find_release(&self, name: &TableName, at: &Ref) -> Result<(Files, Pointer)> {
        let missing = |why: &str| Error::NoTable(format!("there is no table {name}: {why}"));
        let nothing = || missing(&format!("nothing is published at {}", join(&self.path, &name.name)));

        let mut parts = components(&name.name).filter(|part| *part != "..");
        let mut dir = self.root.clone();
        while !dir.attr.flags().has(weft_client::Flags::LEDGER) {
            let part = parts.next().ok_or_else(nothing)?;
            dir = dir.subdirectory(part).await?.ok_or_else(nothing)?;
        }

        let version = match Ledger::open(&dir.fs, &dir.path).await?.resolve(at).await {
            Err(crate::Error::NotFound(why)) => return Err(missing(&why)),
            version => version?,
        };
        let mut path = parts.fold(join(&dir.path, version), |path, part| join(&path, part));
        let (namespace, given) = split(&path);
        if let Some(named) = self.directory_of(namespace, &unescape(given).unwrap_or_else(|| given.into())).await? {
            path = named.path;
        }

        let files = Files::in_bucket(&dir.fs, &path, &self.url(&path));
        let pointer = files.pointer().await?.ok_or_else(|| {
            missing(&format!("version {version} has no Iceberg table there, or one that must be published again"))
        })?;
        Ok((files, pointer))
    }

    pub(super) async fn released_tables(&self, at: &Ref) -> Result<Vec<String>> {
        let fs = &self.root.fs;
        let mut names = Vec::new();
        for release in Releases::new(fs.clone(), Kind::Dataset).find("/").await? {
            let version = match at {
                Ref::Version(version) => release.versions.iter().find(|each| *each == version),
                Ref::Alias(alias) => release.aliases.get(alias),
            };
            let Some(version) = version else { continue };
            let Some(manifest) = visible(Manifest::read(fs, &join(&release.path, version)).await)? else { continue };

            let paths = || manifest.files.iter().map(|entry| entry.path.as_str());
            let namespaces: Vec<&str> = paths().filter_map(|path| path.strip_suffix(NAMES_DIR)).collect();
            let table = |path: &str| match path.strip_suffix(POINTER) {
                Some(dir) => (!namespaces.iter().any(|namespace| dir.starts_with(namespace))).then(|| dir.to_string()),
                None => entry_of(path).map(|(namespace, name)| format!("{namespace}/{name}")),
            };
            let tables = paths().filter_map(table);
            names.extend(tables.map(|path| join(&release.path, path.trim_matches('/')).trim_matches('/').to_string()));
        }
        names.retain(|name| !name.is_empty());
        Ok(names)
    }
}
