//! Lets the edge serve other hosts, deltas and downloads from the complete files that have an image's data unconverted.
//! The chunk cache has no copy of that data. All functions block on disk I/O.

use std::{
    collections::{HashMap, HashSet},
    fs, io,
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use glimpse_edge::data::{ChunkFile, Image, ImageFile};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::{Nova, page_cache, scan::ScannedFile};
use crate::mount::layout::{ImageName, Layout};

/// The complete files that the edge serves, by their paths.
#[derive(Default)]
pub(super) struct CompleteFiles(Mutex<HashMap<PathBuf, Arc<ImageFile>>>);

impl Nova {
    /// Starts to serve a file that has all of an image's data.
    pub(super) fn serve_complete_file(&self, image: &Arc<Image>, path: PathBuf) {
        let file = CompleteFile {
            layout: self.layout.clone(),
            path: path.clone(),
            size: image.size(),
            corrupt: Mutex::default(),
        };
        if let Some(served) = self.plane.files.add(image, Arc::new(file)) {
            self.complete_files.0.lock().insert(path, served);
        }
    }

    /// Forgets the files that are gone, and adds those that an earlier run has completed.
    pub(super) fn update_complete_files(&self, files: &[ScannedFile<'_>]) {
        self.complete_files.0.lock().retain(|path, _| path.exists());
        for ScannedFile { file, facts, .. } in files {
            if !facts.is_complete || self.complete_files.0.lock().contains_key(&file.path) {
                continue;
            }
            // A converted file has another name if it is lazy, and another size if it is seeded.
            if let Some(image) = self.plane.images.get_by_id(file.name.id)
                && ImageName::new(image.id, &image.tag) == file.name
                && fs::symlink_metadata(&file.path).is_ok_and(|found| found.len() == image.size())
            {
                self.serve_complete_file(&image, file.path.clone());
            }
        }
    }
}

/// The file is open only during a read, so that removing it frees its space at once.
struct CompleteFile {
    layout: Layout,
    path: PathBuf,
    size: u64,
    corrupt: Mutex<HashSet<u32>>,
}

impl ChunkFile for CompleteFile {
    fn has_chunk(&self, index: u32) -> bool {
        !self.corrupt.lock().contains(&index)
    }

    fn read(&self, index: u32) -> io::Result<Bytes> {
        let file = self.layout.open(&self.path, OFlags::RDONLY)?;
        page_cache::read_uncached(&file, self.size, index)
    }

    fn write(&self, _: u32, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn discard(&self, index: u32) {
        self.corrupt.lock().insert(index);
    }
}
