//! `weft-release.json`: what a version holds, and how it was made.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;

use super::content::Hasher;
use super::identity::Identities;
use super::ledger::read_bookkeeping;
use super::{Input, Kind, ReleaseId, tree};
use crate::error::{At, Error, Result};
use crate::governance::resolved::ResolvedOrigins;
use crate::path;

/// The name of the manifest in a version's directory.
pub const MANIFEST: &str = weft_client::releases::MANIFEST;
pub(super) const FORMAT: u32 = 1;
/// The largest manifest without its list of files.
pub(super) const MAX_INFO_BYTES: usize = 1 << 20;
pub(super) const MAX_BYTES: u64 = 512 << 20;
/// Begins the list of files, which comes last. No JSON string contains a line break.
const FILES: &str = ",\n  \"files\": [";

/// A version's description and files.
#[derive(Clone, Debug, PartialEq)]
pub struct Manifest {
    /// The description.
    pub info: Info,
    /// The files, in order of their paths.
    pub files: Vec<Entry>,
}

/// A version's description.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Info {
    /// The version of this layout.
    pub format: u32,
    /// What it is.
    pub kind: Kind,
    /// Its number, from 1.
    pub version: u64,
    /// `sha256:` and a hash of the list of files. Versions with the same content have the same digest.
    pub digest: String,
    /// The total size of the files in bytes.
    pub size: u64,
    /// The number of regular files.
    pub file_count: u64,
    /// Who published it.
    pub publisher: Publisher,
    /// When, in RFC 3339, by the publisher's clock.
    pub time: String,
    /// The publisher's message.
    pub message: String,
    /// The data that it was made from.
    pub inputs: Vec<Input>,
    /// The environment that it was made in, and runs in.
    pub environment: Option<ReleaseId>,
    /// The code that made it.
    pub git: Option<Git>,
    /// Its parameters.
    pub params: BTreeMap<String, String>,
    /// Its metrics.
    pub metrics: BTreeMap<String, f64>,
    /// Its tags.
    pub tags: Vec<String>,
}

/// The optional keys of a manifest, which [`Info`] lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Provenance {
    /// The URIs of inputs outside the cluster, as they were given.
    pub external_inputs: Vec<String>,
    /// The release that it is a copy of.
    pub origin: Option<ReleaseId>,
    /// The file from which an environment is built.
    pub lock_file: Option<String>,
    /// An environment's Python version.
    pub python: Option<String>,
    /// Whether an environment's build installs the members of its uv workspace. Weft 0.2 left them out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) installs_members: bool,
    /// Where a version that was registered through MLflow came from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registration: Option<Registration>,
    /// MLflow's tags that a copy took over from its origin.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Only the manifest has them: they mean nothing to users.
    #[serde(skip_serializing)]
    pub(crate) identities: Identities,
    #[serde(skip_serializing)]
    pub(crate) resolved: Option<ResolvedOrigins>,
    /// Whether the Hub shows the version's hashed id in place of its numbered one.
    #[serde(skip_serializing)]
    pub(crate) hashed_id: bool,
}

/// What MLflow's registry records with a version. A text is empty if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Registration {
    /// The URI of the files that were sealed.
    pub source: String,
    /// The run that made them.
    pub run_id: String,
    /// A link to that run on another server.
    pub run_link: String,
    /// The logged model that they belong to.
    pub model_id: String,
    /// The first tags, with their values.
    pub labels: BTreeMap<String, String>,
    /// When, in Unix milliseconds.
    pub time_ms: i64,
    /// Identifies the request, so that its retry makes no second version.
    pub request: String,
}

/// The user that published a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publisher {
    /// The name in the credential or, without one, the login name.
    pub name: String,
    /// The user id.
    pub uid: u32,
}

/// The state of a git working tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Git {
    /// The commit that was checked out.
    pub commit: String,
    /// Whether tracked files differed from it.
    pub dirty: bool,
}

/// A file, directory or symlink of a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Relative to the version's directory.
    pub path: String,
    /// What it is.
    #[serde(flatten)]
    pub content: Content,
}

/// The type and content of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Content {
    /// A regular file.
    File {
        /// In bytes.
        size: u64,
        /// In hexadecimal.
        sha256: String,
        /// Whether its owner may run it.
        executable: bool,
    },
    /// A directory.
    Directory,
    /// A symlink that stays inside the version.
    Symlink {
        /// Its target.
        target: String,
    },
}

impl Entry {
    /// The size of a regular file; 0 otherwise.
    pub fn size(&self) -> u64 {
        match self.content {
            Content::File { size, .. } => size,
            Content::Directory | Content::Symlink { .. } => 0,
        }
    }
}

impl Git {
    /// The state of the repository that contains `dir`; `None` without git, a repository or a commit.
    pub async fn of(dir: &Path) -> Option<Git> {
        let git = async |args: &[&str]| {
            let mut git = tokio::process::Command::new("git");
            let output = git.args(args).current_dir(dir).stdin(Stdio::null()).output().await.ok()?;
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
        };

        let commit = git(&["rev-parse", "HEAD"]).await?;
        let changes = git(&["--no-optional-locks", "status", "--porcelain", "--untracked-files=no"]).await?;
        Some(Git { commit, dirty: !changes.is_empty() })
    }
}

/// The digest of a list of files.
pub(super) fn digest(files: &[Entry]) -> String {
    let mut hasher = Hasher::new();
    for Entry { path, content } in files {
        let (kind, detail) = match content {
            Content::File { sha256, executable: false, .. } => ("file", sha256.as_str()),
            Content::File { sha256, executable: true, .. } => ("executable", sha256.as_str()),
            Content::Directory => ("directory", ""),
            Content::Symlink { target } => ("symlink", target.as_str()),
        };
        hasher.update(format!("{path}\0{kind}\0{detail}\0").as_bytes());
    }
    format!("sha256:{}", hasher.finish())
}

/// The description with what follows from the files, and the present time.
pub(super) fn completed(info: Info, files: &[Entry]) -> Info {
    Info {
        digest: digest(files),
        size: files.iter().map(Entry::size).sum(),
        file_count: files.iter().filter(|entry| matches!(entry.content, Content::File { .. })).count() as u64,
        time: now(),
        ..info
    }
}

/// In RFC 3339.
pub(super) fn now() -> String {
    humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string()
}

pub(super) fn check_metrics(metrics: &BTreeMap<String, f64>) -> Result<()> {
    match metrics.iter().find(|(_, value)| !value.is_finite()) {
        Some((name, value)) => {
            Err(Error::Invalid(format!("the metric {name} is {value}, which is not a finite number")))
        }
        None => Ok(()),
    }
}

/// Indented JSON, with one line for each file.
pub(super) fn encode(info: &Info, provenance: &Provenance, files: &[Entry]) -> Vec<u8> {
    #[derive(Serialize)]
    struct Description<'a> {
        #[serde(flatten)]
        info: &'a Info,
        #[serde(flatten)]
        provenance: Option<&'a Provenance>,
        #[serde(skip_serializing_if = "Option::is_none")]
        identities: Option<&'a Identities>,
        #[serde(skip_serializing_if = "Option::is_none")]
        resolved: Option<&'a ResolvedOrigins>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        hashed_id: bool,
    }
    let resolved = provenance.resolved.as_ref();
    let hashed_id = provenance.hashed_id;
    let only_identities = Provenance {
        identities: provenance.identities.clone(),
        resolved: resolved.cloned(),
        hashed_id,
        ..Provenance::default()
    };
    let identities = Some(&provenance.identities).filter(|identities| !identities.is_empty());
    let provenance = Some(provenance).filter(|provenance| **provenance != only_identities);
    let description = Description { info, provenance, identities, resolved, hashed_id };
    let mut out = serde_json::to_vec_pretty(&description).expect("the keys are strings");
    out.truncate(out.len() - "\n}".len());

    out.extend(FILES.as_bytes());
    for (index, entry) in files.iter().enumerate() {
        out.extend(if index == 0 { "\n    " } else { ",\n    " }.as_bytes());
        serde_json::to_writer(&mut out, entry).expect("the keys are strings");
    }
    out.extend(b"\n  ]\n}\n");
    out
}

impl Manifest {
    /// Any client can publish a manifest, so its paths are checked before they are used on this machine.
    fn decode(bytes: &[u8]) -> Result<Manifest, String> {
        #[derive(Deserialize)]
        struct Files {
            files: Vec<Entry>,
        }
        let info = Info::decode(bytes)?;
        let Files { files } = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        tree::check(&files)?;
        if digest(&files) != info.digest {
            return Err("the list of files does not match the digest".into());
        }
        Ok(Manifest { info, files })
    }

    /// Reads the manifest in a directory of the cluster.
    pub async fn read(fs: &Fs, dir: &str) -> Result<Manifest> {
        let path = path::join(dir, MANIFEST);
        let size = fs.metadata(&path).await?.size;
        if size > MAX_BYTES {
            return Err(corrupt(&path, "it is too large"));
        }
        Manifest::decode(&read_bookkeeping(fs, &path, size as usize).await?).map_err(|why| corrupt(&path, &why))
    }
}

impl Info {
    /// Parses the beginning of a manifest.
    fn decode(bytes: &[u8]) -> Result<Info, String> {
        let info: Info = decode_description(bytes)?;
        // The digest names directories of the local cache.
        let sum = info.digest.strip_prefix("sha256:").unwrap_or_default();
        match info.format {
            FORMAT if sum.len() == 64 && sum.bytes().all(|digit| digit.is_ascii_hexdigit()) => Ok(info),
            FORMAT => Err("the digest is malformed".into()),
            format => Err(format!("it has format {format}: install a newer weft")),
        }
    }

    /// Reads the manifest in a directory of the cluster, without fetching a long list of files.
    pub(super) async fn read(fs: &Fs, dir: &str) -> Result<Info> {
        Ok(Info::read_with_provenance(fs, dir).await?.0)
    }

    pub(crate) async fn read_with_provenance(fs: &Fs, dir: &str) -> Result<(Info, Provenance)> {
        let path = path::join(dir, MANIFEST);
        let file = fs.open(&path).await?.handle().clone();
        Info::read_file(&file, &path).await
    }

    /// Reads an open manifest. Errors name `path`.
    pub(super) async fn read_file(file: &weft_client::File, path: &str) -> Result<(Info, Provenance)> {
        const USUAL_BYTES: usize = 16 << 10;
        let mut bytes = file.read_metadata_at(0, USUAL_BYTES).await.at(path)?;
        if bytes.len() == USUAL_BYTES && files_at(&bytes).is_none() {
            bytes = file.read_metadata_at(0, MAX_INFO_BYTES + USUAL_BYTES).await.at(path)?;
        }

        let info = Info::decode(&bytes).map_err(|why| undecodable(path, &bytes, &why))?;
        Ok((info, decode_description(&bytes).map_err(|why| corrupt(path, &why))?))
    }
}

fn decode_description<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let decoded = match files_at(bytes) {
        Some(end) => serde_json::from_slice(&[&bytes[..end], b"}"].concat()),
        None => serde_json::from_slice(bytes),
    };
    decoded.map_err(|error| error.to_string())
}

fn files_at(bytes: &[u8]) -> Option<usize> {
    bytes.windows(FILES.len()).position(|window| window == FILES.as_bytes())
}

/// A newer format need not have any other key of this one.
fn undecodable(path: &str, bytes: &[u8], why: &str) -> Error {
    #[derive(Deserialize)]
    struct Header {
        format: u32,
    }
    match decode_description::<Header>(bytes) {
        Ok(Header { format }) if format > FORMAT => {
            Error::NewerFormat(format!("{path} has format {format}: install a newer weft"))
        }
        _ => corrupt(path, why),
    }
}

fn corrupt(path: &str, why: &str) -> Error {
    Error::Corrupt(format!("{path} is not a valid manifest: {why}"))
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn file(path: &str, sha256: &str) -> Entry {
        Entry { path: path.into(), content: Content::File { size: 1, sha256: sha256.into(), executable: false } }
    }

    pub(crate) fn manifest(files: Vec<Entry>) -> Manifest {
        let info = Info { digest: digest(&files), ..Info::decode(RELEASED.as_bytes()).unwrap() };
        Manifest { info, files }
    }

    impl Manifest {
        fn encode(&self) -> Vec<u8> {
            encode(&self.info, &Provenance::default(), &self.files)
        }
    }

    /// Format 1, as users have stored it.
    const RELEASED: &str = include_str!("../../fixtures/weft-release.json");

    #[test]
    fn a_stored_manifest_decodes_and_encodes_to_the_same_bytes() {
        let manifest = Manifest::decode(RELEASED.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(manifest.encode()).unwrap(), RELEASED);
    }

    #[test]
    fn the_optional_keys_of_the_fixtures_keep_their_meaning() {
        let stored = include_str!("../../fixtures/weft-release-optional.json");
        let provenance = Provenance {
            external_inputs: vec!["s3://bucket/key".into()],
            lock_file: Some("uv.lock".into()),
            python: Some("3.13".into()),
            installs_members: true,
            labels: BTreeMap::from([("team".into(), "risk".into())]),
            ..Provenance::default()
        };

        let Manifest { info, files } = Manifest::decode(stored.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(encode(&info, &provenance, &files)).unwrap(), stored);
        assert_eq!(decode_description(stored.as_bytes()), Ok(provenance));
    }

    #[test]
    fn the_description_is_read_without_the_files_whatever_the_message() {
        let mut manifest = manifest(vec![file("a", "00"), file("b", "01")]);
        manifest.info.message = FILES.into();
        manifest.info.params.insert("files".into(), "[".into());
        let bytes = manifest.encode();
        assert_eq!(Info::decode(&bytes[..bytes.len() - 20]), Ok(manifest.info));
    }

    #[test]
    fn optional_keys_leave_the_rest_as_it_is() {
        let manifest = Manifest::decode(RELEASED.as_bytes()).unwrap();
        let identities = serde_json::from_str(r#"{"raw@s": "3,4,255"}"#).unwrap();
        let provenance = Provenance { external_inputs: vec!["s3://b/k".into()], identities, ..Provenance::default() };
        let bytes = encode(&manifest.info, &provenance, &manifest.files);

        assert_eq!(decode_description(&bytes), Ok(provenance));
        assert_eq!(Manifest::decode(&bytes), Ok(manifest));
    }

    #[test]
    fn a_newer_format_is_not_damage() {
        assert!(matches!(undecodable("/m", br#"{"format": 2}"#, ""), Error::NewerFormat(_)));
        assert!(matches!(undecodable("/m", br#"{"format": 1}"#, ""), Error::Corrupt(_)));
    }

    #[test]
    fn forged_manifests_are_refused() {
        let why = |manifest: &Manifest| Manifest::decode(&manifest.encode()).unwrap_err();
        assert!(why(&manifest(vec![file("../a", "00")])).contains("../a"));
        let mut forged = manifest(vec![file("a", "00")]);
        forged.files[0] = file("a", "01");
        assert!(why(&forged).contains("does not match the digest"));
        forged.info.digest = "sha256:../x".into();
        assert!(why(&forged).contains("malformed"));
    }

    proptest! {
        #[test]
        fn a_damaged_manifest_is_refused_or_has_the_same_paths(at in 0..RELEASED.len(), byte: u8) {
            let mut bytes = RELEASED.as_bytes().to_vec();
            bytes[at] = byte;
            let paths = |manifest: Manifest| manifest.files.into_iter().map(|entry| entry.path).collect::<Vec<_>>();
            if let Ok(decoded) = Manifest::decode(&bytes) {
                prop_assert_eq!(paths(decoded), paths(Manifest::decode(RELEASED.as_bytes()).unwrap()));
            }
        }
    }
}
