//! The invariants of the cluster simulation, and its final checks.

use super::*;

impl World<'_> {
    /// Describes the cluster's state for a violation report.
    pub(super) fn describe(&self) -> String {
        let mut text = format!("at {} ms map {} leader {:?}", self.now, self.map.version, self.leader);
        for (at, process) in self.processes.iter().enumerate().filter(|(_, process)| !process.wiped) {
            let Process { replica, addr, alive, cut, map, leads, .. } = process;
            text += &format!(
                "; process {at}: {replica} {addr} alive={alive} cut={cut} map={} leads={leads:?} lease={:?} duty={}",
                map.version,
                process.lease_left(self.now),
                process.duty.is_some()
            );
        }
        text
    }

    /// Checks that a process that passed the fencing check is a live member in the committed map, whatever its own map
    /// says.
    pub(super) fn check_not_fenced(&self, process: usize, pg: PgId) -> Result<(), Violation> {
        let replica = self.processes[process].replica;
        let pg = self.map.pgs.iter().find(|known| known.id == pg);
        let member = pg.and_then(|pg| pg.members.iter().find(|member| member.replica == replica));
        match member {
            Some(member) if member.state != MemberState::Away => Ok(()),
            found => {
                let what = format!("{replica} acknowledged at {} ms, but is {found:?} in {pg:?}", self.now);
                Err(broken("a fenced server acknowledges nothing", what))
            }
        }
    }

    /// Checks that every serving member has every acknowledged chunk.
    pub(super) fn check_pg(&self, id: PgId) -> Result<(), Violation> {
        let Some(pg) = self.map.pgs.iter().find(|pg| pg.id == id) else { return Ok(()) };
        let Some(acked) = self.acked.get(&id) else { return Ok(()) };
        let mut serves = false;
        for member in pg.members.iter().filter(|member| member.state == MemberState::Serving) {
            let holder = self.processes.iter().find(|process| process.replica == member.replica && !process.wiped);
            let Some(holder) = holder else { continue };
            serves = true;
            if let Some(lost) = acked.iter().find(|chunk| !holder.holds(id, **chunk)) {
                let what = format!("{} serves {pg:?} without chunk {lost} at {} ms", member.replica, self.now);
                return Err(broken("serving members have every acknowledged chunk", what));
            }
        }
        if !serves && !self.hurt.contains(&id) {
            return Err(broken("a placement group has a serving member", format!("{pg:?} at {} ms", self.now)));
        }
        Ok(())
    }

    pub(super) fn check_map(&self, before: &ClusterMap) -> Result<(), Violation> {
        if self.map.version <= before.version {
            return Err(broken("map versions increase", format!("from {} to {}", before.version, self.map.version)));
        }
        for pg in &self.map.pgs {
            let was = before.pgs.iter().find(|was| was.id == pg.id);
            if was.is_some_and(|was| was == pg) {
                continue;
            }
            if pg.epoch.0 != was.map_or(0, |was| was.epoch.0) + 1 {
                return Err(broken("epochs increase by one", format!("{was:?} became {pg:?}")));
            }
            self.check_pg(pg.id)?;
        }
        Ok(())
    }

    fn is_full(&self, replica: ReplicaId) -> bool {
        self.processes.iter().any(|process| process.replica == replica && process.full)
    }

    /// Nodes that may hold placement groups.
    fn able(&self) -> Vec<ReplicaId> {
        let lives = |replica| self.processes.iter().any(|process| process.replica == replica && process.alive);
        let able = |node: &site::Node| !node.draining && lives(node.replica()) && !self.is_full(node.replica());
        let nodes = self.map.nodes.iter().filter(|node| able(node));
        nodes.map(site::Node::replica).collect()
    }

    /// After a period without faults, checks that all members serve, the planner is idle, and every placement group
    /// that can accept chunks does.
    pub(super) fn finish(&mut self) -> Result<(), Violation> {
        let mut uploads = Vec::new();
        for pg in self.map.pgs.clone() {
            self.check_pg(pg.id)?;
            let current = |replica: ReplicaId| {
                let alive = self.processes.iter().any(|process| process.replica == replica && process.alive);
                alive && knows(&self.map, replica)
            };
            let members = pg.members.iter();
            let able = self.able();
            let serving = members.clone().filter(|member| member.state == MemberState::Serving);
            if !serving.clone().any(|member| current(member.replica)) {
                // Every complete member lost its data directory: the group needs an operator.
                self.tally.count("lost_groups");
                continue;
            }
            let goes = |replica: ReplicaId| !able.contains(&replica);
            let enough = able.len() >= usize::from(pg.factor);
            if enough && (members.len() != usize::from(pg.factor) || members.clone().any(|m| goes(m.replica))) {
                return Err(broken("placement heals", format!("{pg:?} with eligible nodes {able:?}")));
            }
            let stuck = members.clone().find(|member| !goes(member.replica) && member.state != MemberState::Serving);
            if let Some(stuck) = stuck {
                let process = self.processes.iter().find(|process| process.replica == stuck.replica);
                let progress = process.and_then(|process| process.catch_up.get(&pg.id));
                let what = format!("{stuck:?} of {pg:?} is not serving; its backfill is at {progress:?}");
                return Err(broken("all members serve again", what));
            }
            if members.clone().any(|member| member.state.is_live() && self.is_full(member.replica)) {
                let open = serving.filter(|member| current(member.replica) && !self.is_full(member.replica)).count();
                if open >= site::min_write_copies(pg.factor) {
                    return Err(broken("a full disk blocks no group that has enough other members", format!("{pg:?}")));
                }
                self.tally.count("full_groups");
                continue;
            }
            let gone = members.clone().any(|member| !current(member.replica) && member.state.is_live());
            let live = members.filter(|member| member.state.is_live()).count();
            if gone || live < site::min_write_copies(pg.factor) {
                self.tally.count("short_groups");
                continue;
            }
            let chunk = self.put_into(&pg);
            uploads.extend(chunk.map(|chunk| (pg, chunk)));
        }
        self.until(self.now + 4_000)?;
        for (pg, chunk) in uploads {
            if !self.acked.get(&pg.id).is_some_and(|acked| acked.contains(&chunk)) {
                return Err(broken("every group accepts chunks", format!("{pg:?} did not")));
            }
        }
        if !self.processes.iter().any(|process| process.alive && process.replica.node.0 != 0) {
            // Every node died or was wiped: nothing is left to check.
            self.tally.count("lost_sites");
            return Ok(());
        }
        let waits = self.processes.iter().find(|process| !process.wiped && process.replica.node.0 == 0);
        if let Some(waits) = waits {
            return Err(broken("joins complete", format!("{} at {}", waits.replica, waits.addr)));
        }
        let dead = |node: ReplicaId| self.processes.iter().any(|process| process.replica == node && process.dead);
        let expected = |node: &site::Node| if self.is_full(node.replica()) { NodeStatus::Full } else { NodeStatus::Up };
        let away = self.map.nodes.iter().find(|node| node.status != expected(node) && !dead(node.replica()));
        if let Some(away) = away {
            return Err(broken("all members serve again", format!("{away:?}")));
        }
        let Some(leader) = self.leader else { return Err(broken("a leader is elected", "there is no leader")) };
        let leading = &self.processes[leader];
        let left = plan(&self.map, &seen(leading, &self.map, leading.clock(self.now)));
        if left.is_empty() {
            Ok(())
        } else {
            Err(broken("the planner converges", format!("{left:?} is still planned")))
        }
    }
}
