//! The work of `glimpse edge leave`: makes Nova's instances independent of the edge.
//!
//! It runs in the command's process, as Nova's user, and decides only by the files, so it also works while the edge is
//! stopped. A marker file tells a running edge to offer nothing and to complete its images. All functions block.

mod files;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;
use glimpse_config::NovaConfig;

use super::{
    base::{BaseDirectory, Entry, not_found_as_none, nova_cache_file_name},
    disks::find_instances_by_backing_file,
    starts::MAX_START_TIME,
};
use crate::{
    confinement,
    mount::{
        chunk_map,
        layout::{ImageName, Layout},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long unused links are left to a running edge, because Nova may be making a disk from one.
const BOOT_GRACE: Duration = Duration::from_secs(30);
/// The slowest expected check of a complete file, in bytes per second. The check shows no progress.
const MIN_VERIFY_RATE: u64 = 20 << 20;
const NOT_RUNNING: &str = "the edge is not running; start it, or delete the instances that need it";

/// Nova's image cache on the host that leaves.
pub struct Host {
    base: BaseDirectory,
    layout: Layout,
}

/// An image that still needs the edge.
#[derive(PartialEq, Eq)]
struct Pending {
    name: ImageName,
    instances: BTreeSet<String>,
    size: u64,
    missing_bytes: u64,
}

impl fmt::Display for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let present = self.size.saturating_sub(self.missing_bytes);
        write!(
            f,
            "image {} has {present} of {} bytes",
            self.name.id, self.size
        )?;
        if !self.instances.is_empty() {
            let names = Vec::from_iter(self.instances.iter().cloned());
            write!(f, ", and is used by {}", names.join(", "))?;
        }
        Ok(())
    }
}

/// What one pass over the files could not finish.
#[derive(Default, PartialEq, Eq)]
struct Remaining {
    images: Vec<Pending>,
    /// The number of other links, which need no data.
    links: usize,
}

impl fmt::Display for Remaining {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for image in &self.images {
            write!(f, "\n{image}")?;
        }
        if self.links > 0 {
            write!(
                f,
                "\nlinks that Nova or libvirt may be working on: {}",
                self.links
            )?;
        }
        Ok(())
    }
}

impl Host {
    /// Returns the host with this instances directory.
    pub fn new(instances: &Path, config: &NovaConfig) -> Self {
        Self {
            base: BaseDirectory::new(instances, config),
            layout: Layout::new(instances),
        }
    }

    /// Lets the edge offer images again.
    pub fn undo(&self) -> io::Result<()> {
        not_found_as_none(fs::remove_file(self.layout.leave_marker())).map(drop)
    }

    /// Returns once no link is left and no open image is incomplete. Fails after `timeout` without progress.
    pub fn leave(&self, timeout: Duration, report: impl Fn(&str)) -> anyhow::Result<()> {
        self.base.create_directories()?;
        self.start_images_in_use(timeout)?;

        // The lock makes a second command wait for this one.
        let marker = File::create(self.layout.leave_marker())?;
        marker.lock()?;
        File::open(self.layout.root())?.sync_all()?;

        let began = Instant::now();
        let mut last_progress = began;
        let mut next_report = began;
        let mut before = Remaining::default();
        loop {
            let edge_lock = self.base.try_lock_for_edge()?;
            let is_stopped = edge_lock.is_some();
            let removes_unused = is_stopped || began.elapsed() >= BOOT_GRACE;
            let remaining = self.replace_links(removes_unused)?;
            if !self.base.has_left() {
                bail!("stopped by `glimpse edge leave --undo`");
            }
            if remaining == Remaining::default() {
                if is_stopped {
                    self.remove_own_files()?;
                }
                for file in self.find_files_without_entry()? {
                    let file = file.display();
                    report(&format!(
                        "warning: keep {file}, because an instance uses that image and Nova's cache has no entry for it"
                    ));
                }
                return Ok(());
            }
            if is_stopped && !remaining.images.is_empty() {
                bail!("{NOT_RUNNING}:{remaining}");
            }
            drop(edge_lock);

            let fetched = remaining
                .images
                .iter()
                .filter(|image| image.missing_bytes == 0);
            let verify_time =
                Duration::from_secs(fetched.map(|image| image.size / MIN_VERIFY_RATE).sum());
            let start_time = if remaining.links > 0 && confinement::is_active() {
                MAX_START_TIME
            } else {
                Duration::ZERO
            };
            if remaining != before || (remaining.images.is_empty() && !removes_unused) {
                last_progress = Instant::now();
            } else if last_progress.elapsed() >= timeout + verify_time + start_time {
                let seconds = timeout.as_secs();
                bail!(
                    "no progress for {seconds} s; the edge keeps trying, and `glimpse doctor` shows its problems:{remaining}"
                );
            }
            if Instant::now() >= next_report {
                report(&format!("waiting for the edge:{remaining}"));
                next_report = Instant::now() + PROGRESS_INTERVAL;
            }
            before = remaining;
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns once the edge has begun to fill every image that an instance uses. It begins at the first open, which it
    /// refuses while the marker exists.
    fn start_images_in_use(&self, timeout: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let is_stopped = self.base.try_lock_for_edge()?.is_some();
            let users = find_instances_by_backing_file(&self.base.instances)?;
            let mut links = Vec::new();
            let mut needed = BTreeMap::new();
            for (path, name) in self.find_links()? {
                if let Some(instances) = users.get(&nova_cache_file_name(name.id))
                    && !self.is_complete(name)
                    && (is_stopped || !self.is_started(name))
                {
                    links.push(path);
                    needed.insert(name, instances.clone());
                }
            }
            if needed.is_empty() {
                return Ok(());
            }

            let remaining = Remaining {
                images: self.read_progress(needed),
                links: 0,
            };
            if is_stopped {
                bail!("{NOT_RUNNING}:{remaining}");
            }
            if began.elapsed() >= timeout {
                bail!(
                    "the edge cannot begin to fetch these images; `glimpse doctor` shows its problems:{remaining}"
                );
            }
            self.undo()?;
            open_each(links, timeout)?;
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Replaces the links to complete images with plain files, and removes the unused links if that is allowed.
    fn replace_links(&self, removes_unused: bool) -> io::Result<Remaining> {
        let links = self.find_links()?;
        let users = find_instances_by_backing_file(&self.base.instances)?;
        let mut needed = BTreeMap::new();
        let mut remaining = Remaining::default();

        for (path, name) in links {
            let entry = nova_cache_file_name(name.id);
            let is_entry = path == self.base.path.join(&entry);
            let result = match (self.is_complete(name), users.get(&entry)) {
                (true, _) if is_entry => self.base.replace_symlink_with_backing_file(name),
                (true, _) => self.replace_copied_link(&path, name),
                (false, Some(instances)) => {
                    needed.insert(name, instances.clone());
                    Ok(())
                }
                (false, None) if removes_unused => self.remove_unused_link(name),
                (false, None) => Err(io::ErrorKind::WouldBlock.into()),
            };
            match result {
                Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => remaining.links += 1,
                result => result?,
            }
        }

        // An image whose link is gone is still needed by a running guest, and by a disk for which Nova has no file.
        for name in self.backing_files()? {
            let instances = users.get(&nova_cache_file_name(name.id));
            let is_only_copy = instances.is_some()
                && self.is_started(name)
                && self.base.entry(name.id)? == Entry::Absent;
            if !self.is_complete(name) && (is_only_copy || chunk_map::is_open(&self.layout, name)?)
            {
                needed.insert(name, instances.cloned().unwrap_or_default());
            }
        }

        remaining.images = self.read_progress(needed);
        Ok(remaining)
    }

    fn read_progress(&self, needed: BTreeMap<ImageName, BTreeSet<String>>) -> Vec<Pending> {
        let images = needed.into_iter().map(|(name, instances)| {
            let (size, missing_bytes) = self.size_and_missing_bytes(name).unwrap_or_default();
            Pending {
                name,
                instances,
                size,
                missing_bytes,
            }
        });
        images.collect()
    }

    /// Fails with `WouldBlock` if Nova holds its lock for the entry, or has just made a disk from it.
    fn remove_unused_link(&self, name: ImageName) -> io::Result<()> {
        let locked = self.base.lock_image_entry(name.id)?;
        if locked.entry()? != Entry::Link(name) {
            return Ok(());
        }
        // Without a backing file, Nova cannot have opened the link.
        if self.layout.backing_file(name).try_exists()?
            && find_instances_by_backing_file(&self.base.instances)?
                .contains_key(&nova_cache_file_name(name.id))
        {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        locked.remove()
    }
}

/// Opens and closes each link, on another thread because a suspended mount would block an open for ever.
fn open_each(links: Vec<PathBuf>, timeout: Duration) -> io::Result<()> {
    let (done, has_ended) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        for path in links {
            drop(File::open(path));
        }
        done.send(())
    })?;
    let _ = has_ended.recv_timeout(timeout);
    Ok(())
}
