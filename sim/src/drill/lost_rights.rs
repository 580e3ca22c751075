//! The drill in which readers cache a governed file while the rules change.
//!
//! A change that takes no right from a reader must recall none of its leases. One that does must hold within a lease's
//! term, also if a node crashes meanwhile.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::try_join_all;
use weft_client::fs::Fs;
use weft_client::governance::{Change, PolicyUpdate, RequestState};
use weft_client::{Client, ConnectOptions, Cred, Error, NewUser, Refusal};
use weft_core::access::principal::IdRanges;
use weft_core::limits::LEASE_MS;

use super::second_fault::SecondFault;
use super::{Operator, repeat, unavailable};
use crate::run::Violation;
use crate::{trust, world};

const INVARIANT: &str = "a cache lasts as long as the right to read";
const TERM: Duration = Duration::from_millis(LEASE_MS as u64);
const GRANT: Duration = Duration::from_secs(30);
const DIR: &str = "/model";
const FILE: &str = "/model/weights";
/// The policies of the directory and of the file's own path.
const POLICIES: [(&str, &str); 2] = [("dir", DIR), ("file", FILE)];
/// Each but the first loses its right in another way.
const READERS: [&str; 5] = ["kept", "named", "member", "granted", "outsider"];

struct Reader {
    name: &'static str,
    fs: Fs,
}

pub(super) async fn change_the_rules(operator: &mut Operator) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.start(&machines.all()).await;
    operator.wait_healthy().await?;
    operator.write_files().await?;

    let admin = Fs::new(operator.connect().await?, Cred::root());
    let options = ConnectOptions { read_leases: true, ..machines.options() };
    let readers = set_up(&admin, &options).await?;
    let granted_until = world::now() + GRANT;
    grant(admin.client(), &readers[3]).await.map_err(unavailable)?;

    for _ in 0..3 {
        try_join_all(readers.iter().map(Reader::fill_cache)).await?;
    }
    set_policy(admin.client(), "other", true, "u:kept").await?;
    set_policy(admin.client(), "dir", false, "r:admin | u:kept | u:named | g:team | u:outsider | u:newcomer").await?;
    tokio::time::sleep(TERM).await;
    for reader in &readers {
        reader.check_cached().await?;
    }

    let fault = SecondFault::maybe_crash(operator, &machines, &machines.all(), 2000);
    fault.during(take_rights(admin.client(), &readers)).await?;

    tokio::time::sleep((granted_until + 2 * TERM).saturating_sub(world::now())).await;
    readers[3].check_denied().await?;
    repeat(async || readers[0].fill_cache().await).await?;

    for fs in readers.iter().map(|reader| &reader.fs).chain([&admin]) {
        fs.client().close().await.map_err(unavailable)?;
    }
    Ok(())
}

async fn set_up(admin: &Fs, options: &ConnectOptions) -> Result<Vec<Reader>, Violation> {
    let mut readers = Vec::new();
    for name in READERS {
        let groups = if name == "member" { vec!["team".into()] } else { Vec::new() };
        let user = NewUser { name: name.into(), groups, uids: IdRanges::all(), ..NewUser::default() };
        let (_, credential) = admin.client().add_user(user).await.map_err(unavailable)?;
        let client = Client::connect(options.clone(), trust::holding(&credential)).await.map_err(unavailable)?;
        readers.push(Reader { name, fs: Fs::new(client, Cred::root()) });
    }

    set_policy(admin.client(), "dir", true, "r:admin | u:kept | u:named | g:team | u:outsider").await?;
    set_policy(admin.client(), "file", true, "p").await?;
    admin.create_dir_all(FILE).await.map_err(unavailable)?;
    for (policy, path) in POLICIES {
        let dir = admin.locate(path).await.map_err(unavailable)?;
        dir.volume.set_policy(dir.found.ino, policy, true).await.map_err(unavailable)?;
    }

    admin.remove_dir(FILE).await.map_err(unavailable)?;
    admin.write(FILE, FILE).await.map_err(unavailable)?;
    Ok(readers)
}

async fn grant(admin: &Client, reader: &Reader) -> Result<(), Error> {
    let seconds = GRANT.as_secs() as u32;
    let request = Change::Request { policy: "dir".into(), path: DIR.into(), reason: "a drill".into(), seconds };
    reader.fs.client().govern(request).await?;

    for request in admin.access_requests().await? {
        admin.govern(Change::Decide { id: request.id, state: RequestState::Approved }).await?;
    }
    Ok(())
}

async fn set_policy(admin: &Client, name: &str, create: bool, read: &str) -> Result<(), Violation> {
    let admins = "r:admin".parse().ok();
    let update =
        PolicyUpdate { read: read.parse().ok(), write: admins.clone(), approvers: admins, ..PolicyUpdate::default() };
    admin.govern(Change::SetPolicy { name: name.into(), create, update }).await.map_err(unavailable)
}

async fn take_rights(admin: &Client, readers: &[Reader]) -> Result<(), Violation> {
    let leave = Change::SetUser { name: "member".into(), groups: Some(Vec::new()), roles: None };
    repeat(async || admin.govern(leave.clone()).await.map_err(unavailable)).await?;
    repeat(async || set_policy(admin, "dir", false, "r:admin | u:kept | g:team | u:outsider").await).await?;
    repeat(async || set_policy(admin, "file", false, "!u:outsider").await).await?;

    tokio::time::sleep(TERM).await;
    try_join_all([1, 2, 4].map(|at| readers[at].check_denied())).await.map(drop)
}

impl Reader {
    async fn fill_cache(&self) -> Result<(), Violation> {
        let listing = self.fs.read_dir(DIR).await.map_err(unavailable)?;
        listing.try_collect::<Vec<_>>().await.map_err(unavailable)?;

        match self.fs.read(FILE).await.map_err(unavailable)? {
            read if read == FILE => Ok(()),
            read => Err(self.violation(&format!("read {read:?}"))),
        }
    }

    async fn check_cached(&self) -> Result<(), Violation> {
        let before = self.fs.client().lease_stats();
        self.fill_cache().await?;

        let after = self.fs.client().lease_stats();
        if after.recalled > 0 || after.answered == before.answered {
            return Err(self.violation(&format!("lost its cache to a change that took no right: {after:?}")));
        }
        Ok(())
    }

    async fn check_denied(&self) -> Result<(), Violation> {
        match self.fs.read(FILE).await {
            Ok(_) => Err(self.violation("reads without the right")),
            Err(error) if error.cause.refusal() == Some(&Refusal::Denied) => Ok(()),
            Err(error) => Err(unavailable(error)),
        }
    }

    fn violation(&self, what: &str) -> Violation {
        Violation { invariant: INVARIANT, what: format!("the user {} {what}", self.name) }
    }
}
