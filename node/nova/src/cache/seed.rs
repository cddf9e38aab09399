//! Writes the complete, sparse file for a seeded image, in the format that Nova would have made.
//!
//! The data goes to a temporary file, and gets its final name only once it has passed the format check and the image's
//! hash and is synced. The temporary files of an interrupted attempt are removed before the next one, which finds the
//! fetched chunks in the chunk cache.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use glimpse_base::{disk_space::DiskSpace, durable};
use glimpse_cache::{CHUNK_SIZE, chunk_offset};
use glimpse_edge::{
    account::AccountError,
    clock,
    data::{ChunkStream, Reader},
    error::EdgeError,
    upstream::Priority,
};
use glimpse_protocol::hashes::Hashers;
use http::StatusCode;

use super::{
    Nova,
    base::{read_file_start, set_nova_file_mode},
    blocking,
    catalog::Offer,
    format::{self, FormatCheck, RAW},
    inventory,
};

/// Blocks of this many zeros become holes.
const BLOCK_BYTES: usize = 4096;
/// How often a paused seed checks whether `edge.link.prefetch_window` has opened.
const WINDOW_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why an image was not seeded.
#[derive(Debug, thiserror::Error)]
pub(super) enum SeedError {
    /// Seeding needs this many bytes of disk space, which is more than it was given.
    #[error("it needs {0} bytes of disk space")]
    NoSpace(u64),
    /// The image failed the format check or the hash check. Another attempt would download it in vain.
    #[error("{0}")]
    Refused(String),
    /// The conversion failed, which does not tell a damaged image from a disk that was full for a moment.
    #[error("cannot convert it with import.conversion.program: {0}")]
    Conversion(String),
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Fetch(#[from] EdgeError),
    #[error("cannot write the file: {0}")]
    Disk(#[from] io::Error),
}

/// Seeds one image, using at most `free_space` bytes of disk space at any time.
pub(super) async fn download_image_for_nova_cache(
    nova: Arc<Nova>,
    offer: Offer,
    free_space: u64,
) -> Result<(), SeedError> {
    let reader = nova.open_reader(offer.name, Priority::Prefetch).await?;
    let needed = reader.image.nonzero_chunk_bytes();
    if needed > free_space {
        return Err(SeedError::NoSpace(needed));
    }

    let seeds = nova.base.seeds_directory();
    let mut path = inventory::new_temporary_seed_path(&nova);
    let mut file = create_file(path.clone()).await?;
    download_and_verify(&nova, &offer, reader, &file).await?;

    if offer.needs_conversion() {
        let source = std::mem::replace(&mut path, inventory::new_temporary_seed_path(&nova));
        let config = &nova.plane.config;
        let qemu_img = config
            .import
            .conversion
            .qemu_img(&seeds, file.metadata()?.len());
        let vmdk_types = &config.image_format.vmdk_allowed_types;
        let image = qemu_img
            .inspect(&source, offer.source_format, vmdk_types)
            .await;
        let image = image.map_err(inspection_failed)?;

        let needed = qemu_img
            .measure(&image)
            .await
            .map_err(inspection_failed)?
            .saturating_add(needed);
        if needed > free_space {
            return Err(SeedError::NoSpace(needed));
        }

        file = create_file(path.clone()).await?;
        qemu_img
            .convert(&image, offer.format, &path)
            .await
            .map_err(SeedError::Conversion)?;
        blocking(move || fs::remove_file(source)).await?;
        check_converted_is_raw(&nova, path.clone()).await?;
    }

    let finish = move || {
        file.sync_all()?;
        let seeded = inventory::seeded_image_path(&nova, offer.name, offer.format);
        durable::rename(&path, &seeded)
    };
    Ok(blocking(finish).await?)
}

fn refusal_error(cause: impl ToString) -> SeedError {
    SeedError::Refused(cause.to_string())
}

fn inspection_failed(cause: String) -> SeedError {
    refusal_error(SeedError::Conversion(cause))
}

async fn create_file(path: PathBuf) -> io::Result<Arc<File>> {
    blocking(move || {
        let file = File::create_new(path)?;
        set_nova_file_mode(&file)?;
        Ok(Arc::new(file))
    })
    .await
}

/// Writes the image's data to `file`, and checks the format and the hash of exactly the bytes that it writes.
async fn download_and_verify(
    nova: &Arc<Nova>,
    offer: &Offer,
    mut reader: Reader,
    file: &Arc<File>,
) -> Result<(), SeedError> {
    let image = Arc::clone(&reader.image);
    let config = &nova.plane.config;
    let (algorithm, expected) = image
        .attributes
        .strongest_checksum()
        .ok_or(EdgeError::Uncacheable("it has no hash"))?;
    let hashers = Hashers::start(None, Some(algorithm)).or(Err(EdgeError::Busy))?;
    let mut check = FormatCheck::new(&config.image_format, &offer.disk_format);

    let mut chunks = ChunkStream::new(reader.clone(), 0..image.chunk_count());
    let mut next = 0;
    let mut resumed_at = None;
    loop {
        while !config.edge.link.prefetch_window.is_open(clock::now()) {
            tokio::time::sleep(WINDOW_CHECK_INTERVAL).await;
        }
        let bytes = match chunks.next().await {
            Ok(Some(chunk)) => chunk.bytes,
            Ok(None) => break,
            // The token has expired. Continue with a new one, unless that has just failed too.
            Err(EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED))
                if resumed_at != Some(next) =>
            {
                resumed_at = Some(next);
                reader = nova.open_reader(offer.name, Priority::Prefetch).await?;
                chunks = ChunkStream::new(reader.clone(), next..image.chunk_count());
                continue;
            }
            Err(cause @ EdgeError::Mismatch(_)) => return Err(refusal_error(cause)),
            Err(failure) => return Err(failure.into()),
        };

        check.update(&bytes).map_err(refusal_error)?;
        hashers.update(&bytes).await.or(Err(EdgeError::Busy))?;

        let nova = Arc::clone(nova);
        let file = Arc::clone(file);
        let offset = chunk_offset(next);
        blocking(move || append_sparse_chunk(&nova, &file, offset, &bytes)).await?;
        next += 1;
    }

    let digests = hashers.finish().await.or(Err(EdgeError::Busy))?;
    if !hex::encode(digests.signed).eq_ignore_ascii_case(expected) {
        // The edge's own verification evicts the chunks, so that no other client gets them.
        drop(reader.start_or_join_verification().await);
        return Err(refusal_error(EdgeError::Mismatch(Duration::ZERO)));
    }
    check.finish().map_err(refusal_error)
}

/// Appends a chunk, leaving holes for its blocks of zeros.
fn append_sparse_chunk(nova: &Nova, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    // Instances' disks grow too, so the free space at the start is no guarantee.
    if DiskSpace::of(&nova.base.instances)?.free < nova.config.min_free_space {
        return Err(io::Error::other(
            "less than edge.nova.min_free_space is free",
        ));
    }
    file.set_len(offset + bytes.len() as u64)?;
    let is_hole: Vec<bool> = bytes
        .chunks(BLOCK_BYTES)
        .map(|block| *block == [0; BLOCK_BYTES])
        .collect();
    let mut start = 0;
    for run in is_hole.chunk_by(|a, b| a == b) {
        let end = bytes.len().min(start + run.len() * BLOCK_BYTES);
        if !run[0] {
            file.write_all_at(&bytes[start..end], offset + start as u64)?;
        }
        start = end;
    }
    Ok(())
}

/// Checks that a converted file is raw to Nova too. The virtual disk could itself be an image with a backing file.
async fn check_converted_is_raw(nova: &Nova, path: PathBuf) -> Result<(), SeedError> {
    let start = blocking(move || read_file_start(&path, CHUNK_SIZE.into())).await?;
    let checked = format::check_first_chunk_format(&nova.plane.config.image_format, RAW, &start);
    checked.map_err(|cause| SeedError::Refused(format!("after the conversion to raw: {cause}")))
}
