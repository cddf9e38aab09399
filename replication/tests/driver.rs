//! Tests of the group running on its own thread with a real disk.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_replication::{
    Committed, Config, Fault, Handle, Impairment, LogIndex, Seams, StartError, StateMachine,
    Unavailable,
    disk::RealDisk,
    start,
    testing::{Durable, HostClock, ListMachine, ManualClock, config},
    transport::{NoPeers, Snapshot},
};

use tokio::{sync::Mutex, task::JoinHandle};

fn test_dependencies(directory: &tempfile::TempDir) -> Seams {
    Seams {
        clock: Arc::new(HostClock::default()),
        seed: 1,
        disk: Arc::new(RealDisk::new(directory.path().join("log")).unwrap()),
        transport: Box::new(NoPeers),
    }
}

fn start_group(
    config: Config,
    directory: &tempfile::TempDir,
    durable: &Durable,
) -> Result<Handle<LogIndex>, StartError> {
    start(
        config,
        test_dependencies(directory),
        ListMachine::open(durable),
    )
}

#[tokio::test]
async fn applied_proposal_survives_restart() {
    let directory = tempfile::tempdir().unwrap();
    let durable = Durable::default();
    let group = start_group(config(7), &directory, &durable).unwrap();
    assert!(group.status().leads);
    let mut last = 0;
    for number in 0..10 {
        let command = Bytes::from(format!("command {number}"));
        let index = group.propose(command).await.unwrap();
        assert!(index > last);
        last = index;
    }
    assert_eq!(group.read_index().await.unwrap(), last);
    group.stop().await.unwrap();

    let group = start_group(config(7), &directory, &durable).unwrap();
    assert!(group.propose(Bytes::from_static(b"x")).await.unwrap() > last);
    group.stop().await.unwrap();
    let machine = ListMachine::open(&durable);
    assert_eq!(machine.commands().len(), 11);
    assert_eq!(machine.applied_index(), machine.durable_index());
}

/// A list state machine that blocks in `apply` while the gate is locked, and can then fail.
struct GatedMachine {
    list: ListMachine,
    gate: Arc<Mutex<()>>,
    make_fault: Option<fn() -> Fault>,
}

impl StateMachine for GatedMachine {
    type Outcome = LogIndex;

    fn apply(&mut self, entries: &[Committed]) -> Result<Vec<LogIndex>, Fault> {
        if entries.iter().any(|entry| !entry.command.is_empty()) {
            let _open = self.gate.blocking_lock();
            if let Some(fault) = self.make_fault {
                return Err(fault());
            }
        }
        self.list.apply(entries)
    }

    fn applied_index(&self) -> LogIndex {
        self.list.applied_index()
    }

    fn durable_index(&self) -> LogIndex {
        self.list.durable_index()
    }

    fn checkpoint(&mut self) -> Result<LogIndex, Fault> {
        self.list.checkpoint()
    }

    fn snapshot(&mut self) -> Result<Arc<dyn Snapshot>, Fault> {
        self.list.snapshot()
    }

    fn restore(&mut self, index: LogIndex, snapshot: &dyn Snapshot) -> Result<(), Fault> {
        self.list.restore(index, snapshot)
    }
}

struct Gate {
    group: Handle<LogIndex>,
    gate: Arc<Mutex<()>>,
    durable: Durable,
    _directory: tempfile::TempDir,
}

fn start_gated_group(config: Config, make_fault: Option<fn() -> Fault>) -> Gate {
    let directory = tempfile::tempdir().unwrap();
    let durable = Durable::default();
    let gate = Arc::new(Mutex::new(()));
    let machine = GatedMachine {
        list: ListMachine::open(&durable),
        gate: gate.clone(),
        make_fault,
    };
    Gate {
        group: start(config, test_dependencies(&directory), machine).unwrap(),
        gate,
        durable,
        _directory: directory,
    }
}

fn propose(group: &Handle<LogIndex>, number: usize) -> JoinHandle<Result<LogIndex, Unavailable>> {
    let group = group.clone();
    tokio::spawn(async move { group.propose(Bytes::from(format!("{number}"))).await })
}

#[tokio::test]
async fn blocked_thread_is_reported_until_it_continues() {
    let directory = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock::default());
    let gate = Arc::new(Mutex::new(()));
    let machine = GatedMachine {
        list: ListMachine::open(&Durable::default()),
        gate: gate.clone(),
        make_fault: None,
    };
    let seams = Seams {
        clock: clock.clone(),
        ..test_dependencies(&directory)
    };
    let group = start(config(1), seams, machine).unwrap();
    let closed = gate.try_lock_owned().unwrap();
    let _write = propose(&group, 0);

    let deadline = Instant::now() + Duration::from_secs(60);
    while group.impairment() != Some(Impairment::Stalled) {
        assert!(Instant::now() < deadline, "the stall is not reported");
        clock.advance(Duration::from_millis(200));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    drop(closed);
    while group.impairment().is_some() {
        assert!(Instant::now() < deadline, "the stall is still reported");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn full_queue_rejects_further_requests() {
    let bound = Config {
        queue: 8,
        ..config(1)
    };
    let Gate {
        group,
        gate,
        _directory,
        ..
    } = start_gated_group(bound, None);
    let closed = gate.try_lock_owned().unwrap();
    let tasks: Vec<_> = (0..40).map(|number| propose(&group, number)).collect();
    // Rejected proposals complete at once. The others cannot complete while the gate is locked.
    let mut refused = 0;
    let mut waiting = Vec::new();
    while refused < 20 {
        tokio::task::yield_now().await;
        refused = tasks.iter().filter(|task| task.is_finished()).count();
    }
    drop(closed);
    let mut answered = 0;
    let mut overloaded = 0;
    for task in tasks {
        match task.await.unwrap() {
            Ok(_) => answered += 1,
            Err(Unavailable::Overloaded) => overloaded += 1,
            Err(other) => waiting.push(other),
        }
    }
    assert!(waiting.is_empty(), "{waiting:?}");
    // The queue holds eight, plus those that the thread had already taken.
    assert!(answered >= 8 && overloaded >= 20, "{answered} {overloaded}");
    // Completed proposals count against the limit until the thread's next turn, so retry.
    let later = async {
        while group.propose(Bytes::from_static(b"later")).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    let later = tokio::time::timeout(Duration::from_secs(5), later);
    later.await.expect("room again");
}

#[tokio::test]
async fn timed_out_command_is_still_applied() {
    let short = Config {
        timeout: Duration::from_millis(50),
        ..config(1)
    };
    let Gate {
        group,
        gate,
        durable,
        _directory,
    } = start_gated_group(short, None);
    let closed = gate.try_lock_owned().unwrap();
    let timed_out = group.propose(Bytes::from_static(b"slow")).await;
    assert!(matches!(timed_out, Err(Unavailable::Timeout)));
    // The read does not wait for the stalled command, because that was never acknowledged.
    group.read_index().await.unwrap();
    drop(closed);
    group.stop().await.unwrap();
    let machine = ListMachine::open(&durable);
    assert_eq!(machine.commands().len(), 1);
}

#[tokio::test]
async fn oversized_command_is_rejected() {
    let Gate {
        group, _directory, ..
    } = start_gated_group(config(1), None);
    let limit = config(1).max_command_bytes;
    let fits = group.propose(Bytes::from(vec![1; limit])).await;
    assert!(fits.is_ok());
    let refused = group.propose(Bytes::from(vec![1; limit + 1])).await;
    assert!(matches!(
        refused,
        Err(Unavailable::TooLarge { size, limit: l }) if size == limit + 1 && l == limit
    ));
}

#[test]
fn invalid_raft_settings_are_rejected() {
    let refused = |config| {
        let directory = tempfile::tempdir().unwrap();
        let refused = start_group(config, &directory, &Durable::default());
        assert!(matches!(refused, Err(StartError::Config(_))));
        assert!(
            std::fs::read_dir(directory.path().join("log"))
                .unwrap()
                .next()
                .is_none()
        );
    };
    refused(Config {
        raft_id: 0,
        ..config(1)
    });
    refused(Config {
        max_batch: 0,
        ..config(1)
    });
    refused(Config {
        heartbeat_ticks: 10,
        ..config(1)
    });
}

#[tokio::test]
async fn clean_stop_writes_checkpoint() {
    let Gate {
        group,
        durable,
        _directory,
        ..
    } = start_gated_group(config(1), None);
    for number in 0..5 {
        propose(&group, number).await.unwrap().unwrap();
    }
    assert!(ListMachine::open(&durable).commands().is_empty());
    group.stop().await.unwrap();
    assert_eq!(ListMachine::open(&durable).commands().len(), 5);
    group.stop().await.unwrap();
    let refused = group.propose(Bytes::from_static(b"late")).await;
    assert!(matches!(refused, Err(Unavailable::Stopped(_))));
    let refused = group.read_index().await;
    assert!(matches!(refused, Err(Unavailable::Stopped(_))));
    assert!(group.status().stopped.is_some());
}

async fn assert_fault_stops_group(fault: fn() -> Fault, why: &str) {
    let Gate {
        group,
        durable,
        _directory,
        ..
    } = start_gated_group(config(1), Some(fault));
    let before = group.status();
    let failed = group.propose(Bytes::from_static(b"fatal")).await;
    assert!(matches!(failed, Err(Unavailable::Stopped(_))), "{failed:?}");
    assert!(group.faulted().await.contains(why));
    assert!(group.status().stopped.unwrap().contains(why));
    assert!(group.stop().await.is_err());
    // The entry did not count as applied, and nothing was made durable.
    assert_eq!(ListMachine::open(&durable).durable_index(), 0);
    assert_eq!(group.status().applied, before.applied);
}

#[tokio::test]
async fn state_machine_fault_stops_group() {
    let fault = || Fault {
        what: "writing the tables",
        cause: "input/output error".to_owned(),
    };
    assert_fault_stops_group(fault, "writing the tables: input/output error").await;
}

#[tokio::test]
async fn raft_thread_panic_stops_group() {
    assert_fault_stops_group(|| panic!("a broken invariant"), "a broken invariant").await;
}

#[tokio::test]
async fn dropping_last_handle_stops_group() {
    let Gate {
        group,
        durable,
        _directory,
        ..
    } = start_gated_group(config(1), None);
    propose(&group, 1).await.unwrap().unwrap();
    drop(group);
    let deadline = Instant::now() + Duration::from_secs(20);
    while ListMachine::open(&durable).commands().is_empty() {
        assert!(Instant::now() < deadline, "the thread goes on");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_see_earlier_acknowledged_writes() {
    let Gate {
        group, _directory, ..
    } = start_gated_group(config(1), None);
    let tasks: Vec<_> = (0..16)
        .map(|_| {
            let group = group.clone();
            tokio::spawn(async move {
                for number in 0..50 {
                    let command = Bytes::from(format!("{number}"));
                    let written = group.propose(command).await.unwrap();
                    assert!(group.read_index().await.unwrap() >= written);
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
}
