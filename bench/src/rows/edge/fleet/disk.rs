//! The fleet's image, a compressed qcow2 file, and the reads of a boot from it. The guest takes no time of its own.

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::OFlags;
use serde_json::{Value, json};

use crate::{Options, process, rows::edge::nodes::Node};

const MIB: usize = 1 << 20;
const CLUSTER_BYTES: usize = 64 << 10;

/// Two thirds of each cluster are random and the rest is zeros, so the file has about 32 MiB.
const DISK_BYTES: usize = 48 * MIB;
const RANDOM_BYTES_PER_CLUSTER: usize = 42 << 10;

/// After the first cluster, a boot reads these clusters of each of these mebibytes. The places are too far apart for a
/// read-ahead, and each lies within one chunk of the file.
const BOOT_PLACES: [usize; 4] = [27, 9, 42, 18];
const BOOT_CLUSTERS: [usize; 4] = [11, 2, 14, 6];

/// The alignment of a buffer for direct I/O.
const PAGE_BYTES: usize = 4096;

pub(crate) struct Disk {
    raw: Vec<u8>,
    file: PathBuf,
    pub(crate) file_bytes: u64,
}

impl Disk {
    pub(crate) fn create(options: &Options) -> Result<Self> {
        process::install("qemu-img", &["qemu-utils"])?;
        let mut raw = vec![0; DISK_BYTES];
        let mut random = File::open("/dev/urandom")?;
        for cluster in raw.chunks_mut(CLUSTER_BYTES) {
            random.read_exact(&mut cluster[..RANDOM_BYTES_PER_CLUSTER])?;
        }

        let [source, file] = ["fleet.raw", "fleet.qcow2"].map(|name| options.dir.join(name));
        fs::write(&source, &raw)?;
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-c", "-f", "raw", "-O", "qcow2"]);
        process::run(convert.arg(&source).arg(&file))?;
        fs::remove_file(source)?;
        Ok(Self {
            raw,
            file_bytes: fs::metadata(&file)?.len(),
            file,
        })
    }

    /// Uploads the file as a public image, and returns its ID.
    pub(super) fn publish(&self, node: &Node) -> Result<String> {
        let record =
            json!({"disk_format": "qcow2", "container_format": "bare", "visibility": "public"});
        node.host.enter(|| {
            let body = record.to_string().into_bytes();
            let (_, created) =
                node.api
                    .exchange("POST", "/v2/images", "application/json", &body)?;
            let created: Value = serde_json::from_slice(&created)?;
            let id = created["id"].as_str().context("no id in the response")?;
            node.api.upload(id, &self.file)?;
            Ok(id.to_owned())
        })
    }

    /// Looks for `entry` as Nova does, reads it as a booting guest does, and returns the open file.
    pub(super) fn boot(&self, entry: &Path) -> Result<File> {
        let is_found = (0..2).any(|_| entry.exists());
        ensure!(is_found, "Nova would download {}", entry.display());
        let disk = File::options()
            .read(true)
            .custom_flags(OFlags::DIRECT.bits().cast_signed())
            .open(entry)?;

        let mut memory = vec![0_u8; PAGE_BYTES + CLUSTER_BYTES];
        let aligned = memory.as_ptr().align_offset(PAGE_BYTES);
        let buffer = &mut memory[aligned..][..CLUSTER_BYTES];
        let mut offsets = vec![0];
        for place in BOOT_PLACES {
            offsets.extend(BOOT_CLUSTERS.map(|cluster| place * MIB + cluster * CLUSTER_BYTES));
        }
        for offset in offsets {
            disk.read_exact_at(buffer, offset as u64)?;
            let is_right = self.raw[offset..].starts_with(buffer);
            ensure!(is_right, "wrong data at {offset} of {}", entry.display());
        }
        Ok(disk)
    }

    /// Fails unless the file at `path` is the raw disk.
    pub(super) fn verify_copy(&self, path: &Path) -> Result<()> {
        let is_right = fs::read(path)? == self.raw;
        ensure!(is_right, "wrong data in {}", path.display());
        Ok(())
    }
}
