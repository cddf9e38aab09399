//! A compute host with Nova, an edge and the edge's mount, and the upstream node behind a link that a test can pause.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::Stdio,
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_tests::{Fault, FaultProxy, Node, Setup, Signal, command, eventually};
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::process::Child;

use crate::{compute::Compute, guest::Guest};

pub(crate) const MIB: usize = 1 << 20;

/// The bytes that may cross the link in one step of [`Host::release_some_data`].
const STEP_BYTES: u64 = 128 << 10;

/// The time between two steps while the guest waits for data, and while it does not.
const WAITING_STEP_INTERVAL: Duration = Duration::from_millis(5);
const IDLE_STEP_INTERVAL: Duration = Duration::from_secs(1);

/// The edge treats a public image according to its name, and leaves all others to Nova.
const RULES: &str =
    "rules = [{ name = 'lazy', mode = 'lazy' }, { name = 'seeded', mode = 'seed' }]";

/// The fields are dropped in this order, so the instances directory is removed last.
pub(crate) struct Host {
    mounts: Vec<Child>,
    pub(crate) edge: Node,
    pub(crate) link: FaultProxy,
    pub(crate) upstream: Node,
    pub(crate) nova: Compute,
    last_step: Instant,
}

/// An image that the edge offers lazily.
pub(crate) struct LazyImage {
    /// The edge's sparse copy, which the mount serves.
    backing_file: File,
    data: Bytes,
}

/// Makes an edge fill `nova`'s image cache. `rules` is a TOML assignment to the key `rules`.
pub(crate) fn edge_setup(setup: Setup, nova: &Compute, rules: &str) -> Setup {
    let mut rules: toml::Table = rules.parse().unwrap();
    setup
        .set(
            "edge.nova.instances_path",
            nova.instances().to_str().unwrap(),
        )
        .set("edge.nova.nova_config", "")
        .set("edge.nova.min_free_space", 0)
        .set("edge.nova.images", rules.remove("rules").unwrap())
}

impl Host {
    pub(crate) async fn start(force_raw_images: bool) -> Self {
        Self::start_with_edge(Setup::on_disk(), force_raw_images).await
    }

    pub(crate) async fn start_with_edge(setup: Setup, force_raw_images: bool) -> Self {
        let upstream = Node::start().await;
        let nova = Compute::new(force_raw_images);
        let link = FaultProxy::start(upstream.address(), Fault::Cut, 0, 0).await;
        let edge = edge_setup(setup, &nova, RULES)
            .set("cache.size", "256MiB")
            .set("edge.upstream", link.url())
            // A paused link is slow, but not down.
            .set("edge.health_timeout", "2m")
            // With more, chunks that the guest has not asked for would use up most of each step.
            .set("edge.link.max_parallel", 2)
            .set("edge.nova.force_raw_images", force_raw_images)
            .set("edge.nova.poll_interval", "500ms")
            .set("edge.nova.completion_delay", "0s")
            .prepare();
        let mut host = Self {
            mounts: Vec::new(),
            edge,
            link,
            upstream,
            nova,
            last_step: Instant::now(),
        };
        host.start_mount().await;
        host.edge.restart().await;
        host
    }

    /// Starts a mount. Earlier ones keep running.
    pub(crate) async fn start_mount(&mut self) {
        let folder = self.edge.folder();
        let log = File::options()
            .create(true)
            .append(true)
            .open(folder.join("mount.log"))
            .unwrap();
        let mount = command(
            folder,
            &["mount", "--nova", "--config", "glimpse.toml"],
            &[],
        )
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn();
        self.mounts.push(mount.unwrap());
        eventually("the view is mounted", async || {
            (self.mount_log().matches("Mounted ").count() == self.mounts.len()).then_some(())
        })
        .await;
    }

    /// Stops the mount and starts another, as `systemctl stop` and `systemctl start` do. Open files stay with the old one.
    pub(crate) async fn restart_mount(&mut self) {
        kill_process(self.mount_pid(), Signal::TERM).unwrap();
        eventually("the view is unmounted", async || {
            self.mount_log().contains("unmounted;").then_some(())
        })
        .await;
        self.start_mount().await;
    }

    /// Returns the process of the latest mount.
    pub(crate) fn mount_pid(&self) -> Pid {
        let id = self.mounts.last().unwrap().id().unwrap();
        Pid::from_raw(id.cast_signed()).unwrap()
    }

    fn mount_log(&self) -> String {
        fs::read_to_string(self.edge.folder().join("mount.log")).unwrap_or_default()
    }

    /// Returns the path of a directory below the edge's own in the instances directory.
    pub(crate) fn own_directory(&self, name: &str) -> PathBuf {
        self.nova.instances().join(".glimpse").join(name)
    }

    /// Uploads a public image to the upstream, and returns its ID.
    pub(crate) async fn upload(&self, name: &str, format: &str, data: &Bytes) -> String {
        let attributes = json!({"name": name, "disk_format": format, "visibility": "public"});
        self.upstream
            .client()
            .create_active(attributes, data.clone())
            .await
    }

    /// Uploads an image with the name "lazy" or "seeded", and returns its ID once it is in Nova's cache.
    pub(crate) async fn upload_to_nova_cache(
        &self,
        name: &str,
        format: &str,
        data: &Bytes,
    ) -> String {
        let id = self.upload(name, format, data).await;
        let entry = self.nova.entry(&id);
        eventually("the image is offered", async || {
            entry.symlink_metadata().ok()
        })
        .await;
        assert_eq!(entry.is_symlink(), name == "lazy");
        id
    }

    /// Looks for an image's entry as Nova does before a boot: twice. That waits for the link, whose proxy runs on the
    /// test's thread.
    pub(crate) async fn nova_finds(&self, id: &str) -> bool {
        let entry = self.nova.entry(id);
        let look = move || (0..2).any(|_| entry.exists());
        tokio::task::spawn_blocking(look).await.unwrap()
    }

    /// Waits until Nova's cache has a link for the image, or until it has none.
    pub(crate) async fn wait_for_link(&self, id: &str, exists: bool) {
        eventually(&format!("{id} has a link: {exists}"), async || {
            (self.nova.entry(id).is_symlink() == exists).then_some(())
        })
        .await;
    }

    /// Waits until the edge has updated Nova's cache `count` more times.
    pub(crate) async fn wait_for_updates(&self, count: u32) {
        self.check_during_updates(count, async || ()).await;
    }

    /// Repeats `check` until the edge has updated Nova's cache `count` more times.
    pub(crate) async fn check_during_updates(&self, count: u32, check: impl AsyncFn()) {
        let updates = async || self.edge.metric("edge_nova_updates_total").await;
        let wanted = updates().await + f64::from(count);
        eventually("further updates", async || {
            check().await;
            (updates().await >= wanted).then_some(())
        })
        .await;
    }

    /// Waits until the edge has removed its files of all images.
    pub(crate) async fn wait_for_removal_of_files(&self) {
        eventually("the edge's files are removed", async || {
            let files = fs::read_dir(self.own_directory("images")).unwrap();
            (files.count() == 0).then_some(())
        })
        .await;
    }

    /// Returns the path of the edge's copy of an image that has a link.
    pub(crate) fn backing_file(&self, id: &str) -> PathBuf {
        let target = fs::read_link(self.nova.entry(id)).unwrap();
        self.own_directory("images")
            .join(target.file_name().unwrap())
    }

    /// Opens the backing file of a link that has been looked up. `data` is what was uploaded.
    pub(crate) fn lazy_image(&self, id: &str, data: &Bytes) -> LazyImage {
        LazyImage {
            backing_file: File::open(self.backing_file(id)).unwrap(),
            data: data.clone(),
        }
    }

    /// Lets a little data cross the link, and then pauses it. Called in a loop, it makes the link fast while the guest
    /// waits for the view and very slow otherwise, so the edge cannot run far ahead of a guest on any machine.
    pub(crate) async fn release_some_data(&mut self, guest: &Guest) {
        let is_waiting = !guest
            .blocked_reads(&self.own_directory("images"))
            .is_empty();
        if is_waiting || self.last_step.elapsed() >= IDLE_STEP_INTERVAL {
            self.link.pause_after(STEP_BYTES);
            self.last_step = Instant::now();
        }
        tokio::time::sleep(WAITING_STEP_INTERVAL).await;
    }

    /// Returns a chunk that the guest is blocked on, and that is not in the backing file.
    pub(crate) fn awaited_chunk(&self, guest: &Guest, image: &LazyImage) -> Option<usize> {
        let reads = guest.blocked_reads(&self.own_directory("images"));
        let chunks = image.data.len().div_ceil(MIB);
        (reads.into_iter())
            .flat_map(|read| {
                read.start as usize / MIB..(read.end as usize).div_ceil(MIB).min(chunks)
            })
            .find(|chunk| !image.has_chunk(*chunk))
    }

    /// Lifts the limit on the link, and checks that the image's link becomes a plain file with the right data.
    pub(crate) async fn complete(&mut self, id: &str, data: &Bytes) {
        self.link.pause_after(u64::MAX);
        let entry = self.nova.entry(id);
        eventually("a file replaces the link", async || {
            entry.symlink_metadata().ok().filter(fs::Metadata::is_file)
        })
        .await;
        assert!(
            fs::read(&entry).unwrap() == *data,
            "the file has wrong data"
        );
        assert!(
            self.mounts
                .last_mut()
                .unwrap()
                .try_wait()
                .unwrap()
                .is_none(),
            "the mount has ended"
        );
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- the mount's log\n{}\n---", self.mount_log());
        }
        let mut umount = std::process::Command::new("umount");
        // `--force` ends the connection, so that no standby goes on serving a read that a failed test has left.
        umount
            .args(["--force", "--lazy"])
            .arg(self.own_directory("view"));
        umount.stderr(Stdio::null()).status().ok();
    }
}

impl LazyImage {
    /// Returns whether the backing file has the chunk's data. A chunk of zeros is never missing.
    pub(crate) fn has_chunk(&self, chunk: usize) -> bool {
        self.has_bytes(chunk * MIB, MIB)
    }

    /// Returns whether the backing file has the `length` bytes at `offset`, or as many as the image has.
    pub(crate) fn has_bytes(&self, offset: usize, length: usize) -> bool {
        let wanted = &self.data[offset..self.data.len().min(offset + length)];
        let mut found = vec![0; wanted.len()];
        self.backing_file
            .read_exact_at(&mut found, offset as u64)
            .unwrap();
        found == wanted
    }
}
