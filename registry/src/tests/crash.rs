//! Tests recovery from power cuts, in which any unsynced write to the tables' file may be lost in whole or in part.

use std::{io, sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_replication::{Committed, StateMachine as _};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use redb::{BackendError, StorageBackend};

use super::fixture::{
    CACHE, SECOND, assert_same_state, dedup_limits, entry, random_command, seeded_rng,
    snapshot_bytes,
};
use crate::store::Store;

/// The smallest unit of a write that can be lost, in bytes.
const SECTOR: usize = 512;

#[derive(Debug, Clone)]
enum Step {
    Write(usize, Vec<u8>),
    Length(usize),
    Sync,
}

/// An in-memory file that records every operation on it.
#[derive(Debug, Clone, Default)]
struct TracedFile {
    now: Arc<Mutex<Vec<u8>>>,
    steps: Arc<Mutex<Vec<Step>>>,
    /// How long each sync takes.
    slow: Duration,
}

impl TracedFile {
    fn from_bytes(bytes: Vec<u8>) -> Self {
        Self {
            now: Arc::new(Mutex::new(bytes)),
            ..Self::default()
        }
    }
}

fn write(file: &mut Vec<u8>, offset: usize, data: &[u8]) {
    if file.len() < offset + data.len() {
        file.resize(offset + data.len(), 0);
    }
    file[offset..offset + data.len()].copy_from_slice(data);
}

impl StorageBackend for TracedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.now.lock().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let now = self.now.lock();
        let offset = usize::try_from(offset).unwrap();
        let found = now.get(offset..offset + out.len());
        out.copy_from_slice(found.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let len = usize::try_from(len).unwrap();
        self.now.lock().resize(len, 0);
        self.steps.lock().push(Step::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        std::thread::sleep(self.slow);
        self.steps.lock().push(Step::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let offset = usize::try_from(offset).unwrap();
        write(&mut self.now.lock(), offset, data);
        self.steps.lock().push(Step::Write(offset, data.to_vec()));
        Ok(())
    }
}

/// Returns the file as a power cut may leave it: the synced contents plus a random part of the unsynced operations.
fn after_power_cut(synced: &[u8], unsynced: &[Step], rng: &mut StdRng) -> Vec<u8> {
    let mut file = synced.to_vec();
    let keep = *super::fixture::pick(rng, &[0.0, 0.1, 0.5, 0.9, 1.0]);
    let torn = rng.random_bool(0.3);
    for step in unsynced {
        match step {
            Step::Write(offset, data) if torn => {
                for (number, sector) in data.chunks(SECTOR).enumerate() {
                    if rng.random_bool(keep) {
                        write(&mut file, offset + number * SECTOR, sector);
                    }
                }
            }
            Step::Write(offset, data) => {
                if rng.random_bool(keep) {
                    write(&mut file, *offset, data);
                }
            }
            Step::Length(len) => {
                if rng.random_bool(keep) {
                    file.resize(*len, 0);
                }
            }
            Step::Sync => unreachable!("synced steps are not lost"),
        }
    }
    file
}

/// A log and the file operations recorded while it was applied.
struct Run {
    log: Vec<Committed>,
    steps: Vec<Step>,
    /// For each report of durability: the number of file operations done so far, and the log index reported.
    promised: Vec<(usize, u64)>,
    /// The state after the whole log has been applied.
    state: Vec<u8>,
}

fn run_workload(rng: &mut StdRng) -> Run {
    let waits = rng.random_bool(0.5);
    let file = TracedFile {
        slow: Duration::from_micros(if waits { 0 } else { rng.random_range(0..2_000) }),
        ..TracedFile::default()
    };
    let mut store =
        Store::open_on_storage_backend(file.clone(), CACHE, dedup_limits(40), waits).unwrap();
    let mut promised = vec![(file.steps.lock().len(), 0)];
    let mut log = Vec::new();
    let mut clock = 1_000 * SECOND;
    for _ in 0..rng.random_range(1..40) {
        let mut group = Vec::new();
        for _ in 0..rng.random_range(1..20) {
            clock += rng.random_range(0..SECOND);
            let view = store.reader().view();
            let known = |id: ImageId| {
                let image = view.image(id).unwrap()?;
                Some((image.version, image.upload.as_ref().map(|upload| upload.id)))
            };
            let pending: Vec<_> = view.pending_deletes(0, 9).unwrap();
            let pending: Vec<_> = pending.iter().map(|pending| pending.sequence).collect();
            let index = (log.len() + group.len() + 1) as u64;
            let command = random_command(rng, 200, clock, known, &pending);
            group.push(entry(index, index, clock, command));
        }
        store.apply(&group).unwrap();
        log.extend(group);
        if rng.random_bool(0.2) {
            store.begin_checkpoint().unwrap();
        }
        if rng.random_bool(0.1) {
            store.checkpoint().unwrap();
        }
        let index = store.durable_index();
        promised.push((file.steps.lock().len(), index));
    }
    let state = snapshot_bytes(&mut store);
    let steps = file.steps.lock().clone();
    Run {
        log,
        steps,
        promised,
        state,
    }
}

fn crash_point_count() -> usize {
    std::env::var("GLIMPSE_CRASH_POINTS").map_or(100, |points| points.parse().unwrap())
}

#[test]
fn power_cut_keeps_acknowledged_writes() {
    let mut rng = seeded_rng();
    let mut left = crash_point_count();
    let mut replays = 0;
    while left > 0 {
        let run = run_workload(&mut rng);
        let per_run = left.min(25);
        left -= per_run;
        // A power cut before anything was reported durable interrupts the creation of the tables.
        let mut ends: Vec<_> = (0..per_run)
            .map(|_| rng.random_range(0..=run.steps.len()))
            .collect();
        ends.sort_unstable();
        let mut synced = Vec::new();
        let mut applied = 0;
        for end in ends {
            let last_sync = run.steps[..end]
                .iter()
                .rposition(|step| matches!(step, Step::Sync))
                .map_or(0, |at| at + 1);
            for step in &run.steps[applied..last_sync.max(applied)] {
                match step {
                    Step::Write(offset, data) => write(&mut synced, *offset, data),
                    Step::Length(len) => synced.resize(*len, 0),
                    Step::Sync => {}
                }
            }
            applied = applied.max(last_sync);
            let file = after_power_cut(&synced, &run.steps[last_sync..end], &mut rng);
            let promised = run
                .promised
                .iter()
                .rev()
                .find(|(at, _)| *at <= end)
                .map(|(_, index)| *index);
            match Store::open_on_storage_backend(
                TracedFile::from_bytes(file),
                CACHE,
                dedup_limits(40),
                true,
            ) {
                Ok(store) => {
                    assert!(store.applied_index() >= promised.unwrap_or(0));
                    replays += usize::from(replay(store, &run));
                }
                // The tables may fail to open only if nothing was reported durable, in which case starting from
                // scratch is correct.
                Err(error) => assert!(promised.is_none(), "{error}"),
            }
        }
    }
    assert!(crash_point_count() < 50 || replays > 0);
}

/// Applies the missing log entries and compares the resulting state. Returns true if any entries were missing.
fn replay(mut store: Store, run: &Run) -> bool {
    let from = usize::try_from(store.applied_index()).unwrap();
    let missing = &run.log[from..];
    for group in missing.chunks(7) {
        store.apply(group).unwrap();
    }
    assert_same_state(&snapshot_bytes(&mut store), &run.state);
    !missing.is_empty()
}

#[test]
fn process_kill_keeps_acknowledged_writes() {
    let mut rng = seeded_rng();
    for _ in 0..5 {
        let run = run_workload(&mut rng);
        let mut file = Vec::new();
        for step in &run.steps {
            match step {
                Step::Write(offset, data) => write(&mut file, *offset, data),
                Step::Length(len) => file.resize(*len, 0),
                Step::Sync => {}
            }
        }
        let store = Store::open_on_storage_backend(
            TracedFile::from_bytes(file),
            CACHE,
            dedup_limits(40),
            true,
        )
        .unwrap();
        replay(store, &run);
    }
}
