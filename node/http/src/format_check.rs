//! The format checks that Nova makes when it downloads an image, and skips for a clone or a file that is in its cache.
//!
//! Nova detects the format of such a disk from its content. Data that is declared as raw but looks like another format
//! must therefore never get there, whatever `[image_format]` allows for uploads.

use glimpse_format::{FormatError, InspectionRules, Inspector};
use glimpse_protocol::image_format::ImageFormatConfig;

/// The `disk_format` of a raw disk.
pub const RAW: &str = "raw";
/// The `disk_format` of a qcow2 file.
pub const QCOW2: &str = "qcow2";

/// How files start that QEMU detects as Bochs, cloop, Parallels or old VMDK images. The inspector takes them for raw.
const OTHER_QEMU_FORMATS: [&[u8]; 5] = [
    b"Bochs Virtual HD Image",
    b"#!/bin/sh\n#V2.0 Format",
    b"WithoutFreeSpace",
    b"WithouFreSpacExt",
    b"COWD",
];

/// Checks that a stream is in its declared format and refers to no other file.
pub struct FormatCheck {
    inspector: Inspector,
    disk_format: String,
    is_at_start: bool,
}

impl FormatCheck {
    /// Starts the check of data that is declared as `disk_format`.
    pub fn new(config: &ImageFormatConfig, disk_format: &str) -> Self {
        let inspector = Inspector::new(InspectionRules {
            disk_format: disk_format.to_owned(),
            container_format: "bare".to_owned(),
            vmdk_allowed_types: config.vmdk_allowed_types.clone(),
            require_match: true,
            gpt_nonfatal: config.gpt_safety_checks_nonfatal.clone(),
        });
        Self {
            inspector,
            disk_format: disk_format.to_owned(),
            is_at_start: true,
        }
    }

    /// Feeds the next chunk. Fails as soon as the data is certain to be refused.
    pub fn update(&mut self, chunk: &[u8]) -> Result<(), FormatError> {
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
    pub fn finish(self) -> Result<(), FormatError> {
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
pub fn check_first_chunk_format(
    config: &ImageFormatConfig,
    disk_format: &str,
    chunk: &[u8],
) -> Result<(), FormatError> {
    let mut check = FormatCheck::new(config, disk_format);
    check.update(chunk)?;
    check.finish()
}
