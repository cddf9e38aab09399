//! Simulates whole nodes with their logs and tables on simulated disks, in one thread and from one seed, with power
//! cuts at any point. Repeating an acknowledged command must give a result consistent with the first.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_model::events::IMAGE_SEND;
use glimpse_replication::{
    Config,
    testing::{Cluster, Random, ResponseReceiver, SimDisk, config},
};
use rand::{Rng as _, RngExt as _, rngs::StdRng};

use super::fixture::{
    CACHE, DEDUP_LIMITS, SECOND, assert_same_state, bytes, encode_test_command, image_id,
    random_command, seeded_rng,
};
use crate::{
    command::Command,
    events::{EventCommand, EventSettings, Report},
    outcome::Outcome,
    store::Store,
};

fn small_config(id: u64) -> Config {
    Config {
        checkpoint_bytes: 16 << 10,
        segment_bytes: 64 << 10,
        keep_entries: 8,
        ..config(id)
    }
}

/// Returns a command on an event queue whose newest event is `last`. The bounds are small, so events get dropped.
fn random_event_command(rng: &mut StdRng, last: u64) -> EventCommand {
    let mut destinations = ["a", "b"].map(str::to_owned).to_vec();
    destinations.retain(|_| rng.random_bool(0.8));
    match rng.random_range(0..3) {
        0 => EventCommand::Configure(EventSettings {
            destinations: destinations.into_iter().collect(),
            max_events: rng.random_range(1..20),
            max_bytes: rng.random_range(1000..10_000),
            ..EventSettings::default()
        }),
        1 => {
            let position = |name| (name, last.saturating_sub(rng.random_range(0..10)));
            EventCommand::Acknowledge(destinations.into_iter().map(position).collect())
        }
        _ => {
            let download = Report {
                event_type: IMAGE_SEND.to_owned(),
                ..Report::failed_upload(image_id(1), "why")
            };
            EventCommand::Record {
                reports: std::iter::repeat_n(Arc::new(download), rng.random_range(0..20)).collect(),
                lost: rng.random_range(0..2),
            }
        }
    }
}

struct Run {
    cluster: Cluster<Store>,
    /// The disk that holds each node's tables.
    disks: BTreeMap<u64, SimDisk>,
    rng: StdRng,
    clock: u64,
    sequence: u64,
    waiting: Vec<(Bytes, ResponseReceiver<Outcome>)>,
    acknowledged: Vec<(Bytes, Outcome)>,
}

impl Run {
    fn new(mut rng: StdRng, size: u64) -> Self {
        let disks: BTreeMap<_, _> = (1..=size).map(|id| (id, SimDisk::default())).collect();
        let node_disks = disks.clone();
        let open =
            move |id| Store::open_on(&node_disks[&id], "tables.redb", CACHE, DEDUP_LIMITS).unwrap();
        let cluster = Cluster::new(rng.next_u64(), size, small_config, open).unwrap();
        Self {
            cluster,
            disks,
            rng,
            clock: 1_000 * SECOND,
            sequence: 0,
            waiting: Vec::new(),
            acknowledged: Vec::new(),
        }
    }

    /// Proposes a random command on a random node.
    fn propose(&mut self) {
        let id = self.rng.random_range(1..=self.disks.len() as u64);
        let Some(core) = self.cluster.core(id) else {
            return;
        };
        let view = core.machine().reader().view();
        let known = |id: ImageId| {
            let image = view.image(id).unwrap()?;
            Some((image.version, image.upload.as_ref().map(|upload| upload.id)))
        };
        let pending = view.pending_deletes(0, 9).unwrap();
        let pending: Vec<_> = pending.iter().map(|pending| pending.sequence).collect();
        self.clock += self.rng.random_range(0..SECOND);
        self.sequence += 1;
        let command = if self.rng.random_bool(0.1) {
            Command::Events(random_event_command(
                &mut self.rng,
                view.event_queue().unwrap().last,
            ))
        } else {
            random_command(&mut self.rng, 60, self.clock, known, &pending)
        };
        let bytes = encode_test_command(self.sequence, self.clock, command);
        self.propose_bytes(id, bytes);
    }

    fn propose_bytes(&mut self, id: u64, bytes: Bytes) {
        if let Some(answered) = self.cluster.propose(id, bytes.clone()) {
            self.waiting.push((bytes, answered));
        }
    }

    fn step(&mut self) {
        self.cluster.step();
        for (id, member) in &self.cluster.members {
            assert!(member.fault.is_none(), "node {id}: {:?}", member.fault);
        }
        for (bytes, mut answered) in std::mem::take(&mut self.waiting) {
            match answered.try_recv() {
                Ok(Ok(outcome)) => self.acknowledged.push((bytes, outcome)),
                Ok(Err(_)) => {}
                Err(tokio::sync::oneshot::error::TryRecvError::Empty) => {
                    self.waiting.push((bytes, answered));
                }
                Err(tokio::sync::oneshot::error::TryRecvError::Closed) => {}
            }
        }
    }

    /// Cuts a node's power and restarts it. Nothing that the old instance does after the cut reaches a disk, not even a
    /// clean close of its database.
    fn power_cut(&mut self, id: u64) {
        let tables = &self.disks[&id];
        tables.cut_at(tables.operations());
        self.cluster.power_cut(id);
        let mut random = Random::new(self.rng.next_u64());
        tables.power_cut(&mut random);
        self.cluster.start(id).unwrap();
    }

    /// Advances the simulation until the condition holds.
    fn run_until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        for _ in 0..5_000 {
            if holds(self) {
                return;
            }
            self.step();
        }
        panic!("never: {what}");
    }

    /// Proposes every acknowledged command again and checks its outcome.
    fn repeat_acknowledged(&mut self) {
        let expected = std::mem::take(&mut self.acknowledged);
        self.waiting.clear();
        for (bytes, outcome) in expected {
            self.run_until("an answer", |run| {
                if run.waiting.is_empty()
                    && run.acknowledged.is_empty()
                    && let Some(leader) = run.cluster.leader()
                {
                    run.propose_bytes(leader, bytes.clone());
                }
                !run.acknowledged.is_empty()
            });
            let (_, again) = self.acknowledged.remove(0);
            assert!(
                is_same_or_newer_outcome(&outcome, &again),
                "{outcome:?}, then {again:?}"
            );
        }
    }
}

/// Returns true if the outcome `again` shows the same item as `first`, in the same or a later state.
fn is_same_or_newer_outcome(first: &Outcome, again: &Outcome) -> bool {
    match (first, again) {
        (Outcome::Image(first), Outcome::Image(again)) => {
            first.id == again.id && first.version <= again.version
        }
        (Outcome::Member(first), Outcome::Member(again)) => {
            first.member_id == again.member_id && first.updated_at <= again.updated_at
        }
        (Outcome::Namespace(first), Outcome::Namespace(again)) => {
            first.id == again.id && first.version <= again.version
        }
        (Outcome::Definition(id, kind, first), Outcome::Definition(node_disks, of_kind, again)) => {
            (id, kind, &first.name) == (node_disks, of_kind, &again.name)
                && first.version <= again.version
        }
        (
            Outcome::Image(_)
            | Outcome::Member(_)
            | Outcome::Namespace(_)
            | Outcome::Definition(..),
            Outcome::Done,
        ) => true,
        (first, again) => first == again,
    }
}

fn simulate(size: u64, steps: usize) {
    let mut run = Run::new(seeded_rng(), size);
    run.cluster.max_delay = if size > 1 { 3 } else { 1 };
    for _ in 0..steps {
        for _ in 0..run.rng.random_range(0..8) {
            run.propose();
        }
        run.step();
        if run.rng.random_bool(0.02) {
            let id = run.rng.random_range(1..=size);
            run.power_cut(id);
        }
    }
    assert!(run.acknowledged.len() > steps / 4, "too little happened");
    run.cluster.heal();
    run.repeat_acknowledged();
    for id in 1..=size {
        run.power_cut(id);
    }
    run.run_until("the same state everywhere", |run| {
        let applied: Vec<_> = (1..=size)
            .map(|id| run.cluster.core(id).unwrap().status().applied)
            .collect();
        run.cluster.leader().is_some() && applied.windows(2).all(|pair| pair[0] == pair[1])
    });
    let states: Vec<_> = (1..=size)
        .map(|id| {
            let view = run.cluster.core(id).unwrap().machine().reader().view();
            assert!(
                view.event_queue().unwrap().last > 0,
                "no event was recorded"
            );
            bytes(&view)
        })
        .collect();
    for state in &states {
        assert_same_state(state, &states[0]);
    }
}

#[test]
fn single_node_keeps_writes_through_power_cuts() {
    simulate(1, 400);
}

#[test]
fn three_nodes_agree_on_acknowledged_writes() {
    simulate(3, 400);
}
