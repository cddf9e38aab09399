//! Compares the log with raft-rs's in-memory storage. The same operations must give the same results, also after a
//! restart.

use raft::{
    GetEntriesContext, Storage,
    eraftpb::{ConfState, Snapshot},
    storage::MemStorage,
};

use super::{append, entry, hard_state, open_at};
use crate::{
    log::{Log, record::Record},
    testing::{Random, SimDisk, seed},
};

/// Returns the results of all queries on a storage, as text.
fn query_results(storage: &impl Storage, before: u64, after: u64) -> Vec<String> {
    let context = || GetEntriesContext::empty(false);
    let first = storage.first_index().unwrap();
    let last = storage.last_index().unwrap();
    let state = storage.initial_state().unwrap();
    let mut results = vec![format!("{first} {last} {:?}", state.hard_state)];
    // Querying beyond the end is a caller error, on which raft-rs's storage panics.
    for index in first.saturating_sub(before)..=last + after.min(1) {
        results.push(format!("term {index}: {:?}", storage.term(index)));
    }
    for low in first.saturating_sub(before).max(1)..=last {
        let high = last + 1;
        results.push(format!("{:?}", storage.entries(low, high, None, context())));
        let limited = storage.entries(low, high, 0, context());
        results.push(format!("{limited:?}"));
    }
    results
}

fn snapshot(index: u64, term: u64) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.mut_metadata().index = index;
    snapshot.mut_metadata().term = term;
    let members = ConfState::from((vec![1, 2], vec![3]));
    snapshot.mut_metadata().set_conf_state(members);
    snapshot
}

struct Pair {
    disk: SimDisk,
    log: Log,
    reference: MemStorage,
    term: u64,
    commit: u64,
}

impl Pair {
    fn new() -> Self {
        let disk = SimDisk::default();
        let log = open_at(&disk, 1).unwrap();
        let reference = MemStorage::new();
        let first: Vec<_> = log.state().entries.iter().cloned().collect();
        reference.wl().append(&first).unwrap();
        reference.wl().set_hardstate(hard_state(1, 0, 1));
        Self {
            disk,
            log,
            reference,
            term: 1,
            commit: 1,
        }
    }

    fn sync_hard_state(&mut self) {
        self.log
            .set_hard_state(hard_state(self.term, 1, self.commit));
        self.reference
            .wl()
            .set_hardstate(hard_state(self.term, 1, self.commit));
    }

    fn append(&mut self, random: &mut Random) {
        let last = self.log.last_index().unwrap();
        // Sometimes a new leader replaces uncommitted entries.
        let from = if random.below(4) == 0 {
            self.term += 1;
            self.commit + 1 + random.below(last - self.commit + 1)
        } else {
            last + 1
        };
        let entries: Vec<_> = (from..=from + random.below(6))
            .map(|index| entry(index, self.term, random.below(900) as usize))
            .collect();
        self.reference.wl().append(&entries).unwrap();
        self.sync_hard_state();
        append(&mut self.log, entries);
    }

    fn commit(&mut self, random: &mut Random) {
        let last = self.log.last_index().unwrap();
        self.commit += random.below(last - self.commit + 1);
        self.sync_hard_state();
        append(&mut self.log, []);
    }

    fn compact(&mut self, random: &mut Random) {
        let base = self.log.state().base.index;
        let index = base + random.below(self.commit - base + 1);
        if index == base {
            return;
        }
        self.sync_hard_state();
        self.log.compact(index).unwrap();
        self.log.prepare_next_segment().unwrap();
        // raft-rs's storage forgets the term before its first entry, and its `compact` takes the first index to keep.
        // It cannot be emptied this way.
        if index < self.log.last_index().unwrap() {
            self.reference.wl().compact(index + 1).unwrap();
        } else {
            let term = self.log.term(index).unwrap();
            self.reference
                .wl()
                .apply_snapshot(snapshot(index, term))
                .unwrap();
            let hard = hard_state(self.term, 1, self.commit);
            self.reference.wl().set_hardstate(hard);
        }
    }

    fn install(&mut self, random: &mut Random) {
        let index = self.commit + 1 + random.below(20);
        let snapshot = snapshot(index, self.term);
        self.log.record_snapshot_install_start(&snapshot).unwrap();
        self.reference
            .wl()
            .apply_snapshot(snapshot.clone())
            .unwrap();
        self.commit = index;
        self.sync_hard_state();
        self.log
            .append(vec![Log::snapshot_installed_record(&snapshot)])
            .unwrap();
    }

    fn reopen(&mut self) {
        self.log = open_at(&self.disk, self.commit).unwrap();
    }

    fn assert_matches_reference(&self) {
        // raft-rs's storage does not know the term of the last compacted entry, so do not query it.
        let ours = query_results(&self.log, 0, 0);
        let theirs = query_results(&self.reference, 0, 0);
        assert_eq!(ours, theirs);
    }
}

#[test]
fn log_matches_reference_storage() {
    let seed = seed();
    let mut random = Random::new(seed);
    for _ in 0..40 {
        let mut pair = Pair::new();
        for _ in 0..60 {
            match random.below(12) {
                0..=5 => pair.append(&mut random),
                6 | 7 => pair.commit(&mut random),
                8 | 9 => pair.compact(&mut random),
                10 => pair.reopen(),
                _ if random.below(4) == 0 => pair.install(&mut random),
                _ => {}
            }
            pair.assert_matches_reference();
        }
        let before = (pair.log.state().clone(), query_results(&pair.log, 3, 1));
        pair.reopen();
        assert_eq!(before.1, query_results(&pair.log, 3, 1));
        assert_eq!(before.0.base, pair.log.state().base);
        assert_eq!(before.0.members, pair.log.state().members);
    }
}

#[test]
fn compacted_entries_return_compacted_error() {
    let disk = SimDisk::default();
    let mut log = open_at(&disk, 1).unwrap();
    append(&mut log, (2..10).map(|index| entry(index, 3, 10)));
    log.set_hard_state(hard_state(3, 1, 9));
    log.compact(5).unwrap();
    for log in [log, open_at(&disk, 9).unwrap()] {
        assert_eq!(log.first_index().unwrap(), 6);
        assert_eq!(log.term(5).unwrap(), 3);
        let compacted = raft::Error::Store(raft::StorageError::Compacted);
        assert_eq!(log.term(4).unwrap_err(), compacted);
        let context = GetEntriesContext::empty(false);
        assert_eq!(log.entries(5, 7, None, context).unwrap_err(), compacted);
    }
}

#[test]
fn snapshot_is_served_until_compaction_passes_it() {
    let disk = SimDisk::default();
    let mut log = open_at(&disk, 1).unwrap();
    append(&mut log, (2..10).map(|index| entry(index, 1, 10)));
    log.set_hard_state(hard_state(1, 1, 9));
    let later = raft::Error::Store(raft::StorageError::SnapshotTemporarilyUnavailable);
    assert_eq!(log.snapshot(0, 2).unwrap_err(), later);
    assert!(log.snapshot_slot().take_request());
    assert!(!log.snapshot_slot().take_request());
    log.snapshot_slot().put(Some(snapshot(5, 1)));
    log.compact(5).unwrap();
    assert_eq!(log.snapshot(0, 2).unwrap(), snapshot(5, 1));
    // After this compaction there is a gap between the snapshot and the first entry.
    log.compact(6).unwrap();
    assert_eq!(log.snapshot(0, 2).unwrap_err(), later);
    assert!(log.snapshot_slot().take_request());
}

#[test]
fn initial_membership_matches_applied_index() {
    let disk = SimDisk::default();
    let mut log = open_at(&disk, 1).unwrap();
    append(&mut log, (2..10).map(|index| entry(index, 1, 10)));
    let members = |voters: &[u64]| ConfState::from((voters.to_vec(), vec![]));
    for (index, voters) in [(1, &[1][..]), (4, &[1, 2]), (7, &[1, 2, 3])] {
        let record = Record::Membership(index, members(voters));
        log.append(vec![record]).unwrap();
    }
    drop(log);
    for (applied, voters) in [(1, &[1][..]), (3, &[1]), (4, &[1, 2]), (9, &[1, 2, 3])] {
        let log = open_at(&disk, applied).unwrap();
        let state = log.initial_state().unwrap();
        assert_eq!(state.conf_state, members(voters));
        // An applied entry counts as committed.
        assert_eq!(state.hard_state.commit, applied);
    }
}

#[test]
fn interrupted_snapshot_install_is_recovered() {
    let disk = SimDisk::default();
    let mut log = open_at(&disk, 1).unwrap();
    append(&mut log, (2..5).map(|index| entry(index, 1, 10)));
    log.record_snapshot_install_start(&snapshot(100, 7))
        .unwrap();
    // Power fails before the state machine is restored.
    drop(log);
    assert_eq!(open_at(&disk, 1).unwrap().last_index().unwrap(), 4);
    // Power fails after the state machine is restored.
    let log = open_at(&disk, 100).unwrap();
    assert_eq!(log.first_index().unwrap(), 101);
    assert_eq!(log.term(100).unwrap(), 7);
    let state = log.initial_state().unwrap();
    assert_eq!(state.hard_state, hard_state(7, 0, 100));
    assert_eq!(state.conf_state, ConfState::from((vec![1, 2], vec![3])));
}
