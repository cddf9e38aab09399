//! Finds the one disk in a zip or tar archive. Nothing is extracted by name, and no link is followed.

use std::{
    cell::Cell,
    collections::VecDeque,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    ops::Range,
};

use zip::{ZipReadOptions, read::Config, unstable::read::ZipIterable};

use super::{
    selector::{
        DiskHandler, DiskSelector, is_large_archive_entry, reject_multiple_disks,
        truncate_and_quote_name,
    },
    user_facing_io_error,
};

const MAX_ENTRIES: usize = 1000;
/// Maximum total size of the long names, extended attributes and sparse map of one tar entry, which are held in memory.
const MAX_TAR_HEADER_BYTES: u64 = 1 << 20;
const TAR_BLOCK_BYTES: u64 = 512;

pub(super) fn extract_disk_from_zip(file: &File, handle: DiskHandler<'_>) -> io::Result<()> {
    // Unlike `ZipArchive`, this does not allocate in proportion to the number of entries that the archive claims.
    let mut directory = ZipIterable::try_new(BufReader::new(file), Config::default())?;
    if directory.len() > MAX_ENTRIES {
        return Err(too_many_entries_error());
    }
    let mut entries = Vec::new();
    let mut large = Vec::new();
    let mut compressed_bytes = 0_u64;
    for entry in directory.files()? {
        let entry = entry?;
        if !entry.is_file() {
            continue;
        }
        if entry.encrypted() {
            return Err(user_facing_io_error("The zip archive is encrypted."));
        }
        if is_large_archive_entry(entry.size()) {
            large.push(truncate_and_quote_name(entry.name_raw()));
        }
        compressed_bytes = compressed_bytes.saturating_add(entry.compressed_size());
        entries.push(entry);
    }

    // Entries that share their data would each decode it again.
    if compressed_bytes > file.metadata()?.len() {
        return Err(user_facing_io_error(
            "The zip archive is damaged: its entries are larger than the archive.",
        ));
    }
    // Fail now if the archive has several large files, before any time is spent expanding the first.
    reject_multiple_disks(&large)?;
    let mut selector = DiskSelector::new(handle);
    for entry in entries {
        let name = truncate_and_quote_name(entry.name_raw());
        let size = entry.size();
        let mut reader = BufReader::new(file);
        let mut content = entry.with_reader(&mut reader, ZipReadOptions::new())?;
        selector.examine_entry(name, size, &mut content)?;
    }
    selector.finish()
}

pub(super) fn extract_disk_from_tar(
    input: &mut dyn Read,
    handle: DiskHandler<'_>,
) -> io::Result<()> {
    let budget = Cell::new(MAX_TAR_HEADER_BYTES);
    let mut archive = tar::Archive::new(Budgeted {
        inner: input,
        budget: &budget,
    });
    let mut selector = DiskSelector::new(handle);
    for (index, entry) in archive.entries()?.enumerate() {
        if index >= MAX_ENTRIES {
            return Err(too_many_entries_error());
        }
        let mut entry = entry?;
        budget.set(u64::MAX);
        let kind = entry.header().entry_type();
        let is_file = kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse();
        if is_file {
            let name = truncate_and_quote_name(&entry.path_bytes());
            // A GNU sparse entry is read to its own size below, so a pax header must not hide that size from the limits.
            let sparse_size = pax_sparse_size(&mut entry)?;
            let sparse_size = if kind.is_gnu_sparse() {
                None
            } else {
                sparse_size
            };
            match sparse_size {
                Some(size) => {
                    let mut content = SparseReader::new(BufReader::new(&mut entry), size)?;
                    selector.examine_entry(name, size, &mut content)?;
                }
                None => selector.examine_entry(name, entry.size(), &mut entry)?,
            }
        }
        // Read the rest of this entry now, so that it does not count against the size limit for the next header.
        io::copy(&mut entry, &mut io::sink())?;
        budget.set(MAX_TAR_HEADER_BYTES);
    }
    // Read to the end, because an outer compression layer only verifies its checksum there.
    io::copy(&mut archive.into_inner().inner, &mut io::sink())?;
    selector.finish()
}

fn too_many_entries_error() -> io::Error {
    user_facing_io_error(format!("The archive has more than {MAX_ENTRIES} entries."))
}

/// A reader that fails when its budget of bytes is spent.
struct Budgeted<'a, R> {
    inner: R,
    budget: &'a Cell<u64>,
}

impl<R: Read> Read for Budgeted<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(into)?;
        let rest = self.budget.get().checked_sub(count as u64);
        self.budget.set(rest.ok_or_else(|| {
            user_facing_io_error("A header of the tar archive is larger than 1 MiB.")
        })?);
        Ok(count)
    }
}

/// Returns the full size of an entry that is stored in the sparse format 1.0 of pax archives, as by `bsdtar`. The `tar`
/// crate expands only GNU's own sparse format.
fn pax_sparse_size<R: Read>(entry: &mut tar::Entry<'_, R>) -> io::Result<Option<u64>> {
    let mut is_sparse = false;
    let mut size = None;
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let extension = extension?;
        is_sparse |= extension.key_bytes().starts_with(b"GNU.sparse.");
        if extension.key_bytes() == b"GNU.sparse.realsize" {
            let text = extension.value().ok();
            size = text.and_then(|text| text.parse::<u64>().ok());
        }
    }
    if is_sparse && size.is_none() {
        return Err(user_facing_io_error(
            "The tar archive uses a sparse format older than 1.0, which is not supported.",
        ));
    }
    Ok(size)
}

/// Expands a pax sparse entry: decimal lines with the number of extents and the offset and length of each, padding to a
/// whole block, then the data of the extents.
struct SparseReader<R> {
    data: R,
    extents: VecDeque<Range<u64>>,
    position: u64,
    size: u64,
}

impl<R: BufRead> SparseReader<R> {
    fn new(data: R, size: u64) -> io::Result<Self> {
        let invalid = || io::Error::other("the map of a sparse file is invalid");
        let mut map = data.take(MAX_TAR_HEADER_BYTES);
        let mut number = || -> io::Result<u64> {
            let mut line = String::new();
            map.read_line(&mut line)?;
            line.trim_end().parse().map_err(|_| invalid())
        };
        let mut extents = VecDeque::new();
        let mut end = 0;
        let count = number()?;
        for _ in 0..count {
            let start = number()?;
            let next_end = start.saturating_add(number()?);
            if start < end || next_end > size {
                return Err(invalid());
            }
            end = next_end;
            extents.push_back(start..end);
        }
        // Skip the padding after the sparse map. The read limit of `map` started as a multiple of the block size, so
        // what is left of it, modulo the block size, is the padding's length.
        map.set_limit(map.limit() % TAR_BLOCK_BYTES);
        io::copy(&mut map, &mut io::sink())?;
        Ok(Self {
            data: map.into_inner(),
            extents,
            position: 0,
            size,
        })
    }
}

impl<R: BufRead> Read for SparseReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let position = self.position;
        let is_consumed = |extent: &Range<u64>| extent.end <= position;
        while self.extents.front().is_some_and(is_consumed) {
            self.extents.pop_front();
        }
        let next = self.extents.front().cloned();
        let next = next.unwrap_or(self.size..self.size);
        let count = if position < next.start {
            io::repeat(0).take(next.start - position).read(into)?
        } else {
            Read::take(&mut self.data, next.end - position).read(into)?
        };
        if count == 0 && !into.is_empty() && position < self.size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.position += count as u64;
        Ok(count)
    }
}
