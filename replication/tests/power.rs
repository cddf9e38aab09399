//! Tests the log of a single-member group under power failures.
//!
//! Power is cut at every operation of a scripted run, and repeatedly at random operations of other runs, including
//! during recovery. `GLIMPSE_CRASH_POINTS` sets the number of random points.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_replication::{
    Committed, Config, Fault, LogIndex, StartError, StateMachine, Unavailable,
    core::{Core, Parts},
    testing::{Durable, ListMachine, Random, SimDisk, config, crash_points, seed},
    transport::{NoPeers, Snapshot},
};
use tokio::sync::oneshot;

/// The storage of a single-member group, and every command ever proposed to it.
struct Fixture {
    disk: SimDisk,
    durable: Durable,
    /// All commands in the order in which they were proposed.
    proposed: Vec<Vec<u8>>,
    /// Indexes into the proposed commands of those that were acknowledged.
    acknowledged: Vec<usize>,
    random: Random,
}

fn small_config() -> Config {
    Config {
        checkpoint_bytes: 6000,
        keep_entries: 2,
        segment_bytes: 4096,
        max_batch: 4,
        ..config(1)
    }
}

impl Fixture {
    fn new(seed: u64) -> Self {
        Self {
            disk: SimDisk::default(),
            durable: Durable::default(),
            proposed: Vec::new(),
            acknowledged: Vec::new(),
            random: Random::new(seed),
        }
    }

    fn open(&mut self) -> Result<Core<ListMachine>, StartError> {
        Core::new(Parts {
            config: small_config(),
            disk: Arc::new(self.disk.clone()),
            transport: Box::new(NoPeers),
            machine: ListMachine::open(&self.durable),
            seed: self.random.next_u64(),
        })
    }

    /// Proposes a few commands, some of them large, and steps the core.
    fn propose_batch(&mut self, core: &mut Core<ListMachine>) -> Result<(), Fault> {
        let mut answers = Vec::new();
        for _ in 0..=self.random.below(6) {
            let number = self.proposed.len();
            let size = match self.random.below(20) {
                0 => self.random.below(9000),
                _ => self.random.below(600),
            };
            let mut command = format!("{number}:").into_bytes();
            command.extend((0..size).map(|at| (number as u64 + at) as u8));
            let (answer, answered) = oneshot::channel();
            core.propose(Bytes::from(command.clone()), answer);
            self.proposed.push(command);
            answers.push((number, answered));
        }
        core.tick();
        let result = core.step();
        for (number, mut answered) in answers {
            if let Ok(answer) = answered.try_recv() {
                answer.unwrap();
                self.acknowledged.push(number);
            }
        }
        if result.is_err() {
            core.fail(&Unavailable::NoLeader);
        }
        result
    }

    /// Asserts that every applied command was proposed and appears intact, once and in order, and that every
    /// acknowledged command was applied.
    fn check_applied_commands(&self, commands: &[(LogIndex, Vec<u8>)]) {
        let mut proposed = self.proposed.iter().enumerate();
        let mut held = std::collections::BTreeSet::new();
        for (index, command) in commands {
            let found = proposed.find(|(_, proposed)| *proposed == command);
            let (number, _) = found.unwrap_or_else(|| {
                let head = String::from_utf8_lossy(&command[..command.len().min(12)]);
                panic!("entry {index} is no command, or out of order: {head}")
            });
            held.insert(number);
        }
        for number in &self.acknowledged {
            assert!(
                held.contains(number),
                "command {number} was acknowledged, and lost"
            );
        }
    }

    /// Reopens the group until a startup completes without another power failure, and then checks its commands.
    fn recover(&mut self) -> Core<ListMachine> {
        loop {
            assert!(self.disk.is_off());
            self.disk.power_cut(&mut self.random);
            if self.random.below(4) == 0 {
                let soon = self.disk.operations() + self.random.below(8);
                self.disk.cut_at(soon);
            }
            match self.open() {
                Ok(core) => {
                    self.check_applied_commands(core.machine().commands());
                    return core;
                }
                Err(error) => assert!(self.disk.is_off(), "does not start: {error}"),
            }
        }
    }

    fn propose_batches(&mut self, core: &mut Core<ListMachine>, rounds: u64) -> bool {
        for _ in 0..rounds {
            if let Err(fault) = self.propose_batch(core) {
                assert!(self.disk.is_off(), "{fault}");
                return false;
            }
        }
        true
    }
}

const ROUNDS: u64 = 30;

/// Runs the script with a power failure at operation `cut`. Returns false if the script ends before that operation.
fn run_with_power_cut(seed: u64, cut: u64) -> bool {
    let mut fixture = Fixture::new(seed);
    fixture.disk.cut_at(cut);
    let survived = match fixture.open() {
        Ok(mut core) => fixture.propose_batches(&mut core, ROUNDS),
        Err(error) => {
            assert!(fixture.disk.is_off(), "{error}");
            false
        }
    };
    if survived {
        return false;
    }
    let mut core = fixture.recover();
    while !fixture.propose_batches(&mut core, 3) {
        core = fixture.recover();
    }
    fixture.check_applied_commands(core.machine().commands());
    true
}

#[test]
fn any_power_cut_keeps_acknowledged_writes() {
    let mut seeds = Random::new(seed());
    for _ in 0..=crash_points(300) / 3000 {
        let seed = seeds.next_u64() >> 16;
        println!("GLIMPSE_SEED={seed}");
        let mut cut = 0;
        while run_with_power_cut(seed, cut) {
            cut += 1;
        }
        assert!(cut > 100, "the script is too short: {cut}");
    }
}

#[test]
fn repeated_power_cuts_keep_acknowledged_writes() {
    let mut seeds = Random::new(seed());
    for _ in 0..crash_points(300) / 10 {
        let seed = seeds.next_u64() >> 16;
        println!("GLIMPSE_SEED={seed}");
        let mut fixture = Fixture::new(seed);
        let mut core = fixture.open().unwrap();
        for _ in 0..10 {
            let soon = fixture.disk.operations() + fixture.random.below(60);
            fixture.disk.cut_at(soon);
            while fixture.propose_batches(&mut core, 1) {}
            core = fixture.recover();
        }
        assert!(fixture.acknowledged.len() > 10);
        // The log stays short, because checkpointed entries are removed.
        while !fixture.propose_batches(&mut core, 60) {
            core = fixture.recover();
        }
        let left: usize = fixture.disk.image().values().map(Vec::len).sum();
        assert!(left < 60_000, "{left} bytes of log are left");
    }
}

#[test]
fn disk_error_stops_acknowledgements() {
    let mut failed = 0;
    for at in 0..150 {
        let mut fixture = Fixture::new(5);
        fixture.disk.fail_at(at);
        let Ok(mut core) = fixture.open() else {
            continue;
        };
        for _ in 0..ROUNDS {
            if fixture.propose_batch(&mut core).is_ok() {
                continue;
            }
            failed += 1;
            let acknowledged = fixture.acknowledged.len();
            // Later proposals are rejected too, although the disk works again.
            assert!(fixture.propose_batch(&mut core).is_err());
            assert_eq!(fixture.acknowledged.len(), acknowledged);
            break;
        }
        drop(core);
        fixture.disk.power_cut(&mut fixture.random);
        let core = fixture.open().unwrap();
        fixture.check_applied_commands(core.machine().commands());
    }
    assert!(failed > 50);
}

#[test]
fn full_disk_refuses_only_writes() {
    let disk = SimDisk::default();
    let durable = Durable::default();
    let open = || {
        Core::new(Parts {
            config: Config {
                max_command_bytes: 500,
                max_batch_bytes: 500,
                segment_bytes: 64 << 10,
                checkpoint_bytes: 1 << 20,
                ..small_config()
            },
            disk: Arc::new(disk.clone()),
            transport: Box::new(NoPeers),
            machine: ListMachine::open(&durable),
            seed: 1,
        })
        .unwrap()
    };
    // Simulates another program that takes all space that becomes free.
    let fill = || {
        let used: usize = disk.image().values().map(Vec::len).sum();
        disk.set_capacity(Some(used));
    };
    let propose = |core: &mut Core<ListMachine>| {
        let (answer, mut answered) = oneshot::channel();
        core.propose(Bytes::from_static(&[7; 400]), answer);
        core.tick();
        core.step().unwrap();
        answered.try_recv().unwrap()
    };
    let mut core = open();
    let mut acknowledged = 0;
    let refused = loop {
        fill();
        let tight = core.status().tight;
        match propose(&mut core) {
            Ok(_) => acknowledged += 1,
            Err(why) => break (why, tight),
        }
        assert!(acknowledged < 1000, "the disk is never full");
    };
    assert!(matches!(refused, (Unavailable::Full, true)));
    assert!(acknowledged > 5);
    for _ in 0..3 {
        core = open();
        fill();
        assert!(core.status().tight);
        assert!(matches!(propose(&mut core), Err(Unavailable::Full)));
        let (answer, mut answered) = oneshot::channel();
        core.read(answer);
        core.step().unwrap();
        answered.try_recv().unwrap().unwrap();
        assert_eq!(core.machine().commands().len(), acknowledged);
    }
    disk.set_capacity(None);
    core.tick();
    core.step().unwrap();
    assert!(!core.status().tight);
    propose(&mut core).unwrap();
}

/// A state machine whose checkpoints fit on no disk.
struct OversizedMachine {
    inner: ListMachine,
    attempts: usize,
}

impl StateMachine for OversizedMachine {
    type Outcome = LogIndex;

    fn apply(&mut self, entries: &[Committed]) -> Result<Vec<LogIndex>, Fault> {
        self.inner.apply(entries)
    }

    fn room(&self) -> u64 {
        u64::MAX
    }

    fn applied_index(&self) -> LogIndex {
        self.inner.applied_index()
    }

    fn durable_index(&self) -> LogIndex {
        self.inner.durable_index()
    }

    fn checkpoint(&mut self) -> Result<LogIndex, Fault> {
        self.attempts += 1;
        Ok(self.durable_index())
    }

    fn snapshot(&mut self) -> Result<Arc<dyn Snapshot>, Fault> {
        self.inner.snapshot()
    }

    fn restore(&mut self, index: LogIndex, snapshot: &dyn Snapshot) -> Result<(), Fault> {
        self.inner.restore(index, snapshot)
    }
}

#[test]
fn checkpoint_without_space_is_retried_later() {
    let mut core = Core::new(Parts {
        config: Config {
            checkpoint_interval: Duration::from_secs(3600),
            ..small_config()
        },
        disk: Arc::new(SimDisk::default()),
        transport: Box::new(NoPeers),
        machine: OversizedMachine {
            inner: ListMachine::open(&Durable::default()),
            attempts: 0,
        },
        seed: 1,
    })
    .unwrap();
    for _ in 0..200 {
        core.tick();
        core.step().unwrap();
    }
    let attempts = core.machine().attempts;
    assert!((3..=6).contains(&attempts), "{attempts}");
}
