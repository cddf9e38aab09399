//! Nova's own code for instance disks and for its image cache, which `scripts/spawn.py` calls.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use glimpse_tests::Node;
use serde_json::Value;
use sha1::{Digest as _, Sha1};
use tempfile::TempDir;
use tokio::{process::Command, time::timeout};

use crate::{path_from_env, script_path};

/// The timeout for one run of Nova. It is generous because only failing tests reach it.
const NOVA_TIMEOUT: Duration = Duration::from_secs(180);

/// A Nova with an instances directory of its own.
pub(crate) struct Compute {
    instances: TempDir,
    force_raw_images: bool,
}

/// The root disk of an instance.
pub(crate) struct InstanceDisk {
    /// The qcow2 overlay.
    pub(crate) path: PathBuf,
    pub(crate) backing_file: PathBuf,
    pub(crate) backing_format: String,
    /// Whether Nova downloaded the image to make this disk.
    pub(crate) was_downloaded: bool,
}

impl Compute {
    pub(crate) fn new(force_raw_images: bool) -> Self {
        // QEMU needs O_DIRECT, which a tmpfs may lack, and the edge's socket needs a short path.
        let parent = fs::canonicalize("/var/tmp").unwrap();
        Self {
            instances: TempDir::with_prefix_in("glimpse-nova-", parent).unwrap(),
            force_raw_images,
        }
    }

    pub(crate) fn instances(&self) -> &Path {
        self.instances.path()
    }

    /// Returns the path at which Nova caches an image.
    pub(crate) fn entry(&self, id: &str) -> PathBuf {
        let digest = Sha1::digest(id.as_bytes());
        let name: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        self.instances().join("_base").join(name)
    }

    /// Makes the disk of a new instance. If the image is not in its cache, Nova downloads it from `image_api`.
    pub(crate) async fn make_disk(&self, image_api: &Node, id: &str) -> InstanceDisk {
        let endpoint = format!("http://{}", image_api.address());
        let conversion = if self.force_raw_images {
            "--force-raw-images"
        } else {
            "--no-force-raw-images"
        };
        let report = self
            .run(&["disk", "--endpoint", &endpoint, conversion, id])
            .await;
        let text = |field: &str| report[field].as_str().unwrap().to_owned();
        InstanceDisk {
            path: text("disk").into(),
            backing_file: text("base").into(),
            backing_format: text("backing_format"),
            was_downloaded: report["downloaded"].as_bool().unwrap(),
        }
    }

    /// Runs one pass of Nova's image cache manager, and returns the entries that it removed.
    pub(crate) async fn manage_cache(&self) -> BTreeSet<PathBuf> {
        let report = self.run(&["manage"]).await;
        let base = self.instances().join("_base");
        let names = report["removed"].as_array().unwrap();
        names
            .iter()
            .map(|name| base.join(name.as_str().unwrap()))
            .collect()
    }

    async fn run(&self, arguments: &[&str]) -> Value {
        let mut nova = Command::new(path_from_env("GLIMPSE_NOVA_PYTHON"));
        nova.arg(script_path("spawn.py"))
            .args(arguments)
            .arg("--instances")
            .arg(self.instances())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = timeout(NOVA_TIMEOUT, nova.output()).await;
        let output = output.expect("Nova ends in time").unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {log}");
        let printed = String::from_utf8_lossy(&output.stdout);
        serde_json::from_str(printed.lines().last().unwrap()).unwrap()
    }
}

impl InstanceDisk {
    pub(crate) fn delete_instance(&self) {
        fs::remove_dir_all(self.path.parent().unwrap()).unwrap();
    }
}
