//! Finds the process that uses a data directory, through `/proc`. Testing the lock itself could make a start fail.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

/// The process of a node or an edge on this machine.
pub(super) struct RunningNode {
    pid: u32,
    /// The user who owns the lock file.
    lock_owner: u32,
    /// The content of `/proc/PID/status`. It is empty if the process is hidden, as it is from the unit's `ExecReload`.
    status: String,
}

/// Returns true if any process holds the lock of `data_dir`, even one in another container, which `/proc` does not show.
/// This takes the lock for a moment, so call it only when a start would fail anyway.
pub(super) fn is_data_dir_locked(data_dir: &Path) -> bool {
    let path = data_dir.join("LOCK");
    path.is_file()
        && fs::File::open(path)
            .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

impl RunningNode {
    /// Returns the process that holds the lock of `data_dir`.
    pub(super) fn find(data_dir: &Path) -> Option<Self> {
        let lock = data_dir.join("LOCK");
        let metadata = lock.metadata().ok().filter(fs::Metadata::is_file)?;
        let pid: u32 = glimpse_base::text::read_at_most(&lock, 32)
            .ok()?
            .trim()
            .parse()
            .ok()?;

        // A line looks like `1: FLOCK  ADVISORY  WRITE PID MAJOR:MINOR:INODE 0 EOF`.
        let holder = format!("WRITE {pid} ");
        let file = format!(":{} ", metadata.ino());
        let locks = fs::read_to_string("/proc/locks").ok()?;
        if !locks
            .lines()
            .any(|line| line.contains(&holder) && line.contains(&file))
        {
            return None;
        }
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        Some(Self {
            pid,
            lock_owner: metadata.uid(),
            status,
        })
    }

    /// Returns the numbers in a line of the process's status, such as `Uid:`.
    pub(super) fn ids(&self, label: &str) -> Vec<u32> {
        let line = self
            .status
            .lines()
            .find_map(|line| line.strip_prefix(label));
        let words = line.unwrap_or_default().split_whitespace();
        words.filter_map(|word| word.parse().ok()).collect()
    }

    /// Returns true if the process listens on this TCP port.
    pub(super) fn listens_on(&self, port: u16) -> bool {
        const LISTENING: &str = "0A";
        let port = format!(":{port:04X}");
        let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
            .map(|path| fs::read_to_string(path).unwrap_or_default());
        for line in tables.concat().lines() {
            let fields = Vec::from_iter(line.split_whitespace());
            if let [_, address, _, LISTENING, _, _, _, uid, _, inode, ..] = fields[..]
                && address.ends_with(&port)
                && self.has_socket(inode, uid)
            {
                return true;
            }
        }
        false
    }

    fn has_socket(&self, inode: &str, uid: &str) -> bool {
        let mut targets = Vec::new();
        if let Ok(files) = fs::read_dir(format!("/proc/{}/fd", self.pid)) {
            targets.extend(
                files
                    .flatten()
                    .filter_map(|file| file.path().read_link().ok()),
            );
        }
        // The sandbox of the systemd unit hides the open files, even from the same user.
        if targets.is_empty() {
            let user = self.ids("Uid:").first().copied();
            return uid.parse() == Ok(user.unwrap_or(self.lock_owner));
        }
        targets.contains(&std::path::PathBuf::from(format!("socket:[{inode}]")))
    }
}
