//! Writes the complete, sparse file for a seeded image, in the format that Nova would have made.
//!
//! The data goes to a temporary file, and gets its final name only once it has passed the format check, is verified and
//! is synced. If the image has a manifest, the next attempt continues an interrupted download. All other temporary files
//! are removed before it.

mod download;
mod file;

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use glimpse_base::{disk_space::DiskSpace, durable};
use glimpse_cache::CHUNK_SIZE;
use glimpse_edge::{
    account::AccountError,
    data::{Image, Reader},
    error::EdgeError,
    upstream::Priority,
};
use rustix::fs::{Advice, fadvise};

use self::file::SeedFile;
use super::{
    Nova,
    base::{Entry, disk_usage, read_file_start, set_nova_file_mode},
    blocking,
    catalog::{Catalog, Offer},
    format::{self, RAW},
    inventory,
};
use crate::mount::layout::ImageName;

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

    // Unverified data must never be in the file that a later attempt continues.
    let path = if reader.image.has_verified_chunks() {
        inventory::resumable_seed_path(&nova, offer.name)
    } else {
        inventory::new_temporary_seed_path(&nova)
    };
    let seeded = seed(nova, offer, reader, path.clone(), free_space).await;
    if !matches!(
        seeded,
        Ok(()) | Err(SeedError::Account(_) | SeedError::Fetch(_))
    ) {
        drop(tokio::fs::remove_file(path).await);
    }
    seeded
}

/// Returns true if the interrupted download of an image is worth its disk space. `catalog` is `None` until the edge has
/// listed the images once. Blocks on disk I/O.
pub(super) fn may_continue(nova: &Nova, catalog: Option<&Catalog>, name: ImageName) -> bool {
    let is_selected = catalog.is_none_or(|catalog| {
        let offer = catalog
            .get(&name.id)
            .and_then(|found| found.offer.as_ref().ok());
        offer.is_some_and(|offer| offer.name == name && !offer.is_lazy)
    });
    is_selected
        && !nova.is_turned_off()
        && nova
            .base
            .entry(name.id)
            .is_ok_and(|entry| entry == Entry::Absent)
        && DiskSpace::of(&nova.base.instances)
            .is_ok_and(|disk| disk.free >= nova.config.min_free_space)
}

async fn seed(
    nova: Arc<Nova>,
    offer: Offer,
    reader: Reader,
    mut path: PathBuf,
    free_space: u64,
) -> Result<(), SeedError> {
    // The space that an earlier attempt has taken is not among the free space.
    let earlier = tokio::fs::symlink_metadata(&path).await;
    let free_space = free_space.saturating_add(earlier.map_or(0, |found| disk_usage(&found)));
    let image = Arc::clone(&reader.image);
    let needed = image.nonzero_chunk_bytes();
    if needed > free_space {
        return Err(SeedError::NoSpace(needed));
    }

    // A file that is converted cannot take the place of the chunk cache, because it does not stay.
    let is_final = !offer.needs_conversion();
    let open = {
        let (nova, image, path) = (Arc::clone(&nova), Arc::clone(&image), path.clone());
        move || {
            let file = Arc::new(SeedFile::open(
                Arc::clone(&nova),
                Arc::clone(&image),
                &path,
            )?);
            let mut served = None;
            if is_final {
                served = nova.plane.files.add(&image, Arc::<SeedFile>::clone(&file));
            }
            Ok((file, served))
        }
    };
    let (file, served) = blocking(open).await?;
    download::download_and_verify(&nova, &offer, reader, &file, served.as_ref()).await?;

    if !is_final {
        path = convert(&nova, &offer, &path, &image, free_space).await?;
    }
    let finish = move || {
        let seeded = inventory::seeded_image_path(&nova, offer.name, offer.format);
        durable::rename(&path, &seeded)?;
        if is_final {
            nova.serve_complete_file(&image, seeded);
        }
        Ok(())
    };
    Ok(blocking(finish).await?)
}

/// Replaces the file `source`, which has the data of `image`, by a synced one in the offer's format. Returns its path.
async fn convert(
    nova: &Nova,
    offer: &Offer,
    source: &Path,
    image: &Image,
    free_space: u64,
) -> Result<PathBuf, SeedError> {
    let config = &nova.plane.config;
    let seeds = nova.base.seeds_directory();
    let qemu_img = config.import.conversion.qemu_img(&seeds, image.size());
    let vmdk_types = &config.image_format.vmdk_allowed_types;
    let inspected = qemu_img
        .inspect(source, offer.source_format, vmdk_types)
        .await;
    let inspected = inspected.map_err(inspection_failed)?;

    let measured = qemu_img
        .measure(&inspected)
        .await
        .map_err(inspection_failed)?;
    let needed = measured.saturating_add(image.nonzero_chunk_bytes());
    if needed > free_space {
        return Err(SeedError::NoSpace(needed));
    }

    let path = inventory::new_temporary_seed_path(nova);
    let file = create_file(path.clone()).await?;
    qemu_img
        .convert(&inspected, offer.format, &path)
        .await
        .map_err(SeedError::Conversion)?;
    tokio::fs::remove_file(source).await?;
    check_converted_is_raw(nova, path.clone()).await?;

    let sync = move || {
        file.sync_all()?;
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    };
    blocking(sync).await?;
    Ok(path)
}

fn refusal_error(cause: impl ToString) -> SeedError {
    SeedError::Refused(cause.to_string())
}

fn inspection_failed(cause: String) -> SeedError {
    refusal_error(SeedError::Conversion(cause))
}

async fn create_file(path: PathBuf) -> io::Result<File> {
    blocking(move || {
        let file = File::create_new(path)?;
        set_nova_file_mode(&file)?;
        Ok(file)
    })
    .await
}

/// Checks that a converted file is raw to Nova too. The virtual disk could itself be an image with a backing file.
async fn check_converted_is_raw(nova: &Nova, path: PathBuf) -> Result<(), SeedError> {
    let start = blocking(move || read_file_start(&path, CHUNK_SIZE.into())).await?;
    let checked = format::check_first_chunk_format(&nova.plane.config.image_format, RAW, &start);
    checked.map_err(|cause| SeedError::Refused(format!("after the conversion to raw: {cause}")))
}
