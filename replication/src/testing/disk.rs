//! An in-memory disk for crash tests.
//!
//! A simulated power failure loses an arbitrary subset of the unsynced sectors. The disk can lose power or fail at any
//! operation, and can run out of space.

use std::{collections::BTreeMap, io, mem, sync::Arc};

use parking_lot::Mutex;

use super::Random;
use crate::disk::{Disk, File};

/// The unit in bytes that a disk writes atomically.
const SECTOR: usize = 512;

#[derive(Debug, Clone)]
enum Change {
    Data(usize, Vec<u8>),
    Len(usize),
}

impl Change {
    fn apply(&self, data: &mut Vec<u8>) {
        match self {
            Self::Data(offset, bytes) => {
                let end = offset + bytes.len();
                if data.len() < end {
                    data.resize(end, 0);
                }
                data[*offset..end].copy_from_slice(bytes);
            }
            Self::Len(len) => data.resize(*len, 0),
        }
    }

    /// Returns the random parts of this change that survive a power failure.
    fn surviving_parts(&self, random: &mut Random) -> Vec<Self> {
        match self {
            Self::Len(_) if random.below(2) == 0 => Vec::new(),
            Self::Len(len) => vec![Self::Len(*len)],
            Self::Data(offset, bytes) => {
                let sectors = Self::split_into_sectors(*offset, bytes);
                let kept = random.below(sectors.len() as u64 + 1);
                match random.below(4) {
                    0 => Vec::new(),
                    1 => sectors,
                    // Keep a prefix of the sectors, or an arbitrary subset.
                    2 => sectors.into_iter().take(kept as usize).collect(),
                    _ => {
                        let keep = |_: &Self| random.below(2) == 0;
                        sectors.into_iter().filter(keep).collect()
                    }
                }
            }
        }
    }

    fn split_into_sectors(mut offset: usize, mut bytes: &[u8]) -> Vec<Self> {
        let mut sectors = Vec::new();
        while !bytes.is_empty() {
            let sector_remainder = SECTOR - offset % SECTOR;
            let (sector, rest) = bytes.split_at(sector_remainder.min(bytes.len()));
            sectors.push(Self::Data(offset, sector.to_vec()));
            offset += sector.len();
            bytes = rest;
        }
        sectors
    }
}

#[derive(Debug, Clone, Default)]
struct Inode {
    visible: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

impl Inode {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.visible);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }
    }
}

#[derive(Debug, Clone)]
enum DirectoryChange {
    Link(String, u64),
    Unlink(String),
    Rename(String, String),
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Link(name, inode) => {
                names.insert(name.clone(), *inode);
            }
            Self::Unlink(name) => {
                names.remove(name);
            }
            Self::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
        }
    }
}

#[derive(Debug, Default)]
struct State {
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    unsynced: Vec<DirectoryChange>,
    operations: u64,
    cut_at: Option<u64>,
    fail_at: Option<u64>,
    capacity: Option<usize>,
    off: bool,
    /// Counts power failures. A file opened before the last one is no longer usable.
    generation: u64,
    largest_read: usize,
}

/// The simulated result of an operation.
enum OperationResult {
    Succeeds,
    /// Power fails while the operation is in progress.
    PowerCut,
    Fails,
}

fn power_is_off() -> io::Error {
    io::Error::other("the power is off")
}

fn io_error() -> io::Error {
    io::Error::other("input/output error")
}

impl State {
    /// Counts a modifying operation and decides its result.
    fn next_result(&mut self) -> io::Result<OperationResult> {
        if self.off {
            return Err(power_is_off());
        }
        let number = self.operations;
        self.operations += 1;
        if self.cut_at == Some(number) {
            self.off = true;
            return Ok(OperationResult::PowerCut);
        }
        if self.fail_at == Some(number) {
            return Ok(OperationResult::Fails);
        }
        Ok(OperationResult::Succeeds)
    }

    /// Returns the total size in bytes of the files that are linked in the directory.
    fn used(&self) -> usize {
        let named = self.names.values().filter_map(|n| self.inodes.get(n));
        named.map(|inode| inode.visible.len()).sum()
    }

    fn check_capacity(&self, inode: u64, len: usize) -> io::Result<()> {
        let before = self
            .inodes
            .get(&inode)
            .map_or(0, |inode| inode.visible.len());
        match self.capacity {
            Some(capacity) if len > before && self.used() + len - before > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn inode(&mut self, inode: u64, generation: u64) -> io::Result<&mut Inode> {
        if self.off || generation != self.generation {
            return Err(power_is_off());
        }
        self.inodes
            .get_mut(&inode)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn change(&mut self, inode: u64, generation: u64, change: Change) -> io::Result<()> {
        self.inode(inode, generation)?;
        let len = match &change {
            Change::Data(offset, bytes) => offset + bytes.len(),
            Change::Len(len) => *len,
        };
        self.check_capacity(inode, len)?;
        match self.next_result()? {
            OperationResult::Succeeds => {
                self.inode(inode, generation)?.change(change);
                Ok(())
            }
            OperationResult::PowerCut => {
                if let Some(inode) = self.inodes.get_mut(&inode) {
                    inode.change(change);
                }
                Err(power_is_off())
            }
            OperationResult::Fails => Err(io_error()),
        }
    }

    fn change_directory(&mut self, change: DirectoryChange) -> io::Result<()> {
        let outcome = self.next_result()?;
        if matches!(outcome, OperationResult::Fails) {
            return Err(io_error());
        }
        change.apply(&mut self.names);
        self.unsynced.push(change);
        if matches!(outcome, OperationResult::PowerCut) {
            return Err(power_is_off());
        }
        Ok(())
    }
}

/// A simulated disk that can lose power. Clones share the same contents.
#[derive(Debug, Clone, Default)]
pub struct SimDisk(Arc<Mutex<State>>);

impl SimDisk {
    /// Returns the number of modifying operations so far.
    pub fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// Makes the disk lose power during the operation with this number.
    pub fn cut_at(&self, operation: u64) {
        self.0.lock().cut_at = Some(operation);
    }

    /// Makes the operation with this number fail. A failed fsync never persists its data: reads still return the data,
    /// and the next fsync succeeds without it.
    pub fn fail_at(&self, operation: u64) {
        self.0.lock().fail_at = Some(operation);
    }

    /// Limits the total size of all files in bytes. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<usize>) {
        self.0.lock().capacity = bytes;
    }

    /// Returns the total size of all files in bytes.
    pub fn used(&self) -> usize {
        self.0.lock().used()
    }

    /// Whether the power is off.
    pub fn is_off(&self) -> bool {
        self.0.lock().off
    }

    /// Cuts the power unless it is already off, and turns it on again. `random` decides which unsynced changes survive.
    pub fn power_cut(&self, random: &mut Random) {
        let mut state = self.0.lock();
        let state = &mut *state;
        for inode in state.inodes.values_mut() {
            for change in mem::take(&mut inode.unsynced) {
                for part in change.surviving_parts(random) {
                    part.apply(&mut inode.durable);
                }
            }
            inode.visible.clone_from(&inode.durable);
        }
        for change in mem::take(&mut state.unsynced) {
            if random.below(2) == 0 {
                change.apply(&mut state.durable_names);
            }
        }
        state.names.clone_from(&state.durable_names);
        let names = &state.names;
        state
            .inodes
            .retain(|number, _| names.values().any(|named| named == number));
        state.cut_at = None;
        state.fail_at = None;
        state.off = false;
        state.generation += 1;
    }

    /// Returns the contents of all files by name.
    pub fn image(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.0.lock();
        let content = |inode| state.inodes.get(inode).map(|inode| inode.visible.clone());
        state
            .names
            .iter()
            .map(|(name, inode)| (name.clone(), content(inode).unwrap_or_default()))
            .collect()
    }

    /// Creates a disk on which these files are durable.
    pub fn from_image(image: impl IntoIterator<Item = (String, Vec<u8>)>) -> Self {
        let mut state = State::default();
        for (name, content) in image {
            let number = state.next_inode;
            state.next_inode += 1;
            state.names.insert(name, number);
            let inode = Inode {
                visible: content.clone(),
                durable: content,
                unsynced: Vec::new(),
            };
            state.inodes.insert(number, inode);
        }
        state.durable_names.clone_from(&state.names);
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns the size in bytes of the largest single read so far.
    pub fn largest_read(&self) -> usize {
        self.0.lock().largest_read
    }
}

impl Disk for SimDisk {
    fn open(&self, name: &str, create: bool) -> io::Result<Box<dyn File>> {
        let mut state = self.0.lock();
        if state.off {
            return Err(power_is_off());
        }
        let inode = match state.names.get(name) {
            Some(inode) => *inode,
            None if create => {
                let inode = state.next_inode;
                state.next_inode += 1;
                state.inodes.insert(inode, Inode::default());
                state.change_directory(DirectoryChange::Link(name.to_owned(), inode))?;
                inode
            }
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(Box::new(SimFile {
            disk: self.0.clone(),
            inode,
            generation: state.generation,
        }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        if state.off {
            return Err(power_is_off());
        }
        Ok(state.names.keys().cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.0.lock();
        if !state.off && !state.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_directory(DirectoryChange::Unlink(name.to_owned()))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.0.lock();
        if !state.off && !state.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_directory(DirectoryChange::Rename(from.to_owned(), to.to_owned()))
    }

    fn available(&self) -> io::Result<u64> {
        let state = self.0.lock();
        let free = |capacity: usize| capacity.saturating_sub(state.used()) as u64;
        Ok(state.capacity.map_or(u64::MAX, free))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        match state.next_result()? {
            OperationResult::Succeeds => {}
            OperationResult::PowerCut => return Err(power_is_off()),
            OperationResult::Fails => {
                state.unsynced.clear();
                return Err(io_error());
            }
        }
        for change in mem::take(&mut state.unsynced) {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }
}

struct SimFile {
    disk: Arc<Mutex<State>>,
    inode: u64,
    generation: u64,
}

fn offset_to_index(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        let mut state = self.disk.lock();
        Ok(state.inode(self.inode, self.generation)?.visible.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.largest_read = state.largest_read.max(buffer.len());
        let offset = offset_to_index(offset)?;
        let seen = &state.inode(self.inode, self.generation)?.visible;
        let content = offset
            .checked_add(buffer.len())
            .and_then(|end| seen.get(offset..end))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(content);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let change = Change::Data(offset_to_index(offset)?, data.to_vec());
        self.disk.lock().change(self.inode, self.generation, change)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len <= self.len()? {
            return Ok(());
        }
        self.set_len(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let change = Change::Len(offset_to_index(len)?);
        self.disk.lock().change(self.inode, self.generation, change)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.inode(self.inode, self.generation)?;
        let outcome = state.next_result()?;
        let Some(inode) = state.inodes.get_mut(&self.inode) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        match outcome {
            OperationResult::Succeeds => {
                inode.sync();
                Ok(())
            }
            OperationResult::PowerCut => Err(power_is_off()),
            OperationResult::Fails => {
                inode.unsynced.clear();
                Err(io_error())
            }
        }
    }
}
