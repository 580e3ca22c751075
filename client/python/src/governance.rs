//! The catalog, and requests for access.

use std::time::Duration;

use pyo3::prelude::*;
use weft_client::fs::Fs;
use weft_client::governance::{RequestState, Right};
use weft_dataops::catalog::{Catalog, Search};
use weft_dataops::governance::{access, inbox, lifts, requests};
use weft_dataops::sharing::{self, Access, Grantee};

use crate::connection::Connection;
use crate::json;
use crate::runtime::Owned;

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Governance(Owned<Fs>);

#[pymethods]
impl Governance {
    #[new]
    fn new(py: Python<'_>, connection: &Connection) -> PyResult<Governance> {
        let fs = connection.0.run(py, async |fs| Ok(fs.clone()))?;
        Ok(Governance(connection.0.process.own(fs)))
    }

    fn search(
        &self,
        py: Python<'_>,
        words: String,
        kind: Option<String>,
        tags: Vec<String>,
        limit: Option<usize>,
    ) -> PyResult<String> {
        self.0
            .run(py, async |fs| Ok(json(&Catalog::new(fs.clone()).search(&Search { words, kind, tags, limit }).await?)))
    }

    fn show(&self, py: Python<'_>, path: &str) -> PyResult<String> {
        self.0.run(py, async |fs| Ok(json(&Catalog::new(fs.clone()).show(path).await?)))
    }

    /// Returns warnings.
    fn add(&self, py: Python<'_>, path: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |fs| Ok(Catalog::new(fs.clone()).add(path).await?.1))
    }

    fn remove(&self, py: Python<'_>, path: &str) -> PyResult<()> {
        self.0.run(py, async |fs| Ok(Catalog::new(fs.clone()).remove(path).await?))
    }

    fn explain(&self, py: Python<'_>, path: &str, user: Option<&str>, write: bool) -> PyResult<(bool, String)> {
        self.0.run(py, async |fs| {
            let found = access::explain(fs, path, user, if write { Right::Write } else { Right::Read }).await?;
            Ok((found.allowed, found.deciding.reason))
        })
    }

    fn sharing(&self, py: Python<'_>, path: &str) -> PyResult<String> {
        self.0.run(py, async |fs| {
            let fs = sharing::as_administrator(fs, path).await?;
            Ok(json(&sharing::show(&fs, path).await?))
        })
    }

    /// Returns warnings.
    fn share(&self, py: Python<'_>, path: &str, grantee: &str, write: bool) -> PyResult<Vec<String>> {
        let access = if write { Access::Write } else { Access::Read };
        self.0.run(py, async |fs| {
            let with = [grantee.parse::<Grantee>()?];
            let fs = sharing::as_administrator(fs, path).await?;
            Ok(sharing::share(&fs, path, &with, access).await?.warnings)
        })
    }

    /// Returns warnings.
    fn unshare(&self, py: Python<'_>, path: &str, grantee: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |fs| {
            let with = [grantee.parse::<Grantee>()?];
            let fs = sharing::as_administrator(fs, path).await?;
            Ok(sharing::unshare(&fs, path, &with).await?.warnings)
        })
    }

    fn request(&self, py: Python<'_>, path: &str, reason: &str, duration: Duration) -> PyResult<String> {
        self.0.run(py, async |fs| Ok(json(&requests::create(fs, path, reason, duration).await?)))
    }

    fn lift(&self, py: Python<'_>, policy: &str, path: &str, reason: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |fs| Ok(Vec::from_iter(lifts::lift_at(fs, policy, path, reason).await?.remaining)))
    }

    fn request_lift(&self, py: Python<'_>, policy: &str, path: &str, reason: &str) -> PyResult<String> {
        self.0.run(py, async |fs| Ok(json(&inbox::Item::Lift(lifts::request(fs, policy, path, reason).await?))))
    }

    fn requests(&self, py: Python<'_>) -> PyResult<String> {
        self.0.run(py, async |fs| Ok(json(&inbox::list(fs).await?)))
    }

    fn approve(&self, py: Python<'_>, id: u64) -> PyResult<String> {
        self.decide(py, id, RequestState::Approved)
    }

    fn deny(&self, py: Python<'_>, id: u64) -> PyResult<String> {
        self.decide(py, id, RequestState::Denied)
    }

    fn revoke(&self, py: Python<'_>, id: u64) -> PyResult<String> {
        self.decide(py, id, RequestState::Revoked)
    }
}

impl Governance {
    fn decide(&self, py: Python<'_>, id: u64, state: RequestState) -> PyResult<String> {
        self.0.run(py, async |fs| Ok(json(&inbox::decide(fs, id, state).await?)))
    }
}
