//! The `fuse-read` benchmark compares reads from Glimpse's two FUSE views with reads from nbdfuse, which gets the same
//! data from nbdkit's file plugin.
//!
//! Each side has the data in memory, but `O_DIRECT` keeps the kernel from caching the FUSE file, so every read reaches
//! the file system's process. One reader waits for each read, and verifies it while the clock is stopped.
//!
//! Nova's view is an exception in the sequential row: it reads a completed image from the disk.

use std::{
    fs::File,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use glimpse_base::random::Random;
use rustix::fs::OFlags;

use super::{compute::ComputeHost, images::FileImage, mounts::ScratchDir, tools};
use crate::{
    Options,
    process::Process,
    row::{PassCriterion, Row},
    rows::{
        edge::{
            MIB, measure_interleaved,
            network::Host,
            nodes::{ALL_ADMINS, Node},
            wait_until,
        },
        object_file,
    },
};

const PAGE_BYTES: usize = 4096;
const NBDKIT_FILE_PLUGIN: &str =
    "unpacked/usr/lib/x86_64-linux-gnu/nbdkit/plugins/nbdkit-file-plugin.so";

struct ReadPattern {
    name: &'static str,
    length: u64,
    is_random: bool,
}

const SEQUENTIAL: ReadPattern = ReadPattern {
    name: "sequential 1 MiB",
    length: MIB,
    is_random: false,
};

const RANDOM: ReadPattern = ReadPattern {
    name: "random 64 KiB",
    length: 64 << 10,
    is_random: true,
};

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let nbd_tools = tools::qemu_and_nbd(options)?;
    let upstream = Node::start_upstream(options, Host::LOCAL, ALL_ADMINS)?;
    // The data is random, so no side can answer a read from a hole.
    let image = FileImage::upload(
        &upstream.host,
        upstream.api,
        "random",
        &object_file(options)?,
    )?;
    let compute = ComputeHost::start_lazy(options, Host::LOCAL, &upstream, &image)?;

    let ours = ScratchDir::new(options, "mount")?;
    let mut command = Command::new(&options.glimpse);
    // The caller's `OS_` variables must not make the mount log in to a real cloud.
    command.env_clear();
    command.arg("mount").arg(ours.path.join("view"));
    command.arg(format!("--endpoint=http://{}", compute.edge.api.address()));
    let _mount = ours.mount(command, "view")?;
    let by_id = ours.path.join("view/by-id").join(&image.id);
    wait_until("the image in the mount", || Ok(by_id.exists()))?;

    let theirs = ScratchDir::new(options, "nbdfuse")?;
    let _peer = start_nbdfuse(&nbd_tools, &theirs, &image.file)?;

    // Like a running guest, the benchmark keeps its FUSE file open when a plain file replaces the link in `_base`.
    let files = [
        open_direct(&compute.base_image_path()?)?,
        open_direct(&by_id)?,
        open_direct(&theirs.path.join("view/nbd"))?,
    ];
    for file in &files {
        for _ in 0..2 {
            SEQUENTIAL.measure(file, &image, Duration::ZERO)?;
        }
    }
    wait_until("the edge to complete the image", || {
        Ok(compute
            .base_image_path()
            .is_ok_and(|path| !path.is_symlink()))
    })?;

    let time = Duration::from_secs_f64(options.seconds());
    let mut rows = Vec::new();
    for pattern in [SEQUENTIAL, RANDOM] {
        let [view, mount, nbdfuse] =
            measure_interleaved(options, &files, |file| pattern.measure(file, &image, time))?;
        for (side, rates, bar) in [
            ("Nova's view", view, PassCriterion::AtLeast(1.5)),
            ("glimpse mount DIR", mount, PassCriterion::Informational),
        ] {
            let what = format!("{} reads, {side}, nbdfuse", pattern.name);
            rows.push(Row::new("fuse-read", what, "MiB/s", &rates, &nbdfuse, bar));
        }
    }
    Ok(rows)
}

/// Serves `file` with nbdkit, and mounts it as `view/nbd` in `dir`. With a Unix socket, nbdfuse opens several
/// connections.
fn start_nbdfuse(nbd_tools: &Path, dir: &ScratchDir, file: &Path) -> Result<[Process; 2]> {
    let [socket, pid_file] = ["socket", "pid"].map(|name| dir.path.join(name));
    let log = dir.path.with_extension("nbdkit.log");
    let mut command = Command::new(nbd_tools.join("run"));
    command
        .args(["nbdkit", "--foreground", "--readonly", "--unix"])
        .arg(&socket);
    command.arg("--pidfile").arg(&pid_file);
    command.arg(nbd_tools.join(NBDKIT_FILE_PLUGIN)).arg(file);
    let mut nbdkit = Process::start(command, &log)?;
    wait_until("nbdkit", || {
        nbdkit.ensure_running(&log).map(|()| pid_file.exists())
    })?;

    let mut command = Command::new(nbd_tools.join("run"));
    command
        .args(["nbdfuse", "--readonly"])
        .arg(dir.path.join("view"));
    command.arg("--unix").arg(socket);
    Ok([dir.mount(command, "view")?, nbdkit])
}

fn open_direct(path: &Path) -> Result<File> {
    const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
    let mut direct = File::options();
    direct.read(true).custom_flags(OFlags::DIRECT.bits() as i32);
    let file = direct
        .open(path)
        .with_context(|| format!("opening {}", path.display()))?;
    let is_fuse = rustix::fs::fstatfs(&file)?.f_type == FUSE_SUPER_MAGIC;
    ensure!(is_fuse, "{} is not on a FUSE file system", path.display());
    Ok(file)
}

impl ReadPattern {
    /// Reads from `file` for at least `time`, and at least as many bytes as `image` has. Returns MiB/s.
    fn measure(&self, file: &File, image: &FileImage, time: Duration) -> Result<f64> {
        let original = File::open(&image.file)?;
        let length = self.length as usize;
        let mut expected = vec![0; length];
        let mut buffer = vec![0; length + PAGE_BYTES];
        let start = buffer.as_ptr().align_offset(PAGE_BYTES);
        let found = &mut buffer[start..start + length];
        let mut numbers = Random::new(uuid::Uuid::new_v4().as_u64_pair().0);
        let blocks = image.size / self.length;
        let mut reads = 0;
        let mut spent = Duration::ZERO;
        while spent < time || reads < blocks {
            let block = if self.is_random {
                numbers.below(blocks)
            } else {
                reads % blocks
            };
            let offset = block * self.length;
            let begun = Instant::now();
            file.read_exact_at(found, offset)?;
            spent += begun.elapsed();
            original.read_exact_at(&mut expected, offset)?;
            ensure!(*found == *expected, "WRONG BYTES from {offset} on");
            reads += 1;
        }
        Ok((reads * self.length) as f64 / MIB as f64 / spent.as_secs_f64())
    }
}
