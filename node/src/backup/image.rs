//! Brings one deleted image back under its ID, from its record in a backup and a copy of its data.
//!
//! The command reads the record and verifies the data. The node then reserves the ID, recreates the record and stores
//! the data like an upload, verifying it again. The reservation (`restoring::image_key`) keeps clients from giving the
//! ID other content, also after a crash, and lets a repeated command continue.

use std::{
    fs::File,
    io::{self, Read, Seek as _, SeekFrom},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use axum::body::Body;
use bytes::Bytes;
use glimpse_base::{ImageId, timestamp};
use glimpse_data::{
    records::key_deletion,
    services::Services,
    upload::{self, UploadJob},
};
use glimpse_model::{
    image::{Image, Member, Visibility},
    status::Status,
};
use glimpse_protocol::{
    expected::ExpectedHashes,
    hashes::{Algorithm, Hashers},
};
use glimpse_registry::{Registry, command::ImageData, restoring, upkeep::UpkeepCommand};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{BUFFER_BYTES, open_backup};
use crate::migration::ScratchDir;

/// How long to wait for the reaper to remove the data of an image that was only just deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An image as a backup records it.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedImage {
    image: Image,
    members: Vec<Member>,
    /// The size of the verified data.
    pub(crate) size: u64,
    /// The MD5 of the verified data, which the record may lack.
    md5: String,
}

impl SavedImage {
    /// Reads an image from a backup, and checks that the file `data` has the recorded size and hashes. Blocks.
    pub(crate) async fn read_and_verify(
        backup: &Path,
        id: ImageId,
        data: &Path,
        scratch: &ScratchDir,
    ) -> Result<Self> {
        let (_, mut snapshot) = open_backup(backup)?;
        let mut copy = scratch.create_empty_registry_copy()?;
        copy.load(&mut snapshot)?;
        let view = copy.view();
        let image = view.image(id)?;
        let image = image.with_context(|| format!("{} has no image {id}", backup.display()))?;
        ensure!(
            image.os_hash_value.is_some() || image.checksum.is_some(),
            "the backup has no hash for image {id}, so no data can be verified"
        );

        let name = image.os_hash_algo.as_deref().unwrap_or("sha512");
        let algorithm =
            Algorithm::parse(name).with_context(|| format!("unknown hash algorithm {name:?}"))?;

        let (mut file, length) =
            open_with_length(data).with_context(|| data.display().to_string())?;
        // Glance records 0 if it cannot find out the size of a location.
        if let Some(recorded) = image.size.filter(|size| *size > 0) {
            ensure!(
                length == recorded,
                "{} has {length} bytes, but the backup records {recorded} for image {id}; nothing was changed",
                data.display()
            );
        }

        let hashers = Hashers::start(Some(algorithm), None)?;
        let mut size = 0;
        while let Some(piece) = read_piece(&mut file).with_context(|| data.display().to_string())? {
            size += piece.len() as u64;
            hashers.update(&piece).await?;
        }

        let digests = hashers.finish().await?;
        for (recorded, actual) in [
            (&image.os_hash_value, &digests.hash),
            (&image.checksum, &digests.md5),
        ] {
            ensure!(
                recorded
                    .as_ref()
                    .is_none_or(|hash| hash.eq_ignore_ascii_case(actual)),
                "{} does not match the hash that the backup records for image {id}; nothing was changed",
                data.display()
            );
        }
        Ok(Self {
            image: Arc::unwrap_or_clone(image),
            members: view.members(id)?,
            size,
            md5: digests.md5,
        })
    }

    /// Restores the image on a running node, and returns its new record.
    pub(crate) async fn restore(&self, services: &Services, data: Body) -> Result<Arc<Image>> {
        let registry = &services.registry;
        let id = self.image.id;
        let reservation = restoring::image_key(id);
        let view = registry.read().await?;
        let existing = view.image(id)?;
        let is_reserved = view.note(&reservation)?.is_some();
        drop(view);

        match existing {
            Some(retained) if retained.is_deleted() => {
                self.ensure_same_data(&retained)?;
                registry.restore_image(id).await?;
                return read_image(registry, id).await;
            }
            Some(_) => ensure!(
                is_reserved,
                "image {id} exists; only a deleted image can be restored"
            ),
            None => {
                wait_until_id_is_unused(registry, id).await?;
                registry
                    .put_note(&reservation, Some("{}".to_owned()))
                    .await?;
                if let Some(deleted_at) = registry.read().await?.deleted_at(id)? {
                    let before = deleted_at.plus(Duration::from_micros(1));
                    registry
                        .upkeep(UpkeepCommand::Purge {
                            ids: vec![id],
                            before,
                        })
                        .await?;
                }
                key_deletion::remove_pending_deletion(services, id).await?;

                // The upload makes the image active, so one that was withdrawn must be private until it is deactivated.
                let mut attributes = self.image.attributes.clone();
                if self.image.status == Status::Deactivated {
                    attributes.visibility = Visibility::Private;
                }
                registry.create_image(id, attributes).await?;
            }
        }

        let finished = self.complete(services, data).await;
        finished.context("the image is not complete yet, so run the command again")?;
        registry.put_note(&reservation, None).await?;
        tracing::info!(image.id = %id, "an operator restored an image from a backup");
        read_image(registry, id).await
    }

    /// Gives the recreated image whichever of its data, status and members it still lacks.
    async fn complete(&self, services: &Services, data: Body) -> Result<()> {
        let registry = &services.registry;
        let id = self.image.id;
        let image = read_image(registry, id).await?;
        if !matches!(image.status, Status::Active | Status::Deactivated) {
            self.upload(services, image, data).await?;
        }
        if self.image.status == Status::Deactivated {
            let image = registry.set_status(id, Status::Deactivated).await?;
            registry
                .update_image(id, image.version, self.image.attributes.clone())
                .await?;
        }

        // The node may be configured for another algorithm by now, but clients know the image by its recorded hash.
        let image = read_image(registry, id).await?;
        self.ensure_same_data(&image)?;
        if self.image.os_hash_value.is_some() && image.os_hash_algo != self.image.os_hash_algo {
            let recorded = ImageData {
                os_hash_algo: self.image.os_hash_algo.clone(),
                os_hash_value: self.image.os_hash_value.clone(),
                ..ImageData::from_image(&image)
            };
            registry
                .set_data(id, image.version, image.attributes.clone(), recorded, None)
                .await?;
        }

        if image.attributes.visibility == Visibility::Shared {
            for Member {
                member_id, status, ..
            } in &self.members
            {
                if registry.read().await?.member(id, member_id)?.is_none() {
                    registry.add_member(id, member_id.clone(), None).await?;
                }
                registry
                    .set_member_status(id, member_id.clone(), *status)
                    .await?;
            }
        }
        Ok(())
    }

    /// Writes the data to the first writable store that had the image, or else to the default store.
    async fn upload(&self, services: &Services, image: Arc<Image>, body: Body) -> Result<()> {
        let former = self.image.locations.iter().map(|location| &location.store);
        let store = former
            .chain([&services.stores.default])
            .filter_map(|name| services.stores.get(name))
            .find(|named| named.store.capabilities().writable)
            .context("no store accepts uploads")?;
        let recorded = self
            .image
            .os_hash_algo
            .as_deref()
            .zip(self.image.os_hash_value.as_deref());
        let expected = ExpectedHashes::of(recorded.into_iter().chain([("md5", self.md5.as_str())]));

        let job = UploadJob {
            image,
            registry: services.registry.clone(),
            store: store.clone(),
            declared: Some(self.size),
            unsized_upload: None,
            // The hash proves that this is the data which the image had before.
            signature: None,
            expected: Some(expected.context("the recorded hash is malformed")?),
            body,
            expects_continue: false,
            in_parts: false,
        };
        let slot = services.upload_slots.take(None);
        let slot = slot.map_err(|_| anyhow!("too many uploads are running"))?;
        Ok(upload::run(Arc::clone(&services.plane), job, slot).await?)
    }

    fn ensure_same_data(&self, image: &Image) -> Result<()> {
        let is_same = match (&self.image.os_hash_value, &image.os_hash_value) {
            (Some(saved), Some(current)) if image.os_hash_algo == self.image.os_hash_algo => {
                saved.eq_ignore_ascii_case(current)
            }
            _ => image.checksum.as_ref() == Some(&self.md5),
        };
        ensure!(
            is_same,
            "image {} has other data than the backup records",
            image.id
        );
        Ok(())
    }
}

/// Opens a file and returns its length. It seeks to the end, because the metadata of a block device has no length.
fn open_with_length(path: &Path) -> io::Result<(File, u64)> {
    let mut file = File::open(path)?;
    let length = file.seek(SeekFrom::End(0))?;
    file.rewind()?;
    Ok((file, length))
}

/// Reads the next piece of an image's data, or returns `None` at its end. Blocks.
pub(crate) fn read_piece(from: impl Read) -> io::Result<Option<Bytes>> {
    let mut piece = Vec::with_capacity(BUFFER_BYTES);
    from.take(BUFFER_BYTES as u64).read_to_end(&mut piece)?;
    Ok((!piece.is_empty()).then(|| piece.into()))
}

async fn read_image(registry: &Registry, id: ImageId) -> Result<Arc<Image>> {
    let image = registry.read().await?.image(id)?;
    image.context("the image was deleted again")
}

/// Waits until the registry would free a deleted image's ID. It does not while the old data is queued for removal, which
/// would otherwise remove the new data. Changes nothing.
async fn wait_until_id_is_unused(registry: &Registry, id: ImageId) -> Result<()> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    loop {
        let view = registry.read().await?;
        let tasks = view.image_tasks(id, usize::MAX)?;
        if let Some(expiry) = tasks.iter().filter_map(|task| task.expires_at).max() {
            bail!(
                "the ID is in use until the image's last task expires at {}",
                timestamp::text(expiry)
            );
        }
        if tasks.is_empty() && view.copies_pending_deletion(id)?.is_empty() {
            return Ok(());
        }
        drop(view);

        ensure!(
            Instant::now() < deadline,
            "the removal of the image's old data has not finished; see `glimpse hold list` and `glimpse worker show reaper`"
        );
        sleep(POLL_INTERVAL).await;
    }
}
