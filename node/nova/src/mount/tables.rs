//! The numbers by which the kernel refers to inodes and open files. No number is ever used twice, so the kernel cannot
//! take one image's cached pages for another's.

use std::{collections::HashMap, hash::Hash, io, sync::Arc};

use fuser::{FileHandle, INodeNo};
use parking_lot::RwLock;
use rustix::{
    io::Errno,
    time::{ClockId, clock_gettime},
};

/// Returns a number above all that an earlier process can have used on the same connection: the uptime in microseconds.
fn initial_id_from_uptime() -> u64 {
    let uptime = clock_gettime(ClockId::Monotonic);
    uptime.tv_sec as u64 * 1_000_000 + uptime.tv_nsec as u64 / 1000
}

/// The nodes that the kernel has looked up and not yet forgotten.
pub(crate) struct Inodes<N> {
    numbers: HashMap<N, INodeNo>,
    /// Each inode's node and lookup count.
    nodes: HashMap<INodeNo, (N, u64)>,
    last: u64,
}

impl<N: Clone + Eq + Hash> Inodes<N> {
    pub(crate) fn new(root: N) -> Self {
        Self {
            numbers: HashMap::new(),
            nodes: HashMap::from([(INodeNo::ROOT, (root, u64::MAX))]),
            last: initial_id_from_uptime(),
        }
    }

    pub(crate) fn get(&self, inode: INodeNo) -> io::Result<N> {
        Ok(self.nodes.get(&inode).ok_or(Errno::STALE)?.0.clone())
    }

    /// Counts one lookup of a node, and returns its inode number.
    pub(crate) fn record_lookup(&mut self, node: N) -> INodeNo {
        let inode = *self.numbers.entry(node.clone()).or_insert_with(|| {
            self.last += 1;
            INodeNo(self.last)
        });
        self.nodes.entry(inode).or_insert((node, 0)).1 += 1;
        inode
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (INodeNo, &N)> {
        self.numbers.iter().map(|(node, inode)| (*inode, node))
    }

    /// Adds an inode of an earlier process. It is never removed, because its lookup count is unknown.
    pub(crate) fn restore(&mut self, inode: INodeNo, node: N) {
        self.numbers.insert(node.clone(), inode);
        self.nodes.insert(inode, (node, u64::MAX / 2));
    }

    pub(crate) fn forget(&mut self, inode: INodeNo, lookups: u64) {
        if let Some((node, count)) = self.nodes.get_mut(&inode) {
            *count = count.saturating_sub(lookups);
            if *count == 0 {
                self.numbers.remove(node);
                self.nodes.remove(&inode);
            }
        }
    }
}

/// The open files, or the open directories.
pub(crate) struct Handles<T> {
    open: RwLock<HashMap<FileHandle, Arc<T>>>,
}

impl<T> Handles<T> {
    pub(crate) fn new() -> Self {
        Self {
            open: RwLock::default(),
        }
    }

    pub(crate) fn insert(&self, handle: FileHandle, value: T) {
        self.open.write().insert(handle, Arc::new(value));
    }

    pub(crate) fn get(&self, handle: FileHandle) -> io::Result<Arc<T>> {
        Ok(Arc::clone(
            self.open.read().get(&handle).ok_or(Errno::BADF)?,
        ))
    }

    /// Removes a handle. The value is returned so that it is dropped outside the lock.
    pub(crate) fn remove(&self, handle: FileHandle) -> Option<Arc<T>> {
        self.open.write().remove(&handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inode_lives_until_last_forget() {
        let mut inodes = Inodes::new("root");
        let first = inodes.record_lookup("a");
        assert_eq!(inodes.record_lookup("a"), first);
        inodes.forget(first, 1);
        assert_eq!(inodes.get(first).unwrap(), "a");
        inodes.forget(first, 1);
        assert!(inodes.get(first).is_err());
        assert_ne!(inodes.record_lookup("b"), first);
    }
}
