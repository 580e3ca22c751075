//! Requests for the right to read under a policy.

use std::time::Duration;

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::{AccessRequest, Change, RequestState};

use super::{access, governance, now_s, origins, policies, time};
use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::path;

/// How long a grant lasts unless the request says otherwise.
pub const DEFAULT_GRANT: Duration = Duration::from_secs(30 * 86_400);

/// A request, and what became of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Request {
    /// Its number.
    pub id: u64,
    /// Its author, as the cluster authenticated it.
    pub user: String,
    /// What the author asked for.
    pub path: String,
    /// The policy. A grant covers every directory that it is attached to.
    pub policy: String,
    /// The author's reason.
    pub reason: String,
    /// How long a grant lasts from its approval.
    pub seconds: u32,
    /// `pending`, `approved`, `denied`, `revoked` or `expired`.
    pub state: &'static str,
    /// When it was made, in RFC 3339.
    pub created: String,
    /// The same in Unix seconds.
    pub created_at: i64,
    /// Who decided it.
    pub decided_by: Option<String>,
    /// When its grant ends, in RFC 3339.
    pub expires: Option<String>,
    /// The same in Unix seconds.
    pub expires_at: Option<i64>,
}

impl From<AccessRequest> for Request {
    fn from(request: AccessRequest) -> Request {
        let AccessRequest { id, name: user, path, policy, reason, seconds, state, created, decided_by, until, .. } =
            request;
        let decided_by = Some(decided_by).filter(|by| !by.is_empty());
        let expires_at = (until > 0).then_some(until);
        Request {
            id,
            user,
            path,
            policy,
            reason,
            seconds,
            state: state.name(),
            created: time(created),
            created_at: created,
            decided_by,
            expires: expires_at.map(time),
            expires_at,
        }
    }
}

/// The policies that keep the caller from reading a path or `PATH@VERSION`. Fails if there is none to ask for.
pub async fn denying_policies(fs: &Fs, path: &str) -> Result<Vec<String>> {
    let path = path::normalize(path)?;
    let known = governance(fs).await?;
    let caller = access::caller(&known)?;

    let dir = origins::resolve(fs, &path).await?;
    // The catalog knows policies below one that already hides the path.
    let mut denying = match Catalog::new(fs.clone()).find(&path).await? {
        Some(listed) => listed.policies,
        None => policies::nearest(fs, &dir, true).await?,
    };
    let denies = |name: &String| !known.rules.decide_inherited(name, caller, now_s()).allows();
    denying.retain(denies);
    if denying.is_empty() {
        // The path of a release stands for its latest version.
        denying = origins::nearest(fs, &path::join(&dir, "@latest")).await?.governing.strict;
        denying.retain(denies);
    }
    if denying.is_empty() {
        let next = "if you cannot read it, its file permissions deny that: ask its owner";
        return Err(Error::Invalid(format!("no policy keeps you from reading {path}; {next}")));
    }
    Ok(denying)
}

/// Asks to read a path or `PATH@VERSION`. Makes one request for each policy that denies it, and at least one.
pub async fn create(fs: &Fs, path: &str, reason: &str, duration: Duration) -> Result<Vec<Request>> {
    crate::iceberg::paths::check_is_directory(fs, path).await?;
    let path = path::normalize(path)?;
    let known = governance(fs).await?;
    let caller = access::caller(&known)?;
    let seconds = duration.as_secs().try_into().unwrap_or(u32::MAX);
    let denying = Box::pin(denying_policies(fs, &path)).await?;

    for policy in denying.iter().cloned() {
        fs.client().govern(Change::Request { policy, path: path.clone(), reason: reason.into(), seconds }).await?;
    }

    let mut all = fs.client().access_requests().await?;
    let mut newest = |policy| {
        let at = all.iter().rposition(|request| request.user == caller.id && request.policy == policy);
        at.map(|at| all.remove(at).into())
            .ok_or_else(|| Error::NotFound(format!("policy {policy} was deleted meanwhile")))
    };
    denying.into_iter().map(&mut newest).collect()
}

/// The requests that the caller made, may decide or governs, oldest first.
pub async fn list(fs: &Fs) -> Result<Vec<Request>> {
    Ok(fs.client().access_requests().await?.into_iter().map(Request::from).collect())
}

/// Approves, denies or revokes a request.
pub async fn decide(fs: &Fs, id: u64, state: RequestState) -> Result<Request> {
    fs.client().govern(Change::Decide { id, state }).await?;
    let found = list(fs).await?.into_iter().find(|request| request.id == id);
    found.ok_or_else(|| Error::NotFound(format!("request {id} was decided, but you no longer see it")))
}
