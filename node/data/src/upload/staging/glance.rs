//! Lets a node that starts from Glance's files import what Glance has staged, and the reverse.
//!
//! Both name a staged file after its image, each in its own directory. The two names are links to one file, so neither
//! a crash nor a switch to the other service leaves an image without its data.

use std::{
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use glimpse_base::{ImageId, sparse::hole_bytes};
use glimpse_cache::CHUNK_SIZE;
use glimpse_model::image::{Image, ManifestRef};
use glimpse_protocol::hashes::Hashers;
use glimpse_registry::{command::UploadedData, lost_changes};
use glimpse_store::{StoreError, buffer::BLOCK};
use tokio::{fs, io::AsyncReadExt as _, sync::Mutex};

use super::space::image_id_from_key;
use crate::{pipeline::TransferError, plane::DataPlane, stores::objects};

/// Keeps one request from replacing the file that another is recording.
static ADOPTION: Mutex<()> = Mutex::const_new(());

impl DataPlane {
    fn glance_staging_dir(&self) -> Option<PathBuf> {
        self.config.glance.as_ref()?.staging_dir.clone()
    }

    /// Takes over the image's data if Glance has staged all of it on this host, and returns the image's record. This
    /// reads the data once, and can be cancelled at any point.
    pub async fn adopt_glance_staged_file(
        &self,
        image: Arc<Image>,
    ) -> Result<Arc<Image>, TransferError> {
        let Some(dir) = self.glance_staging_dir() else {
            return Ok(image);
        };
        if !image.is_staged_by_glance() {
            return Ok(image);
        }
        let key = image.id.to_string();
        let source = dir.join(&key);
        // Glance records the size once the file is complete.
        let found = match fs::metadata(&source).await {
            Ok(found) if found.is_file() && Some(found.len()) == image.size => found,
            Ok(_) | Err(_) => return Ok(image),
        };

        let _adoption = ADOPTION.lock().await;
        let current = self.registry.read().await?.image(image.id)?;
        let current = current.ok_or(TransferError::Lost)?;
        if !current.is_staged_by_glance() {
            return Ok(current);
        }

        let own = self.staging.root.join(&key);
        if !is_same_file(&own, &source).await {
            objects::remove_key(&self.staging.named, &key).await?;
            let is_symlink = fs::read_link(&source).await.is_ok();
            if is_symlink || fs::hard_link(&source, &own).await.is_err() {
                self.copy_into_staging(&source, &key, found.len()).await?;
            }
        }
        self.staging
            .space
            .count(&key, found.len().saturating_sub(hole_bytes(&found)));
        for path in [&own, &self.staging.root] {
            sync(path).await.map_err(StoreError::unavailable)?;
        }

        let data = self.describe_staged_file(&key, found.len()).await?;
        let adopted = self.registry.adopt_staged_data(image.id, data).await?;
        self.share_staged_file(image.id).await;
        Ok(Arc::new(adopted))
    }

    async fn copy_into_staging(
        &self,
        source: &Path,
        key: &str,
        size: u64,
    ) -> Result<(), StoreError> {
        let mut file = fs::File::open(source)
            .await
            .map_err(StoreError::unavailable)?;
        let mut writer = self.staging.named.store.put(key, Some(size)).await?;
        loop {
            let mut piece = BytesMut::with_capacity(BLOCK);
            let read = file.read_buf(&mut piece).await;
            if read.map_err(StoreError::unavailable)? == 0 {
                return writer.finish().await.map(drop);
            }
            writer.write(piece.freeze()).await?;
        }
    }

    /// Computes the manifest of a staged file. The import computes the image's hashes.
    async fn describe_staged_file(&self, key: &str, size: u64) -> Result<UploadedData, StoreError> {
        let named = &self.staging.named;
        let url = named
            .store
            .urls(key)?
            .pop()
            .ok_or(StoreError::BadLocation)?;
        let hashers = Hashers::start(None, None).map_err(StoreError::unavailable)?;
        if size > 0 {
            let mut pieces = named.store.get(&url, 0..size).await?;
            while let Some(piece) = pieces.try_next().await? {
                hashers
                    .update(&piece)
                    .await
                    .map_err(StoreError::unavailable)?;
            }
        }
        let digests = hashers.finish().await.map_err(StoreError::unavailable)?;

        Ok(UploadedData {
            size,
            virtual_size: None,
            checksum: String::new(),
            os_hash_algo: String::new(),
            os_hash_value: String::new(),
            manifest: ManifestRef {
                name: digests.manifest.encode().0.0,
                length: size,
                chunk_size: CHUNK_SIZE,
            },
            location: named.location(url),
        })
    }

    /// Links this node's staged file into Glance's staging directory.
    pub(crate) async fn share_staged_file(&self, id: ImageId) {
        let key = id.to_string();
        if let Some(dir) = self.glance_staging_dir()
            && let Err(error) = link_into(&dir, &key, &self.staging.root.join(&key)).await
        {
            tracing::warn!(image.id = %id, %error, "cannot link staged data into Glance's staging directory");
        }
    }

    /// Removes a deleted image's file from Glance's staging directory.
    pub async fn remove_glance_staged_file(&self, id: ImageId) {
        if let Some(dir) = self.glance_staging_dir() {
            remove_file(&dir.join(id.to_string())).await;
        }
    }

    /// Removes the files of all deleted images from Glance's staging directory. A deletion itself reaches only one host,
    /// and does not know of the files of an import that Glance has abandoned.
    pub async fn remove_glance_files_of_deleted_images(
        &self,
    ) -> Result<(), glimpse_registry::Error> {
        let Some(dir) = self.glance_staging_dir() else {
            return Ok(());
        };
        // Glance creates the directory only when it needs it.
        let Ok(mut entries) = fs::read_dir(dir).await else {
            return Ok(());
        };
        while let Ok(Some(entry)) = entries.next_entry().await {
            let Some(id) = image_id_from_key(&entry.file_name().to_string_lossy()) else {
                continue;
            };
            let is_deleted = self.registry.read_local().deleted_at(id)?.is_some();
            if is_deleted && !lost_changes::keeps_data(&self.registry.read_local(), id)? {
                remove_file(&entry.path()).await;
            }
        }
        Ok(())
    }
}

/// Makes `name` in `dir` a link to `file`. The link is symbolic if they are on different file systems.
async fn link_into(dir: &Path, name: &str, file: &Path) -> io::Result<()> {
    let link = dir.join(name);
    if is_same_file(file, &link).await {
        return Ok(());
    }
    fs::create_dir_all(dir).await?;
    remove_file(&link).await;
    if fs::hard_link(file, &link).await.is_err() {
        fs::symlink(std::path::absolute(file)?, &link).await?;
    }
    sync(dir).await
}

async fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path).await?.sync_all().await
}

pub(super) async fn is_same_file(one: &Path, other: &Path) -> bool {
    let (Ok(one), Ok(other)) = (fs::metadata(one).await, fs::metadata(other).await) else {
        return false;
    };
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

pub(super) async fn remove_file(path: &Path) {
    if let Err(error) = fs::remove_file(path).await
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove a file in Glance's staging directory");
    }
}
