//! Finds the one disk in a zip or tar archive. Nothing is extracted by name, and no link is followed.

use std::{
    cell::Cell,
    collections::VecDeque,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    ops::Range,
};

use zip::{ZipReadOptions, read::Config, unstable::read::ZipIterable};

use super::refusal;

const MAX_ENTRIES: usize = 1000;
/// Maximum total size of the long names, extended attributes and sparse map of one tar entry, which are held in memory.
const MAX_TAR_HEADER_BYTES: u64 = 1 << 20;
const TAR_BLOCK_BYTES: u64 = 512;
/// Maximum size of a companion file, such as a README. A larger file counts as a disk, whatever its name.
const MAX_COMPANION_BYTES: u64 = 1 << 20;
/// Names of the documents, checksums and signatures that are published with a disk.
const COMPANION_PREFIXES: [&str; 6] = [
    "readme",
    "license",
    "copying",
    "vagrantfile",
    "._",
    ".ds_store",
];
const COMPANION_SUFFIXES: [&str; 15] = [
    ".txt", ".md", ".json", ".xml", ".yaml", ".ovf", ".mf", ".vmx", ".asc", ".sig", ".md5",
    ".sha256", ".sha512", "sum", "sums",
];

/// Receives the content of the disk and reads it to its end.
type DiskHandler<'a> = &'a mut dyn FnMut(&mut dyn Read) -> io::Result<()>;

pub(super) fn read_zip(file: &File, handle: DiskHandler<'_>) -> io::Result<()> {
    // Unlike `ZipArchive`, this does not allocate in proportion to the number of entries that the archive claims.
    let mut directory = ZipIterable::try_new(BufReader::new(file), Config::default())?;
    if directory.len() > MAX_ENTRIES {
        return Err(too_many_entries());
    }
    let mut disk = None;
    for entry in directory.files()? {
        let entry = entry?;
        let is_disk = entry.is_file() && !is_companion(entry.name_raw(), entry.size());
        if is_disk && disk.replace(entry).is_some() {
            return Err(several_disks());
        }
    }
    let disk = disk.ok_or_else(no_disk)?;
    if disk.encrypted() {
        return Err(refusal("The zip archive is encrypted."));
    }
    let mut reader = BufReader::new(file);
    let mut content = disk.with_reader(&mut reader, ZipReadOptions::new())?;
    handle(&mut content)
}

pub(super) fn read_tar(input: &mut dyn Read, handle: DiskHandler<'_>) -> io::Result<()> {
    let budget = Cell::new(MAX_TAR_HEADER_BYTES);
    let mut archive = tar::Archive::new(Budgeted {
        inner: input,
        budget: &budget,
    });
    let mut has_disk = false;
    for (index, entry) in archive.entries()?.enumerate() {
        if index >= MAX_ENTRIES {
            return Err(too_many_entries());
        }
        let mut entry = entry?;
        budget.set(u64::MAX);
        let kind = entry.header().entry_type();
        let is_file = kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse();
        if is_file && !is_companion(&entry.path_bytes(), entry.size()) {
            if has_disk {
                return Err(several_disks());
            }
            has_disk = true;
            match pax_sparse_size(&mut entry)? {
                Some(size) => handle(&mut SparseReader::new(BufReader::new(&mut entry), size)?)?,
                None => handle(&mut entry)?,
            }
        }
        // Drain this entry now, so that its remainder does not count against the next header's budget.
        io::copy(&mut entry, &mut io::sink())?;
        budget.set(MAX_TAR_HEADER_BYTES);
    }
    // Read to the end, because an outer compression layer only verifies its checksum there.
    io::copy(&mut archive.into_inner().inner, &mut io::sink())?;
    has_disk.then_some(()).ok_or_else(no_disk)
}

fn is_companion(path: &[u8], size: u64) -> bool {
    let path = String::from_utf8_lossy(path).to_lowercase();
    let name = path.rsplit('/').next().unwrap_or_default();
    let is_named = COMPANION_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(*prefix))
        || COMPANION_SUFFIXES
            .iter()
            .any(|suffix| name.ends_with(*suffix));
    is_named && size <= MAX_COMPANION_BYTES
}

fn no_disk() -> io::Error {
    refusal("The archive holds no disk.")
}

fn several_disks() -> io::Error {
    refusal("The archive must hold exactly one disk, but has several files.")
}

fn too_many_entries() -> io::Error {
    refusal(format!("The archive has more than {MAX_ENTRIES} entries."))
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
        self.budget
            .set(rest.ok_or_else(|| refusal("A header of the tar archive is larger than 1 MiB."))?);
        Ok(count)
    }
}

/// Returns the full size of an entry that is stored in the sparse format 1.0 of pax archives, as by `bsdtar`. The `tar`
/// crate expands only GNU's own sparse format.
fn pax_sparse_size<R: Read>(entry: &mut tar::Entry<'_, R>) -> io::Result<Option<u64>> {
    let (mut is_sparse, mut size) = (false, None);
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let extension = extension?;
        is_sparse |= extension.key_bytes().starts_with(b"GNU.sparse.");
        if extension.key_bytes() == b"GNU.sparse.realsize" {
            size = extension
                .value()
                .ok()
                .and_then(|text| text.parse::<u64>().ok());
        }
    }
    if is_sparse && size.is_none() {
        return Err(refusal(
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
        let (mut extents, mut end) = (VecDeque::new(), 0);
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
        // Skip the padding. The limit started as a multiple of the block size, so the remainder is its length.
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
        while self
            .extents
            .front()
            .is_some_and(|extent| extent.end <= position)
        {
            self.extents.pop_front();
        }
        let next = self
            .extents
            .front()
            .cloned()
            .unwrap_or(self.size..self.size);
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
