//! Strict policies, and what inherits them. `weft_dataops` has the same by path.

use bytes::Bytes;
use weft_core::entry::Cred;
pub use weft_core::governance::Governing;
use weft_core::governance::hints::Birth;
use weft_core::governance::{GovernAnswer, GovernAsk, VolumeAsk, governs};
use weft_core::ids::{Ino, VolumeId};
pub use weft_core::namespace::restrictions::Inherited;

use crate::client::Client;
use crate::error::Result;
use crate::governance::{is_too_new, unexpected};
use crate::volume::Volume;

/// The most inodes of one request.
const MAX_ASKED: usize = 1024;

impl Client {
    /// The strict policies that the caller governs, and that need a search for derived data. Each comes with the count
    /// to pass to `Change::MarkCovered` afterwards.
    pub async fn uncovered_policies(&self) -> Result<Vec<(String, u64)>> {
        let mut all = self.visible_uncovered_policies().await?;
        let known = self.governance().await?;
        let Some(user) = &known.caller else { return Ok(all) };
        all.retain(|(name, _)| known.rules.policy(name).is_some_and(|policy| governs(user, policy.tenant)));
        Ok(all)
    }

    /// As [`Client::uncovered_policies`], among all that the caller sees.
    pub async fn visible_uncovered_policies(&self) -> Result<Vec<(String, u64)>> {
        match self.ask(GovernAsk::Uncovered).await {
            Ok(GovernAnswer::Uncovered(policies)) => Ok(policies),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The [progress](weft_core::governance::uncovered::progress) of each strict policy that the caller sees.
    pub async fn search_progress(&self) -> Result<Vec<(String, (u64, u64))>> {
        if !self.is_authenticated() {
            return Ok(Vec::new());
        }
        match self.ask(GovernAsk::SearchProgress).await {
            Ok(GovernAnswer::SearchProgress(policies)) => Ok(policies),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The inodes that have moved under a policy since its last complete search. For its governors.
    pub async fn arrivals(&self, policy: &str) -> Result<Vec<(VolumeId, Birth)>> {
        let mut all = Vec::new();
        let mut cursor = Some(0);
        while let Some(after) = cursor {
            let answer = self.ask(GovernAsk::Arrivals { policy: policy.into(), after }).await?;
            let GovernAnswer::Arrivals { list, next } = answer else { return Err(unexpected()) };
            all.extend(list);
            cursor = next;
        }
        Ok(all)
    }

    /// A text that changes with each [unindexed result](weft_core::governance::unindexed), and differs between
    /// clusters. `None` without users, and below feature level 12.
    pub async fn index_stamp(&self) -> Result<Option<String>> {
        if !self.is_authenticated() {
            return Ok(None);
        }
        match self.ask(GovernAsk::Unindexed).await {
            Ok(GovernAnswer::Unindexed(count)) => Ok(Some(format!("{}:{count}", self.shared.topology.map().site))),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The names of the strict policies that the caller sees, sorted.
    pub async fn strict_policies(&self) -> Result<Vec<String>> {
        match self.ask(GovernAsk::StrictPolicies).await {
            Ok(GovernAnswer::StrictPolicies(names)) => Ok(names),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

impl Volume {
    /// The policies of each inode in this volume or snapshot; `None` for one that does not exist. It needs no
    /// permission. Nodes before feature level 12 have no strict policies, and report none at all.
    pub async fn governing(&self, cred: &Cred, inos: &[Ino]) -> Result<Vec<Option<Governing>>> {
        let epoch = Some(self.epoch()).filter(|epoch| epoch.0 != 0);
        let mut all = Vec::new();
        for some in inos.chunks(MAX_ASKED) {
            match self.ask(cred, VolumeAsk::Governing { epoch, inos: some.to_vec() }).await {
                Ok(GovernAnswer::Governing(found)) => all.extend(found),
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(vec![Some(Governing::default()); inos.len()]),
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// The tenants' policies that admit no reader where this volume inherits their names, which are another site's.
    pub async fn namesakes(&self, cred: &Cred) -> Result<Vec<String>> {
        match self.ask(cred, VolumeAsk::Namesakes).await? {
            GovernAnswer::Namesakes(names) => Ok(names),
            _ => Err(unexpected()),
        }
    }

    /// The directories of releases that the caller may read, if the volume is guarded. Needs feature level 12.
    pub async fn find_ledgers(&self, cred: &Cred) -> Result<Vec<Ino>> {
        let mut all = Vec::new();
        let mut cursor = Bytes::new();
        loop {
            let ask = VolumeAsk::FindLedgers(cursor);
            let GovernAnswer::Inodes { list, next } = self.ask(cred, ask).await? else { return Err(unexpected()) };
            all.extend(list);
            if next.is_empty() {
                return Ok(all);
            }
            cursor = next;
        }
    }

    /// The readable inodes below these directories that have further policies than their paths give, because they have
    /// moved under those in another state of the volume.
    pub async fn moved_below(&self, cred: &Cred, dirs: &[Ino]) -> Result<Vec<Ino>> {
        let epoch = Some(self.epoch()).filter(|epoch| epoch.0 != 0);
        let mut all = Vec::new();
        for tops in dirs.chunks(MAX_ASKED) {
            let mut cursor = Bytes::new();
            loop {
                let (list, next) =
                    match self.ask(cred, VolumeAsk::MovedBelow { epoch, tops: tops.to_vec(), cursor }).await {
                        Ok(GovernAnswer::Inodes { list, next }) => (list, next),
                        Ok(_) => return Err(unexpected()),
                        Err(error) if is_too_new(&error) => return Ok(Vec::new()),
                        Err(error) => return Err(error),
                    };
                all.extend(list);
                if next.is_empty() {
                    break;
                }
                cursor = next;
            }
        }

        all.sort_unstable();
        all.dedup();
        Ok(all)
    }

    /// The paths of the directories that a policy closes because they have moved under it in another state of the
    /// volume. For governors.
    pub async fn moved_directories(&self, cred: &Cred, policy: &str) -> Result<Vec<String>> {
        self.ask_names(cred, |cursor| VolumeAsk::MovedDirectories { policy: policy.into(), cursor }).await
    }

    /// The inodes that this volume has or has had, and that have moved under a policy in any state of it while a copy
    /// had them. For governors. Needs feature level 12.
    pub async fn moved_inodes(&self, cred: &Cred, policy: &str) -> Result<Vec<Birth>> {
        let mut all = Vec::new();
        let mut cursor = Bytes::new();
        loop {
            let ask = VolumeAsk::MovedInodes { policy: policy.into(), cursor };
            let GovernAnswer::Births { list, next } = self.ask(cred, ask).await? else { return Err(unexpected()) };
            all.extend(list);
            if next.is_empty() {
                return Ok(all);
            }
            cursor = next;
        }
    }

    /// The policies that an inode has only from such a move, of itself or of a directory above it.
    pub async fn moved_policies(&self, cred: &Cred, ino: Ino) -> Result<Vec<String>> {
        let epoch = Some(self.epoch()).filter(|epoch| epoch.0 != 0);
        self.ask_names(cred, |_| VolumeAsk::MovedPolicies { epoch, ino }).await
    }

    async fn ask_names(&self, cred: &Cred, page: impl Fn(Bytes) -> VolumeAsk) -> Result<Vec<String>> {
        let mut all = Vec::new();
        let mut cursor = Bytes::new();
        loop {
            let (list, next) = match self.ask(cred, page(cursor)).await {
                Ok(GovernAnswer::Names { list, next }) => (list, next),
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(Vec::new()),
                Err(error) => return Err(error),
            };
            all.extend(list);
            if next.is_empty() {
                return Ok(all);
            }
            cursor = next;
        }
    }

    /// Takes a page from the start of these sorted inclusive ranges, and returns its inodes, as in
    /// [`weft_core::access::guard::Judge::parents`]. For governors. Needs feature level 12.
    pub async fn take_parents(&self, cred: &Cred, ranges: &mut Vec<(Ino, Ino)>) -> Result<Vec<(Birth, Ino)>> {
        let asked = ranges.len().min(MAX_ASKED);
        let answer = self.ask(cred, VolumeAsk::Parents(ranges[..asked].to_vec())).await?;
        let GovernAnswer::Parents { list, next } = answer else { return Err(unexpected()) };

        ranges.drain(..next.map_or(asked, |next| ranges.partition_point(|(_, last)| *last < next)));
        if let Some(next) = next
            && let Some(range) = ranges.first_mut()
        {
            range.0 = next;
        }
        Ok(list)
    }

    /// The readable inodes that one of up to 64 paths leads to, each with that path's position. A relative path may
    /// begin in any directory. They stand for all strictly governed matches, and include the directories that hold
    /// ledgers. Under a strict policy, the cost follows the number of the volume's directories. Needs feature level 12.
    pub async fn match_paths(&self, cred: &Cred, paths: Vec<String>) -> Result<Vec<(usize, Ino)>> {
        let mut all = Vec::new();
        let mut cursor = Bytes::new();
        loop {
            let ask = VolumeAsk::MatchPaths { paths: paths.clone(), cursor };
            let GovernAnswer::Matches { list, next } = self.ask(cred, ask).await? else { return Err(unexpected()) };
            for (nth, ino) in list {
                if nth >= paths.len() as u64 {
                    return Err(unexpected());
                }
                all.push((nth as usize, ino));
            }

            if next.is_empty() {
                return Ok(all);
            }
            cursor = next;
        }
    }

    /// Closes a directory to all users who may not read under these policies, until an approver lifts them.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume, or may read under each policy and change the directory.
    pub async fn inherit(&self, cred: &Cred, dir: Ino, inherited: Vec<Inherited>) -> Result<()> {
        self.ask(cred, VolumeAsk::Inherit { dir, inherited }).await.map(drop)
    }
}
