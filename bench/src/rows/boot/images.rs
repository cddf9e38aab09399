//! Images whose data is a local file, against which everything that is read of them is compared.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::{
    api::Api,
    rows::edge::{MIB, network::Host, nodes::Node},
};

/// A public raw image.
pub(super) struct FileImage {
    pub(super) id: String,
    pub(super) name: &'static str,
    pub(super) size: u64,
    pub(super) file: PathBuf,
}

impl FileImage {
    /// Creates an image in the service `api` on `host`, and uploads `file` as its data.
    pub(super) fn upload(host: &Host, api: Api, name: &'static str, file: &Path) -> Result<Self> {
        let record = json!({"name": name, "disk_format": "raw", "container_format": "bare", "visibility": "public"});
        let body = record.to_string();
        host.enter(|| {
            let (_, created) =
                api.exchange("POST", "/v2/images", "application/json", body.as_bytes())?;
            let created: Value = serde_json::from_slice(&created)?;
            let id = created["id"].as_str().context("the new image has no ID")?;
            api.upload(id, file)?;
            Ok(Self {
                id: id.to_owned(),
                name,
                size: file.metadata()?.len(),
                file: file.to_owned(),
            })
        })
    }

    /// Downloads and verifies the image through `edge`, and returns the seconds taken.
    pub(super) fn download(&self, edge: &Node) -> Result<f64> {
        let path = format!("/v2/images/{}/file", self.id);
        let begun = Instant::now();
        self.verify(edge.client()?.start_download(&path, self.size)?)?;
        Ok(begun.elapsed().as_secs_f64())
    }

    /// Fails unless `copy` yields exactly the image's data.
    pub(super) fn verify(&self, mut copy: impl Read) -> Result<()> {
        let mut original = File::open(&self.file)?;
        let mut expected = vec![0; MIB as usize];
        let mut found = vec![0; MIB as usize];
        for offset in (0..self.size).step_by(MIB as usize) {
            let length = MIB.min(self.size - offset) as usize;
            original.read_exact(&mut expected[..length])?;
            let read = copy.read_exact(&mut found[..length]);
            read.with_context(|| format!("reading image {} at {offset}", self.id))?;
            ensure!(
                expected[..length] == found[..length],
                "WRONG BYTES in the MiB at {offset}"
            );
        }
        ensure!(
            copy.read(&mut found)? == 0,
            "WRONG BYTES after the end of the image"
        );
        Ok(())
    }
}
