//! Fault injection and recovery.

use super::*;

impl World<'_> {
    pub(super) fn fault(&mut self) -> Result<(), Violation> {
        if self.calm {
            return Ok(());
        }
        let delay = self.rng.random_range(200..6_000);
        self.at(delay, Event::Fault);
        let there: Vec<usize> = (0..self.processes.len()).filter(|at| !self.processes[*at].wiped).collect();
        let at = *there.choose(&mut self.rng).expect("a wiped process has a successor");
        let until = match self.rng.random_range(0..3u32) {
            0 => self.rng.random_range(50..1_500),
            _ => self.rng.random_range(1_500..12_000),
        };
        match self.rng.random_range(0..24u32) {
            0..=4 => {
                self.tally.count("cut_off");
                self.processes[at].cut = true;
                let delay = self.rng.random_range(500..4_000);
                self.at(delay, Event::Missed);
            }
            5..=8 => {
                self.tally.count("crashes");
                self.processes[at].alive = false;
                self.no_leader(at)?;
            }
            9..=12 => {
                self.tally.count("pauses");
                self.processes[at].paused_until = self.now + until;
                return Ok(());
            }
            13 | 21 => {
                let full = !self.processes[at].full;
                let little = self.rng.random();
                self.tally.count(if full { "filled" } else { "emptied" });
                self.processes[at].fill(self.now, full, little);
                return Ok(());
            }
            14 if there.len() < 7 => {
                self.new_process(None);
                return Ok(());
            }
            15 if self.others_stay(at) => {
                self.tally.count("wipes");
                self.wipe(at)?;
                return Ok(());
            }
            16 if self.others_stay(at) && self.processes[at].replica.node.0 > 0 => {
                // A new data directory at the same address, while the old process is only partitioned and returns
                // later.
                self.tally.count("replaced");
                self.processes[at].cut = true;
                let addr = self.processes[at].addr.clone();
                self.new_process(Some(addr));
            }
            17..=18 => {
                self.drain(at);
                return Ok(());
            }
            19 if self.others_stay(at) && self.processes[at].replica.node.0 > 0 => {
                self.tally.count("deaths");
                self.lose_data_dir(at)?;
                self.processes[at].dead = true;
                return Ok(());
            }
            20 => {
                self.remove();
                return Ok(());
            }
            _ => {
                let back = self.rng.random_range(0..self.maps.len().max(1));
                let all = self.maps.len();
                if let Some(map) = self.maps.get(all.saturating_sub(1 + back)).cloned() {
                    self.processes[at].offer(&map);
                }
                return Ok(());
            }
        }
        self.at(until, Event::Repair(at));
        Ok(())
    }

    /// An operator starts or cancels draining a node.
    fn drain(&mut self, at: usize) {
        let node = self.processes[at].replica.node;
        let Some(known) = self.map.nodes.iter().find(|known| known.id == node) else { return };
        let on = !known.draining;
        self.tally.count(if on { "drains" } else { "undrains" });
        self.order(SiteCommand::DrainNode { node, on });
    }

    /// An operator removes a dead node.
    fn remove(&mut self) {
        let dead = |node: ReplicaId| self.processes.iter().any(|process| process.replica == node && process.dead);
        let gone: Vec<NodeId> = self.map.nodes.iter().filter(|node| dead(node.replica())).map(|node| node.id).collect();
        let Some(node) = gone.choose(&mut self.rng).copied() else { return };
        let command = SiteCommand::RemoveNode { node, force: self.rng.random_range(0..3u32) > 0 };
        let Some(leader) = self.leader.filter(|leader| self.reachable(*leader)) else { return };
        let leading = &mut self.processes[leader];
        let now = leading.clock(self.now);
        let map = leading.map.clone();
        if leading.leads == Some(self.term) && leading.detector.try_evict(now, &map, &command) {
            self.tally.count("removals");
            self.order(command);
        }
    }

    fn order(&mut self, command: SiteCommand) {
        if self.leader.is_none_or(|leader| !self.reachable(leader)) {
            return;
        }
        self.next += 1;
        self.proposals.push_back(Proposal { id: self.next, term: self.term, command, waiter: Waiter::Nobody });
    }

    /// A process that exits loses its leadership.
    pub(super) fn no_leader(&mut self, at: usize) -> Result<(), Violation> {
        let delay = self.rng.random_range(500..4_000);
        self.at(delay, Event::Missed);
        if self.leader == Some(at) { self.depose() } else { Ok(()) }
    }

    pub(super) fn repair(&mut self, at: usize) {
        let process = &mut self.processes[at];
        if process.wiped {
            return;
        }
        process.cut = false;
        if !process.alive {
            // The map on disk is only as recent as its last write.
            let back = self.rng.random_range(0..3usize);
            let map = self.maps.get(self.maps.len().saturating_sub(1 + back)).cloned().unwrap_or_default();
            let map = if map.version < process.map.version { map } else { process.map.clone() };
            process.restart(self.now, map);
        }
    }

    /// Whether the cluster survives losing this process: the system group needs remaining members.
    pub(super) fn others_stay(&self, at: usize) -> bool {
        let stays = |process: &&Process| {
            !process.wiped && process.addr != self.processes[at].addr && knows(&self.map, process.replica)
        };
        self.processes.iter().filter(stays).count() >= 2
    }

    /// Erases a process's data directory, and starts a new process at the same address.
    pub(super) fn wipe(&mut self, at: usize) -> Result<(), Violation> {
        self.lose_data_dir(at)?;
        let addr = self.processes[at].addr.clone();
        self.new_process(Some(addr));
        Ok(())
    }

    pub(super) fn lose_data_dir(&mut self, at: usize) -> Result<(), Violation> {
        let replica = self.processes[at].replica;
        // A backfilling member may be about to serve: its completion report may be in flight.
        let counts =
            |pg: &&Pg| pg.members.iter().any(|member| member.replica == replica && member.state != MemberState::Away);
        self.hurt.extend(self.map.pgs.iter().filter(counts).map(|pg| pg.id));
        let process = &mut self.processes[at];
        (process.wiped, process.alive, process.leads, process.duty) = (true, false, None, None);
        process.store.clear();
        self.no_leader(at)
    }

    pub(super) fn stop_faults(&mut self) -> Result<(), Violation> {
        self.calm = true;
        self.slow_until = 0;
        // Pending joins are retried; by then only one process is left at each address.
        self.proposals.retain(|proposal| !matches!(proposal.waiter, Waiter::Join(_)));
        self.at(1_000, Event::Missed);
        // One disk may stay full.
        let mut full = self.rng.random::<bool>();
        for at in 0..self.processes.len() {
            self.processes[at].paused_until = 0;
            if !(full && self.processes[at].full && !self.processes[at].wiped) {
                self.processes[at].fill(self.now, false, false);
            } else {
                self.tally.count("full_for_ever");
                full = false;
            }
            self.repair(at);
        }
        // An operator resolves two processes at one address, keeping the one in the cluster map, if any.
        let there: Vec<usize> = (0..self.processes.len()).filter(|at| !self.processes[*at].wiped).collect();
        for at in &there {
            let Process { replica, addr, .. } = &self.processes[*at];
            // Match by incarnation: the process may not know its node id yet.
            let known = |of: ReplicaId| self.map.nodes.iter().any(|node| node.incarnation == of.incarnation);
            let rival = there.iter().map(|other| (*other, &self.processes[*other])).find(|(other, process)| {
                other != at && process.addr == *addr && (known(process.replica) || (other > at && !known(*replica)))
            });
            if rival.is_some() && !self.processes[*at].wiped {
                self.lose_data_dir(*at)?;
            }
        }
        Ok(())
    }
}
