//! An in-memory disk that can simulate power failures and running out of space.
//!
//! Until a file is synced, each of its 4 KiB sectors may or may not survive a power failure, and its size may be the
//! old or the new one. Until the directory is synced, each of its changes may or may not survive. No ordering between
//! them is assumed, so code that is correct here is correct on every file system.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::io::Errno;

use crate::file::disk::{Disk, Entries, Entry, File, Lock};

const SECTOR: usize = 4096;

/// A simulated directory in memory.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    files: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    unsynced_names: Vec<NameChange>,
    /// Capacity in bytes, or `None` for no limit.
    capacity: Option<u64>,
    without_locks: bool,
    /// An offset that is unreadable in every file.
    bad_sector: Option<usize>,
    /// How many of the next new files fail to be locked, as if the cleanup of unfinished uploads had taken them first.
    cleanup_races: u32,
    /// The number of changes so far, and the number of the change at which the power fails.
    changes: u64,
    cut_at: Option<u64>,
}

#[derive(Default)]
struct Inode {
    data: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<DataChange>,
    locked: bool,
}

#[derive(Clone)]
enum DataChange {
    Write { offset: usize, data: Vec<u8> },
    Size(usize),
}

#[derive(Clone)]
enum NameChange {
    Add(String, usize),
    Remove(String),
    Rename {
        from: String,
        to: String,
        file: usize,
    },
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Limits the stored data to `bytes`. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Simulates a file system without locks.
    pub fn remove_locks(&self) {
        self.lock().without_locks = true;
    }

    /// Makes every read that includes the byte at `offset` fail.
    pub fn break_sector(&self, offset: usize) {
        self.lock().bad_sector = Some(offset);
    }

    /// Makes the next `files` file creations fail as if the cleanup of unfinished uploads had locked the file first.
    pub fn race_cleanup(&self, files: u32) {
        self.lock().cleanup_races = files;
    }

    /// Returns the number of changes so far: writes, syncs and directory changes.
    pub fn changes(&self) -> u64 {
        self.lock().changes
    }

    /// Schedules a power failure at the change with this number. That change and all later ones fail.
    pub fn cut_at(&self, change: u64) {
        self.lock().cut_at = Some(change);
    }

    /// Returns the disk as it is after power returns. `seed` determines which unsynced changes survived.
    pub fn restart(&self, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        // Cover losing all changes, keeping all of them, and everything in between.
        let survival = [0.0, 1.0, 0.5, rng.random::<f64>()][rng.random_range(0..4)];
        let state = self.lock();
        let mut names = state.durable_names.clone();
        for change in &state.unsynced_names {
            if rng.random_bool(survival) {
                change.apply(&mut names);
            }
        }
        let files = state.files.iter().map(|file| {
            let mut data = file.durable.clone();
            for change in &file.unsynced {
                change.apply_surviving_parts(&mut data, &mut rng, survival);
            }
            Inode {
                durable: data.clone(),
                data,
                ..Inode::default()
            }
        });
        let state = State {
            files: files.collect(),
            durable_names: names.clone(),
            names,
            capacity: state.capacity,
            ..State::default()
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Add(name, file) => {
                names.insert(name.clone(), *file);
            }
            Self::Remove(name) => {
                names.remove(name);
            }
            Self::Rename { from, to, file } => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
        }
    }
}

impl DataChange {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Write { offset, data } => write_to(file, *offset, data),
            Self::Size(size) => file.resize(*size, 0),
        }
    }

    fn apply_surviving_parts(&self, file: &mut Vec<u8>, rng: &mut StdRng, survival: f64) {
        match self {
            Self::Write { offset, data } => {
                let mut at = *offset;
                for sector in data.chunks(SECTOR) {
                    if rng.random_bool(survival) {
                        write_to(file, at, sector);
                    }
                    at += sector.len();
                }
            }
            Self::Size(_) => {
                if rng.random_bool(survival) {
                    self.apply(file);
                }
            }
        }
    }
}

fn write_to(file: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if file.len() < end {
        file.resize(end, 0);
    }
    file[offset..end].copy_from_slice(data);
}

fn to_size(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(|_| Errno::FBIG.into())
}

impl State {
    /// Counts one write, sync or directory change. Returns `false` if the power fails during it, in which case it may
    /// or may not take effect.
    fn count_change(&mut self) -> io::Result<bool> {
        let number = self.changes;
        self.changes += 1;
        match self.cut_at {
            Some(cut) if number > cut => Err(Errno::IO.into()),
            Some(cut) => Ok(number != cut),
            None => Ok(true),
        }
    }

    fn change_names(&mut self, change: NameChange) -> io::Result<()> {
        let alive = self.count_change()?;
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
        power_result(alive)
    }

    fn change_data(&mut self, file: usize, change: DataChange) -> io::Result<()> {
        let alive = self.count_change()?;
        let inode = &mut self.files[file];
        change.apply(&mut inode.data);
        inode.unsynced.push(change);
        power_result(alive)
    }

    fn used_bytes(&self) -> u64 {
        let sizes = self.names.values();
        sizes.map(|&file| self.files[file].data.len() as u64).sum()
    }

    fn check_space(&self, more: usize) -> io::Result<()> {
        match self.capacity {
            Some(room) if self.used_bytes() + more as u64 > room => Err(Errno::NOSPC.into()),
            _ => Ok(()),
        }
    }

    fn find_file(&self, name: &str) -> io::Result<usize> {
        let file = self.names.get(name).copied();
        file.ok_or_else(|| Errno::NOENT.into())
    }
}

fn power_result(alive: bool) -> io::Result<()> {
    if alive { Ok(()) } else { Err(Errno::IO.into()) }
}

impl Disk for SimDisk {
    fn free(&self) -> io::Result<u64> {
        let state = self.lock();
        Ok(match state.capacity {
            Some(room) => room.saturating_sub(state.used_bytes()),
            None => u64::MAX,
        })
    }

    fn create(&self, name: &str, _direct: bool) -> io::Result<Arc<dyn File>> {
        let mut state = self.lock();
        if state.names.contains_key(name) {
            return Err(Errno::EXIST.into());
        }
        let file = state.files.len();
        state.files.push(Inode {
            locked: true,
            ..Inode::default()
        });
        state.change_names(NameChange::Add(name.to_owned(), file))?;
        if let Some(rest) = state.cleanup_races.checked_sub(1) {
            state.cleanup_races = rest;
            state.change_names(NameChange::Remove(name.to_owned()))?;
            return Err(Errno::AGAIN.into());
        }
        let disk = self.clone();
        let locked = Mutex::new(true);
        Ok(Arc::new(SimFile { disk, file, locked }))
    }

    fn open(&self, name: &str, _direct: bool) -> io::Result<Arc<dyn File>> {
        let file = self.lock().find_file(name)?;
        let disk = self.clone();
        let locked = Mutex::new(false);
        Ok(Arc::new(SimFile { disk, file, locked }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock();
        let file = state.find_file(from)?;
        if state.names.contains_key(to) {
            return Err(Errno::EXIST.into());
        }
        let from = from.to_owned();
        let to = to.to_owned();
        state.change_names(NameChange::Rename { from, to, file })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.find_file(name)?;
        state.change_names(NameChange::Remove(name.to_owned()))
    }

    fn list(&self) -> io::Result<Entries> {
        let state = self.lock();
        let entries = state.names.iter().map(|(name, &file)| {
            Ok(Entry {
                name: name.clone(),
                size: state.files[file].data.len() as u64,
            })
        });
        let entries: Vec<_> = entries.collect();
        Ok(Box::new(entries.into_iter()))
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.lock();
        let alive = state.count_change()?;
        if alive {
            state.durable_names = state.names.clone();
            state.unsynced_names.clear();
        }
        power_result(alive)
    }
}

/// An open file of a [`SimDisk`].
struct SimFile {
    disk: SimDisk,
    file: usize,
    locked: Mutex<bool>,
}

impl File for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.lock().files[self.file].data.len() as u64)
    }

    fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let state = self.disk.lock();
        let data = &state.files[self.file].data;
        let from = to_size(offset)?.min(data.len());
        let to = from.saturating_add(len).min(data.len());
        if state.bad_sector.is_some_and(|at| (from..to).contains(&at)) {
            return Err(Errno::IO.into());
        }
        Ok(Bytes::copy_from_slice(&data[from..to]))
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.disk.lock();
        let offset = to_size(offset)?;
        let end = offset + data.len();
        state.check_space(end.saturating_sub(state.files[self.file].data.len()))?;
        let data = data.to_vec();
        state.change_data(self.file, DataChange::Write { offset, data })
    }

    fn allocate(&self, _offset: u64, len: u64) -> io::Result<()> {
        self.disk.lock().check_space(to_size(len)?)
    }

    fn set_size(&self, len: u64) -> io::Result<()> {
        let len = to_size(len)?;
        self.disk
            .lock()
            .change_data(self.file, DataChange::Size(len))
    }

    fn set_mode(&self, _mode: u32) -> io::Result<()> {
        Ok(())
    }

    fn try_lock(&self) -> io::Result<Lock> {
        let mut holds_lock = self.locked.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.disk.lock();
        if state.without_locks {
            return Ok(Lock::Unsupported);
        }
        let inode = &mut state.files[self.file];
        if inode.locked && !*holds_lock {
            return Ok(Lock::Held);
        }
        inode.locked = true;
        *holds_lock = true;
        Ok(Lock::Taken)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        let alive = state.count_change()?;
        if alive {
            let inode = &mut state.files[self.file];
            inode.durable = inode.data.clone();
            inode.unsynced.clear();
        }
        power_result(alive)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if *self.locked.lock().unwrap_or_else(PoisonError::into_inner) {
            self.disk.lock().files[self.file].locked = false;
        }
    }
}
