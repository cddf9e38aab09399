//! Decides which file of an archive is the disk, by size and content. File names appear only in error messages.
//!
//! A large file is the disk, provided that no other file is large or has a disk's magic number. An archive without a
//! large file must have only one file, or only one that could be a disk.

use std::io::{self, Read};

use super::{Content, read_at_most, user_facing_io_error};

/// Maximum size of a file that may accompany a disk, such as a README or a signature.
const MAX_SMALL_BYTES: u64 = 1 << 20;
/// How many bytes of a small file are examined to decide whether it could be a disk. Shorter files, such as signatures,
/// need a magic number to count as a disk.
const HEAD_BYTES: u64 = 4096;
const MAX_NAMES_SHOWN: usize = 5;
const MAX_NAME_CHARS: usize = 100;

/// Offset and magic number of qcow, QED, VMDK, VHDX, VHD, VDI, LUKS and a partition table.
const DISK_FORMATS: [(usize, &[u8]); 8] = [
    (0, b"QFI\xfb"),
    (0, b"QED\0"),
    (0, b"KDMV"),
    (0, b"vhdxfile"),
    (0, b"conectix"),
    (64, b"\x7f\x10\xda\xbe"),
    (0, b"LUKS\xba\xbe"),
    (510, b"\x55\xaa"),
];

/// Receives the content of the disk and its declared size, and reads the content to its end.
pub(super) type DiskHandler<'a> = &'a mut dyn FnMut(&mut dyn Read, u64) -> io::Result<()>;

/// Examines the files of an archive in one pass, and passes the disk to a handler.
pub(super) struct DiskSelector<'a> {
    handle: DiskHandler<'a>,
    /// The names of all files.
    files: Vec<String>,
    /// The names of the files that are large or have a disk's magic number.
    disks: Vec<String>,
    /// The names of the small files that could be a disk.
    candidates: Vec<String>,
    /// The content of the first small file that could be a disk or, until there is one, of the archive's first file.
    kept: Vec<u8>,
    has_large_file: bool,
}

impl<'a> DiskSelector<'a> {
    pub(super) fn new(handle: DiskHandler<'a>) -> Self {
        Self {
            handle,
            files: Vec::new(),
            disks: Vec::new(),
            candidates: Vec::new(),
            kept: Vec::new(),
            has_large_file: false,
        }
    }

    /// Examines the next file. A large file goes to the handler at once, because it cannot be kept in memory.
    pub(super) fn examine_entry(
        &mut self,
        name: String,
        size: u64,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        self.files.push(name.clone());
        if is_large_archive_entry(size) {
            self.has_large_file = true;
            self.disks.push(name);
            reject_multiple_disks(&self.disks)?;
            return (self.handle)(data, size);
        }
        let mut head = read_at_most(data, HEAD_BYTES)?;
        let has_magic = DISK_FORMATS
            .iter()
            .any(|&(at, magic)| head.get(at..).is_some_and(|rest| rest.starts_with(magic)));
        if has_magic {
            self.disks.push(name.clone());
            reject_multiple_disks(&self.disks)?;
        }
        let is_candidate = has_magic
            || Content::from_magic(&head) != Content::Plain
            || (size >= HEAD_BYTES && !is_text(&head));
        if self.candidates.is_empty() && (is_candidate || self.files.len() == 1) {
            head.extend(read_at_most(data, MAX_SMALL_BYTES)?);
            if head.len() as u64 != size {
                return Err(io::Error::other("a file does not have its stated size"));
            }
            self.kept = head;
        }
        if is_candidate {
            self.candidates.push(name);
        }
        Ok(())
    }

    /// Ends the archive. If it had no large file, passes the only possible disk to the handler, or fails.
    pub(super) fn finish(self) -> io::Result<()> {
        if self.has_large_file {
            return Ok(());
        }
        reject_multiple_disks(&self.candidates)?;
        if self.candidates.is_empty() && self.files.len() != 1 {
            let files = format_truncated_name_list(&self.files);
            let message = format!("The archive holds no disk. Its files: {files}.");
            return Err(user_facing_io_error(message));
        }
        (self.handle)(&mut self.kept.as_slice(), self.kept.len() as u64)
    }
}

pub(super) fn is_large_archive_entry(size: u64) -> bool {
    size > MAX_SMALL_BYTES
}

/// Shortens and quotes a file name for a message.
pub(super) fn truncate_and_quote_name(name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name);
    let name: String = name.chars().take(MAX_NAME_CHARS).collect();
    format!("{name:?}")
}

/// Fails if `disks`, the names of the archive's files that could be the disk, has more than one entry.
pub(super) fn reject_multiple_disks(disks: &[String]) -> io::Result<()> {
    if disks.len() <= 1 {
        return Ok(());
    }
    Err(user_facing_io_error(format!(
        "The archive must hold exactly one disk, but several files could be one: {}.",
        format_truncated_name_list(disks)
    )))
}

fn format_truncated_name_list(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES_SHOWN) {
        Some((shown, rest)) if !rest.is_empty() => {
            format!("{} and {} more", shown.join(", "), rest.len())
        }
        _ if names.is_empty() => "none".to_owned(),
        _ => names.join(", "),
    }
}

/// Returns true for UTF-8 without control characters other than white space. The last character may be cut off.
fn is_text(head: &[u8]) -> bool {
    let is_invalid = str::from_utf8(head).is_err_and(|error| error.error_len().is_some());
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    !is_invalid && !head.iter().any(is_control)
}
