//! Recognizes the disks that Nova refuses as a raw download, although the inspector takes them for raw. Nova accepts the
//! same disks inside a qcow2 file.

use crate::{FormatError, gpt};

/// Nova tries to read this many bytes as a VMDK descriptor if the first sector is text.
const DESCRIPTOR_BYTES: usize = 4096;

/// Fails if Nova would refuse a raw disk that starts with `head`, which must have the first 4 KiB.
pub fn check_raw_download(head: &[u8]) -> Result<(), FormatError> {
    let refuse = |reason: &str| {
        Err(FormatError(format!(
            "Nova would refuse its disk in raw format, because {reason}"
        )))
    };

    // Unlike the inspector, Nova also looks for a table in a kernel, in NTFS and in exFAT.
    if let Some(Err(violation)) = gpt::check_boot_sector(head) {
        return refuse(violation.reason);
    }

    let is_text = |byte: &u8| matches!(byte, b'\t'..=b'\r' | 0x1c..=b'~');
    let mut descriptor = head
        .iter()
        .take(DESCRIPTOR_BYTES)
        .take_while(|byte| **byte != 0);
    if head.iter().take(512).all(is_text) && !descriptor.all(u8::is_ascii) {
        return refuse("it starts like a damaged VMDK descriptor");
    }
    Ok(())
}
