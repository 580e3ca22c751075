//! Signatures only; the bodies follow. `Grantee` has `FromStr<Err = Error>` and `Display` (`g:NAME`, `u:NAME`).

#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Grantee { Group(String), User(String) }

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access { Read, Write }

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Share { pub with: String, pub write: bool }

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Sharing { pub path: String, pub owner: String, pub shares: Vec<Share>, pub public: bool, pub may_change: bool }

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Report { pub path: String, pub changed: u64, pub warnings: Vec<String> }

// A change that is incomplete is an error. The group is that of the tenant of the path's volume, or else the caller's.
pub async fn show(fs: &Fs, path: &str) -> Result<Sharing>;
pub async fn share(fs: &Fs, path: &str, with: &[Grantee], access: Access) -> Result<Report>;
pub async fn unshare(fs: &Fs, path: &str, with: &[Grantee]) -> Result<Report>;
