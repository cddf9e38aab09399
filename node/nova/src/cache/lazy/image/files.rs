//! Creates, repairs and removes the files of a lazy image: the backing file, its map, and a state file that records how
//! far the image has come. All functions block on disk I/O.

use std::{
    fs::{self, File},
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use glimpse_client::hold::Hold;
use glimpse_edge::{
    data::{Image, SavedImage},
    state_file,
};
use glimpse_protocol::chunk_runs::ChunkRuns;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{LazyImage, Phase, Shared};
use crate::{
    cache::{
        base::{Entry, not_found_as_none},
        catalog::Offer,
        inventory::{TRANSLATION, has_space_for, qcow2_translation_file_path},
        lazy::{
            backing::{self, BackingFile},
            error::LazyError,
            filler::Filler,
        },
    },
    mount::chunk_map::{self, ChunkMap, ChunkState, MapState},
};

const STATE_SUFFIX: &str = ".state";
/// The pause between attempts to replace a link. Each may read the headers of all disks, under Nova's lock.
const REPLACE_INTERVAL: Duration = Duration::from_secs(5);

/// The content of an image's state file.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::cache::lazy) struct SavedState {
    pub(super) size: u64,
    /// The format of the backing file.
    pub(in crate::cache::lazy) disk_format: String,
    /// The tag in the name of the qcow2 image, if the backing file is its raw disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) source_tag: Option<[u8; 8]>,
    /// The chunks of that raw disk that may have data. Without them, the open reads all tables of the qcow2 image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::cache::lazy) data_chunks: Option<ChunkRuns>,
    pub(super) stage: Stage,
    /// The upstream's latest hold on the image.
    #[serde(default)]
    pub(in crate::cache::lazy) hold: Option<Hold>,
    /// The verified digests of an incomplete image. A hold is useless without them, and does not give access to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::cache::lazy) image: Option<SavedImage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    Offered,
    /// The image was authorized and has its disk space.
    Reserved,
    /// The backing file is verified and synced.
    Complete,
}

impl LazyImage {
    /// Creates the files of a new image, whose backing file has `size` bytes.
    pub(in crate::cache::lazy) fn create(
        shared: &Arc<Shared>,
        offer: &Offer,
        size: u64,
        data_chunks: Option<ChunkRuns>,
    ) -> io::Result<Arc<Self>> {
        let saved = SavedState {
            size,
            disk_format: offer.format.to_owned(),
            source_tag: offer.needs_conversion().then_some(offer.name.tag),
            data_chunks,
            stage: Stage::Offered,
            hold: None,
            image: None,
        };
        let image = Self::new(shared, offer.backing_file_name(), saved);
        image.write_state(Stage::Offered)?;
        image.prepare_files()?;
        Ok(image)
    }

    /// Loads an image, if `file_name` is the name of a state file.
    pub(in crate::cache::lazy) fn load(shared: &Arc<Shared>, file_name: &str) -> Option<Arc<Self>> {
        let name = file_name.strip_suffix(STATE_SUFFIX)?.parse().ok()?;
        let saved = state_file::read_checksummed_json(&shared.nova.layout.images(), file_name)?;
        let image = Self::new(shared, name, saved);
        if let Err(cause) = image.recover_files_after_restart() {
            tracing::warn!(image.id = %image.name.id, %cause, "cannot open the files of a lazy image");
        }
        Some(image)
    }

    /// Removes `file_name` if it is a translation file or a block map without a backing file. Earlier releases leave
    /// those behind.
    pub(in crate::cache::lazy) fn remove_orphaned_file(shared: &Shared, file_name: &str) {
        let folder = shared.nova.layout.images();
        if let Some((backing_file, TRANSLATION | "blocks")) = file_name.rsplit_once('.')
            && !folder.join(backing_file).exists()
        {
            drop(fs::remove_file(folder.join(file_name)));
        }
    }

    /// Creates the backing file and the map if they are missing.
    fn prepare_files(&self) -> io::Result<ChunkMap> {
        let nova = &self.shared.nova;
        let size = self.size();
        // The state goes back first, or the next run would take the new, empty file for a complete one.
        if self.has_reserved_disk_space()
            && !backing::backing_file_exists(&nova.layout, self.name, size)?
        {
            self.write_state(Stage::Offered)?;
        }
        backing::prepare_backing_and_map(&nova.layout, self.name, size)
    }

    fn recover_files_after_restart(&self) -> io::Result<()> {
        let map = self.prepare_files()?;
        if map.state()? == MapState::Failed {
            self.mark_refused(LazyError::BadData(
                "its data failed verification".to_owned(),
            ));
        } else if self.stage() == Stage::Complete {
            for run in map.missing_chunks()?.runs() {
                map.set(run.clone(), ChunkState::Data)?;
            }
            self.phase.send_replace(Phase::Complete);
            self.remove_translation_file()?;
        }
        Ok(())
    }

    /// Records the image's stage, unless its files have been removed.
    pub(super) fn save_stage(&self, stage: Stage) -> io::Result<()> {
        let is_removed = self.is_removed.lock();
        if *is_removed {
            Ok(())
        } else {
            self.write_state(stage)
        }
    }

    /// Adds the digests of `source` to the state. An unused image saves them later, with its reservation.
    pub(super) fn save_digests(&self, source: &Image) -> io::Result<()> {
        let image = source.to_saved_state();
        self.saved.lock().image = Some(image);
        match self.stage() {
            Stage::Reserved => self.save_stage(Stage::Reserved),
            Stage::Offered | Stage::Complete => Ok(()),
        }
    }

    /// Takes the result of a new measurement, which the reservation saves.
    pub(in crate::cache::lazy) fn set_data_chunks_if_unused(&self, data_chunks: Option<ChunkRuns>) {
        let mut saved = self.saved.lock();
        if saved.stage == Stage::Offered && data_chunks.is_some() {
            saved.data_chunks = data_chunks;
        }
    }

    /// Records a new hold or its release, unless the image's files have been removed.
    pub(in crate::cache::lazy) fn save_hold(&self, hold: Option<Hold>) -> io::Result<()> {
        let is_removed = self.is_removed.lock();
        self.saved.lock().hold = hold;
        if *is_removed {
            Ok(())
        } else {
            self.write_state(self.stage())
        }
    }

    fn write_state(&self, stage: Stage) -> io::Result<()> {
        let mut saved = self.saved.lock().clone();
        saved.stage = stage;
        if stage == Stage::Complete {
            saved.image = None;
        }
        let folder = self.shared.nova.layout.images();
        state_file::write_checksummed_json(&folder, &self.state_file_name(), &saved)?;
        *self.saved.lock() = saved;
        Ok(())
    }

    fn state_file_name(&self) -> String {
        format!("{}{STATE_SUFFIX}", self.name)
    }

    /// Frees the space of the translation file, although the connections of running guests still have it open.
    pub(super) fn remove_translation_file(&self) -> io::Result<()> {
        let nova = &self.shared.nova;
        let path = qcow2_translation_file_path(nova, self.name);
        let is_removed = self.is_removed.lock();
        if !*is_removed
            && let Some(file) = not_found_as_none(nova.layout.open(&path, OFlags::WRONLY))?
        {
            file.set_len(0)?;
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Opens the backing file, and the translation file if the image needs one.
    pub(super) fn open_files(&self) -> io::Result<Result<(BackingFile, Option<File>), LazyError>> {
        let nova = &self.shared.nova;
        let is_removed = self.is_removed.lock();
        if *is_removed {
            return Ok(Err(LazyError::Withdrawn));
        }
        self.prepare_files()?;
        let backing = BackingFile::open(&nova.layout, self.name)?;
        if self.saved.lock().source_tag.is_none() {
            return Ok(Ok((backing, None)));
        }
        let path = qcow2_translation_file_path(nova, self.name);
        let translation = nova.layout.open(&path, OFlags::RDWR | OFlags::CREATE)?;
        Ok(Ok((backing, Some(translation))))
    }

    pub(super) fn reserve_disk_space(&self, filler: &Filler) -> io::Result<Result<(), LazyError>> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        let _reserving = self.shared.reserving.lock();
        let needed = filler
            .required_disk_bytes()
            .saturating_sub(filler.backing.disk_usage()?);
        if !has_space_for(&self.shared.nova, needed)? {
            return Ok(Err(LazyError::NoSpace));
        }
        match filler.reserve_disk_space() {
            Err(cause) if matches!(cause.kind(), StorageFull | QuotaExceeded) => {
                Ok(Err(LazyError::DiskFull(cause.to_string())))
            }
            reserved => reserved
                .and_then(|()| self.save_stage(Stage::Reserved))
                .map(Ok),
        }
    }

    /// Replaces the link if the image is complete. If it is withdrawn, removes the link, and the files unless they are
    /// open. Returns true if the files are gone.
    pub(in crate::cache::lazy) fn finalize_or_remove_files(&self) -> bool {
        self.try_finalize_or_remove_files().unwrap_or_else(|cause| {
            let is_busy = cause.kind() == io::ErrorKind::WouldBlock;
            if !is_busy && !self.has_logged_cleanup_failure.swap(true, Ordering::Relaxed) {
                tracing::warn!(image.id = %self.name.id, %cause, "cannot replace or remove a lazy image; retrying");
            }
            false
        })
    }

    fn try_finalize_or_remove_files(&self) -> io::Result<bool> {
        let nova = &self.shared.nova;
        let name = self.name;
        let link = Entry::Link(name);
        if !self.is_withdrawn() {
            let mut replace_at = self.replace_at.lock();
            if matches!(self.phase(), Phase::Complete)
                && Instant::now() >= *replace_at
                && nova.base.entry(name.id)? == link
            {
                *replace_at = Instant::now() + REPLACE_INTERVAL;
                nova.base.replace_symlink_with_backing_file(name)?;
            }
            return Ok(false);
        }

        let mut is_removed = self.is_removed.lock();
        if *is_removed {
            return Ok(true);
        }

        if nova.base.entry(name.id)? == link {
            let locked = nova.base.lock_image_entry(name.id)?;
            if locked.entry()? == link {
                locked.remove()?;
            }
        }

        let Some(_unused) = chunk_map::lock_if_unused(&nova.layout, name)? else {
            return Ok(false);
        };
        self.stopping.cancel();
        if !self.has_bad_data() {
            self.phase
                .send_replace(Phase::Refused(LazyError::Withdrawn));
        }

        // The state file goes last, so that the next run finds what a crash has left.
        let state = nova.layout.images().join(self.state_file_name());
        for path in [
            nova.layout.backing_file(name),
            nova.layout.chunk_map(name),
            nova.layout.block_map(name),
            qcow2_translation_file_path(nova, name),
            state,
        ] {
            not_found_as_none(fs::remove_file(path))?;
        }
        *is_removed = true;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_digests_stay_readable() {
        let stored = include_bytes!("../../../../fixtures/state-1/image.state");
        let saved: SavedState = state_file::parse_checksummed_json(stored).unwrap();
        assert!(saved.stage == Stage::Reserved && saved.hold.is_some());

        let image = Image::from_saved_state(saved.image.unwrap()).unwrap();
        let name = crate::mount::layout::ImageName::new(image.id, &image.tag);
        assert_eq!(
            name.to_string(),
            "0a1b2c3d-0000-4000-8000-00000000000f.1652711e44da7e59"
        );
        assert!(image.manifest().is_some());
        let chunk = bytes::Bytes::from(vec![b'a'; 1 << 20]);
        assert!(image.chunk_digest(11) == Some(glimpse_cache::ChunkName::of([&chunk])));
    }
}
