//! The format checks that Nova makes when it downloads an image, and skips for a file that is already in its cache.
//!
//! Nova detects the format of a cached file from its content. Data that is declared as raw but looks like another
//! format must therefore never get there, whatever `[image_format]` allows for uploads.

use glimpse_config::Config;
use glimpse_format::{FormatError, InspectionRules, Inspector};

use super::catalog::Offer;
use crate::mount::layout::ImageName;

pub(super) const RAW: &str = "raw";
pub(super) const QCOW2: &str = "qcow2";

/// How files start that QEMU detects as Bochs, cloop, Parallels or old VMDK images. The inspector takes them for raw.
const OTHER_QEMU_FORMATS: [&[u8]; 5] = [
    b"Bochs Virtual HD Image",
    b"#!/bin/sh\n#V2.0 Format",
    b"WithoutFreeSpace",
    b"WithouFreSpacExt",
    b"COWD",
];

/// Returns QEMU's name for the format of data with this `disk_format`, or `None` if the edge leaves the format to Nova.
pub(super) fn qemu_format(disk_format: &str) -> Option<&'static str> {
    match disk_format {
        RAW | "iso" => Some(RAW),
        other => [QCOW2, "vmdk", "vdi", "vhdx"]
            .into_iter()
            .find(|known| *known == other),
    }
}

/// Returns the name of the backing file that holds the raw disk of the qcow2 image `source`. One name always means the
/// same bytes, so no edge can write qcow2 chunks into that file, not even release a56125f0 after a rollback.
pub(super) fn raw_disk_name(source: ImageName) -> ImageName {
    let tag = blake3::derive_key("glimpse 2026 raw disk of qcow2 v1", &source.tag);
    ImageName::new(source.id, &tag)
}

impl Offer {
    /// Returns true if Nova's file has another format than the image's data.
    pub(super) fn needs_conversion(&self) -> bool {
        self.format != self.source_format
    }

    /// Returns the name of the backing file that the image gets if it is lazy.
    pub(super) fn backing_file_name(&self) -> ImageName {
        if self.needs_conversion() {
            raw_disk_name(self.name)
        } else {
            self.name
        }
    }
}

/// Checks that a stream is in its declared format and refers to no other file.
pub(super) struct FormatCheck {
    inspector: Inspector,
    disk_format: String,
    is_at_start: bool,
}

impl FormatCheck {
    pub(super) fn new(config: &Config, disk_format: &str) -> Self {
        let inspector = Inspector::new(InspectionRules {
            disk_format: disk_format.to_owned(),
            container_format: "bare".to_owned(),
            vmdk_allowed_types: config.image_format.vmdk_allowed_types.clone(),
            require_match: true,
            gpt_nonfatal: config.image_format.gpt_safety_checks_nonfatal.clone(),
        });
        Self {
            inspector,
            disk_format: disk_format.to_owned(),
            is_at_start: true,
        }
    }

    /// Feeds the next chunk. Fails as soon as the data is certain to be refused.
    pub(super) fn update(&mut self, chunk: &[u8]) -> Result<(), FormatError> {
        let is_first = std::mem::take(&mut self.is_at_start);
        if is_first
            && OTHER_QEMU_FORMATS
                .iter()
                .any(|magic| chunk.starts_with(magic))
        {
            let reason = "its data is in a format that Nova does not accept";
            return Err(FormatError(reason.to_owned()));
        }
        self.inspector.update(chunk)
    }

    /// Ends the stream. Fails unless the detected format is the declared one. A partition table counts as raw.
    pub(super) fn finish(self) -> Result<(), FormatError> {
        let found = self.inspector.finish()?.format;
        let declared = self.disk_format;
        if found == declared || (declared == RAW && found == "gpt") {
            Ok(())
        } else {
            Err(FormatError(format!(
                "its disk_format is {declared}, but its data is {found}"
            )))
        }
    }
}

/// Checks a raw or qcow2 image by its first chunk, which holds everything that identifies these formats.
pub(super) fn check_first_chunk_format(
    config: &Config,
    disk_format: &str,
    chunk: &[u8],
) -> Result<(), FormatError> {
    let mut check = FormatCheck::new(config, disk_format);
    check.update(chunk)?;
    check.finish()
}
