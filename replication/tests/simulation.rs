//! Simulates whole clusters from one seed, with proposals, reads, partitions, lost messages and power failures. After
//! each run all faults are removed, and the cluster must recover.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use glimpse_replication::{
    Config, LogIndex, MemberChange, Unavailable,
    testing::{
        Cluster, Durable, ListMachine, Random, ResponseReceiver, config, crash_points, seed,
    },
};
use tokio::sync::oneshot::error::TryRecvError;

/// What the client knows about a command's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CommandStatus {
    Waiting,
    Acknowledged(LogIndex),
    /// The client was told that the command will never be applied.
    Refused,
    Unknown,
}

struct Client {
    cluster: Cluster<ListMachine>,
    statuses: Vec<CommandStatus>,
    proposals: Vec<(usize, ResponseReceiver<LogIndex>)>,
    /// Pending reads, each with the highest index acknowledged before it began.
    reads: Vec<(LogIndex, ResponseReceiver<LogIndex>)>,
    acknowledged: LogIndex,
    reads_answered: usize,
    /// Whether the run includes membership changes.
    moves: bool,
    /// Pending membership changes. Their results are checked only at the end, but the receivers must be kept: a
    /// proposal whose receiver was dropped is skipped.
    changes: Vec<ResponseReceiver<LogIndex>>,
}

fn small_config(id: u64) -> Config {
    Config {
        checkpoint_bytes: 20_000,
        keep_entries: 8,
        segment_bytes: 8192,
        max_batch: 16,
        ..config(id)
    }
}

impl Client {
    fn new(seed: u64, size: u64) -> Self {
        let durables: Rc<RefCell<BTreeMap<u64, Durable>>> = Rc::default();
        let open = move |id| ListMachine::open(durables.borrow_mut().entry(id).or_default());
        Self {
            cluster: Cluster::new(seed, size, small_config, open).unwrap(),
            statuses: Vec::new(),
            proposals: Vec::new(),
            reads: Vec::new(),
            acknowledged: 0,
            reads_answered: 0,
            moves: false,
            changes: Vec::new(),
        }
    }

    /// Makes a random node a voter or a learner, removes it, or transfers leadership to it.
    fn change_random_member(&mut self) {
        let size = self.cluster.members.len() as u64;
        let [at, id, other] = [(); 3].map(|()| 1 + self.cluster.random.below(size));
        let mut change = MemberChange::default();
        match self.cluster.random.below(6) {
            0 | 1 => change.voters.push(id),
            2 => change.learners.push(id),
            3 => change.removed.push(id),
            4 if other != id => {
                change.voters.push(id);
                change.removed.push(other);
            }
            _ => {
                if let Some(core) = self.cluster.core(at) {
                    core.hand_over(Some(id));
                }
                return;
            }
        }
        self.changes
            .extend(self.cluster.change_members(at, &change));
    }

    /// Returns true if all nodes are voters and no membership change is pending.
    fn are_all_voters(&mut self) -> bool {
        self.changes
            .retain_mut(|answered| matches!(answered.try_recv(), Err(TryRecvError::Empty)));
        let size = self.cluster.members.len();
        let Some(leader) = self.cluster.leader() else {
            return false;
        };
        let status = self.cluster.core(leader).unwrap().status();
        let voters = status.members.iter().filter(|one| one.votes).count();
        self.changes.is_empty() && !status.changing && voters == size
    }

    fn promote_all(&mut self) {
        let all = MemberChange {
            voters: self.cluster.members.keys().copied().collect(),
            ..MemberChange::default()
        };
        for step in 0..6000 {
            if self.are_all_voters() {
                return;
            }
            if step % 100 == 0
                && let Some(leader) = self.cluster.leader()
            {
                self.changes
                    .extend(self.cluster.change_members(leader, &all));
            }
            self.step();
        }
        for (id, member) in &self.cluster.members {
            println!("{id}: {:?}", member.core.as_ref().map(|core| core.status()));
        }
        panic!("not all become members again");
    }

    fn propose(&mut self, id: u64) {
        let number = self.statuses.len();
        let command = format!("{number}:").repeat(1 + number % 50);
        if let Some(answered) = self.cluster.propose(id, Bytes::from(command)) {
            self.statuses.push(CommandStatus::Waiting);
            self.proposals.push((number, answered));
        }
    }

    fn read(&mut self, id: u64) {
        if let Some(answered) = self.cluster.read(id) {
            self.reads.push((self.acknowledged, answered));
        }
    }

    fn step(&mut self) {
        self.cluster.step();
        for id in 1..=self.cluster.members.len() as u64 {
            let member = &self.cluster.members[&id];
            if member.disk.is_off() {
                self.cluster.power_cut(id);
            } else {
                assert!(member.fault.is_none(), "node {id}: {:?}", member.fault);
            }
        }
        let statuses = &mut self.statuses;
        let acknowledged = &mut self.acknowledged;
        self.proposals.retain_mut(|(number, answered)| {
            statuses[*number] = match answered.try_recv() {
                Ok(Ok(index)) => {
                    *acknowledged = (*acknowledged).max(index);
                    CommandStatus::Acknowledged(index)
                }
                Ok(Err(Unavailable::NoLeader)) => CommandStatus::Refused,
                Ok(Err(_)) | Err(TryRecvError::Closed) => CommandStatus::Unknown,
                Err(TryRecvError::Empty) => return true,
            };
            false
        });
        let answered_before = &mut self.reads_answered;
        self.reads
            .retain_mut(|(before, answered)| match answered.try_recv() {
                Ok(Ok(index)) => {
                    assert!(
                        index >= *before,
                        "read {index}, acknowledged before {before}"
                    );
                    *answered_before += 1;
                    false
                }
                Ok(Err(_)) | Err(TryRecvError::Closed) => false,
                Err(TryRecvError::Empty) => true,
            });
    }

    /// Injects or removes one random fault, or changes the membership.
    fn inject_random_fault(&mut self) {
        let size = self.cluster.members.len() as u64;
        let id = 1 + self.cluster.random.below(size);
        if self.moves && self.cluster.random.below(3) == 0 {
            return self.change_random_member();
        }
        match self.cluster.random.below(9) {
            0 => self.cluster.isolate(id),
            1 => {
                let other = 1 + self.cluster.random.below(size);
                self.cluster.blocked_links.insert((id, other));
            }
            2 => self.cluster.loss_percent = self.cluster.random.below(30),
            3 => self.cluster.max_delay = 1 + self.cluster.random.below(8),
            4 | 5 => self.cluster.heal(),
            6 => {
                // Cut the power during one of the disk's next operations.
                let soon = self.cluster.random.below(30);
                let disk = &self.cluster.members[&id].disk;
                disk.cut_at(disk.operations() + soon);
            }
            _ => self.restart_down_nodes(),
        }
    }

    fn restart_down_nodes(&mut self) {
        for id in 1..=self.cluster.members.len() as u64 {
            while self.cluster.core(id).is_none() {
                if let Err(error) = self.cluster.start(id) {
                    let off = self.cluster.members[&id].disk.is_off();
                    assert!(off, "node {id}: {error}");
                    self.cluster.power_cut(id);
                }
            }
        }
    }

    fn run(&mut self, steps: u64) {
        let size = self.cluster.members.len() as u64;
        for _ in 0..steps {
            for _ in 0..self.cluster.random.below(4) {
                let id = 1 + self.cluster.random.below(size);
                self.propose(id);
            }
            if self.cluster.random.below(3) == 0 {
                let id = 1 + self.cluster.random.below(size);
                self.read(id);
            }
            if self.cluster.random.below(12) == 0 {
                self.inject_random_fault();
            }
            self.step();
        }
    }

    /// Removes all faults, waits until the nodes agree, and checks the guarantees given to the client.
    fn heal_and_verify(&mut self) -> Vec<(LogIndex, Vec<u8>)> {
        self.cluster.heal();
        for member in self.cluster.members.values() {
            member.disk.cut_at(u64::MAX);
        }
        self.restart_down_nodes();
        if self.moves {
            self.promote_all();
        }
        let size = self.cluster.members.len() as u64;
        let mut steps_left = 3000;
        while !self.nodes_agree() || !self.proposals.is_empty() || !self.reads.is_empty() {
            self.step();
            steps_left -= 1;
            assert!(steps_left > 0, "the cluster does not heal");
        }
        let id = 1 + self.cluster.random.below(size);
        self.propose(id);
        let last = self.statuses.len() - 1;
        while !matches!(self.statuses[last], CommandStatus::Acknowledged(_)) || !self.nodes_agree()
        {
            self.step();
            steps_left -= 1;
            assert!(steps_left > 0, "the cluster takes no proposals");
        }
        let commands = self.cluster.core(1).unwrap().machine().commands().to_vec();
        for id in 1..=size {
            let theirs = self.cluster.core(id).unwrap().machine().commands();
            assert_eq!(commands, theirs, "node {id}");
        }
        self.check(&commands);
        commands
    }

    fn nodes_agree(&self) -> bool {
        let mut indexes = self.cluster.members.values().map(|member| {
            let status = member.core.as_ref().map(|core| core.status());
            status.map(|status| (status.applied, status.committed))
        });
        let first = indexes.next().flatten();
        self.cluster.leader().is_some()
            && first.is_some_and(|(applied, committed)| applied == committed)
            && indexes.all(|index| index == first)
    }

    fn check(&self, commands: &[(LogIndex, Vec<u8>)]) {
        let mut found = BTreeMap::new();
        for (index, command) in commands {
            let text = std::str::from_utf8(command).unwrap();
            let number: usize = text.split(':').next().unwrap().parse().unwrap();
            assert_eq!(
                text,
                format!("{number}:").repeat(1 + number % 50),
                "half a command"
            );
            assert_eq!(found.insert(number, *index), None, "command {number} twice");
        }
        for (number, status) in self.statuses.iter().enumerate() {
            match status {
                CommandStatus::Acknowledged(index) => {
                    assert_eq!(found.get(&number), Some(index), "command {number} was lost");
                }
                CommandStatus::Refused => {
                    assert_eq!(found.get(&number), None, "command {number} was refused");
                }
                CommandStatus::Waiting | CommandStatus::Unknown => {}
            }
        }
    }
}

fn run(seed: u64, size: u64, steps: u64) -> Client {
    println!("size {size}, GLIMPSE_SEED={seed}");
    let mut client = Client::new(seed, size);
    client.run(steps);
    client.heal_and_verify();
    client
}

fn assert_no_acknowledged_write_lost(size: u64) {
    let mut seeds = Random::new(seed());
    let mut acknowledged = 0;
    let mut reads = 0;
    for _ in 0..crash_points(300) / 30 {
        let client = run(seeds.next_u64() >> 16, size, 500);
        let statuses = client.statuses.iter();
        acknowledged += statuses
            .filter(|status| matches!(status, CommandStatus::Acknowledged(_)))
            .count();
        reads += client.reads_answered;
    }
    assert!(acknowledged > 500, "{acknowledged} commands");
    assert!(reads > 100, "{reads} reads");
}

#[test]
fn single_node_keeps_acknowledged_writes() {
    assert_no_acknowledged_write_lost(1);
}

#[test]
fn three_nodes_keep_acknowledged_writes() {
    assert_no_acknowledged_write_lost(3);
}

#[test]
fn membership_changes_keep_acknowledged_writes() {
    let mut seeds = Random::new(seed());
    let mut acknowledged = 0;
    for _ in 0..crash_points(300) / 30 {
        let seed = seeds.next_u64() >> 16;
        println!("GLIMPSE_SEED={seed}");
        let mut client = Client::new(seed, 3);
        client.moves = true;
        client.cluster.add(4).unwrap();
        client.cluster.add(5).unwrap();
        client.run(700);
        client.heal_and_verify();
        let statuses = client.statuses.iter();
        acknowledged += statuses
            .filter(|status| matches!(status, CommandStatus::Acknowledged(_)))
            .count();
    }
    assert!(acknowledged > 200, "{acknowledged} commands");
}

#[test]
fn leadership_transfers_to_up_to_date_follower() {
    let mut client = Client::new(seed(), 3);
    while client.cluster.leader().is_none() {
        client.step();
    }
    for _ in 0..30 {
        client.step();
    }
    let old = client.cluster.leader().unwrap();
    client.cluster.core(old).unwrap().hand_over(None);
    let mut steps = 0;
    while client.cluster.leader().is_none_or(|leader| leader == old) {
        client.step();
        steps += 1;
        // The transfer must not wait for an election timeout.
        assert!(steps < 8, "nobody takes over");
    }
    client.heal_and_verify();
}

#[test]
fn leader_exit_triggers_immediate_election() {
    let mut client = Client::new(seed(), 3);
    for _ in 0..200 {
        client.step();
    }
    let old = client.cluster.leader().unwrap();
    client.cluster.power_cut(old);
    for id in (1..=3).filter(|id| *id != old) {
        client.cluster.core(id).unwrap().report_peer_exit(old);
    }
    let mut steps = 0;
    while client.cluster.leader().is_none() {
        client.step();
        steps += 1;
        assert!(steps < 8, "nobody takes over");
    }
    client.heal_and_verify();
}

#[test]
fn same_seed_gives_same_run() {
    let seed = seed();
    let (first, second) = (run(seed, 3, 300), run(seed, 3, 300));
    assert_eq!(first.statuses, second.statuses);
}

#[test]
fn lagging_follower_receives_snapshot() {
    let mut client = Client::new(seed(), 3);
    while client.cluster.leader().is_none() {
        client.step();
    }
    let leader = client.cluster.leader().unwrap();
    let lagging = 1 + leader % 3;
    client.cluster.isolate(lagging);
    let first = client.cluster.core(leader).unwrap().status().first;
    let held = client.cluster.core(lagging).unwrap().status().committed;
    for _ in 0..300 {
        client.propose(leader);
        client.step();
    }
    let now = client.cluster.core(leader).unwrap().status().first;
    assert!(now > first && now > held + 1, "the log was not cut");
    client.heal_and_verify();
    assert!(
        client
            .statuses
            .iter()
            .all(|fate| matches!(fate, CommandStatus::Acknowledged(_)))
    );
}

#[test]
fn isolated_leader_acknowledges_nothing() {
    let mut client = Client::new(seed(), 3);
    while client.cluster.leader().is_none() {
        client.step();
    }
    let old = client.cluster.leader().unwrap();
    client.cluster.isolate(old);
    client.propose(old);
    client.read(old);
    let other = 1 + old % 3;
    for _ in 0..200 {
        client.step();
    }
    client.propose(other);
    for _ in 0..50 {
        client.step();
    }
    assert!(!matches!(
        client.statuses[0],
        CommandStatus::Acknowledged(_)
    ));
    assert_eq!(client.reads_answered, 0);
    assert!(matches!(client.statuses[1], CommandStatus::Acknowledged(_)));
    client.heal_and_verify();
}

/// A follower's read takes four messages. Here they take longer than the node waits before it asks again.
#[test]
fn reads_succeed_on_slow_links() {
    let mut client = Client::new(seed(), 3);
    while client.cluster.leader().is_none() {
        client.step();
    }
    client.cluster.max_delay = 2;
    for step in 0..90 {
        client.propose(1);
        client.read(1 + step % 3);
        client.step();
    }
    for _ in 0..100 {
        client.step();
    }
    assert_eq!(client.reads_answered, 90);
    client.heal_and_verify();
}
