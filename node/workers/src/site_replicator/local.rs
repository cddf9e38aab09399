//! Lets this node act as the source of a copy to another site.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future::BoxFuture};
use glimpse_base::ImageId;
use glimpse_cache::Manifest;
use glimpse_client::{
    Record,
    replicate::{DataStream, Source},
    transfer::TransferError,
};
use glimpse_data::{download::ImageReader, services::Services, stores::read_limiter::Reader};
use glimpse_derived::base_indexes::{BaseStatus, base_status};
use glimpse_http::slots::Slot;
use glimpse_model::image::{Image, Member};
use glimpse_protocol::{
    blocks::BlockIndex,
    delta_base::{BaseOffer, MAX_INDEX_WAIT},
};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A source that reads one image's data from this node.
pub(super) struct LocalSource {
    services: Arc<Services>,
    image: Arc<Image>,
    /// The last base image that was ready, and its index. The reference is weak so that eviction frees the index.
    ready_base: Mutex<Option<(ImageId, Weak<BlockIndex>)>>,
}

/// Builds the image's JSON as the API would show it to an admin, limited to the fields needed to copy it to a site.
pub(super) fn build_image_record(image: &Image, members: Option<Vec<Member>>) -> Record {
    let attributes = &image.attributes;
    let mut shown = json!({
        "id": image.id.to_string(),
        "status": image.status.as_str(),
        "size": image.size,
        "checksum": image.checksum,
        "os_hash_algo": image.os_hash_algo,
        "os_hash_value": image.os_hash_value,
        "name": attributes.name,
        "visibility": attributes.visibility.as_str(),
        "protected": attributes.protected,
        "os_hidden": attributes.os_hidden,
        "owner": attributes.owner,
        "disk_format": attributes.disk_format,
        "container_format": attributes.container_format,
        "min_disk": attributes.min_disk,
        "min_ram": attributes.min_ram,
        "tags": attributes.tags,
    });
    if let Value::Object(shown) = &mut shown {
        for (name, value) in &attributes.properties {
            shown.entry(name).or_insert(value.clone().into());
        }
    }
    let status = |member: Member| (member.member_id, member.status.as_str().to_owned());
    Record {
        id: image.id,
        image: shown,
        members: members.map(|members| members.into_iter().map(status).collect()),
    }
}

fn local_read_error(cause: impl std::fmt::Display) -> TransferError {
    TransferError::Cut(format!(
        "the image data cannot be read on this node: {cause}"
    ))
}

impl LocalSource {
    pub(super) fn new(services: &Arc<Services>, image: &Arc<Image>) -> Self {
        Self {
            services: Arc::clone(services),
            image: Arc::clone(image),
            ready_base: Mutex::default(),
        }
    }

    async fn open_reader(&self) -> Result<ImageReader, TransferError> {
        let reader = ImageReader::open(&self.services, &self.image, Reader::BACKGROUND).await;
        reader.map_err(local_read_error)
    }

    fn take_download_slot(&self) -> Result<Slot, TransferError> {
        let slot = self.services.download_slots.take(None);
        slot.map_err(|_| local_read_error("too many downloads are running"))
    }

    async fn delta_base_status(&self, id: ImageId, wait: Duration) -> BaseStatus {
        let ready = self.ready_base.lock().clone();
        if let Some((base, blocks)) = ready
            && base == id
            && let Some(blocks) = blocks.upgrade()
        {
            return BaseStatus::Ready(blocks);
        }
        let base = self.services.registry.image_local(id).ok().flatten();
        let plane = &self.services.plane;
        let status = match base.filter(|base| !base.is_deleted()) {
            Some(base) => base_status(plane, &self.image, &base, wait).await,
            None => BaseStatus::Unused,
        };
        if let BaseStatus::Ready(blocks) = &status {
            *self.ready_base.lock() = Some((id, Arc::downgrade(blocks)));
        }
        status
    }

    fn read_range(
        &self,
        start: u64,
        end: Option<u64>,
    ) -> BoxFuture<'_, Result<DataStream, TransferError>> {
        Box::pin(async move {
            let reader = self.open_reader().await?;
            let slot = self.take_download_slot()?;
            let body = reader.body(start..end.unwrap_or(u64::MAX), Arc::default(), slot);
            let body = body.await.map_err(local_read_error)?;
            Ok(body.into_data_stream().map_err(local_read_error).boxed())
        })
    }

    fn read_manifest(&self) -> BoxFuture<'_, Result<Option<Manifest>, TransferError>> {
        Box::pin(async move { Ok(Some(self.open_reader().await?.digests.manifest.clone())) })
    }

    fn can_use_base(&self, base: ImageId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            !matches!(
                self.delta_base_status(base, MAX_INDEX_WAIT).await,
                BaseStatus::Unused
            )
        })
    }

    fn encode_frame(&self, base: ImageId, index: u32) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let reader = self.open_reader().await.ok()?;
            let slot = self.take_download_slot().ok()?;
            let chunk = reader.chunk(index, slot).await.ok()?;
            let encoder = &self.services.data.bases.encoder;
            let offer = Arc::new(BaseOffer::whole(base));
            if let BaseStatus::Ready(blocks) = self.delta_base_status(base, Duration::ZERO).await
                && let Some(frame) = encoder
                    .delta_frame(index, chunk.clone(), blocks, offer)
                    .await
            {
                return Some(frame.concat().into());
            }
            Some(encoder.frame(index, chunk).await.ok()?.concat().into())
        })
    }
}

// The futures are boxed outside these methods, to keep the build quick (CONTRIBUTING.md, "Build profiles").
impl Source for LocalSource {
    fn read<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        _image: &'b Record,
        start: u64,
        end: Option<u64>,
    ) -> BoxFuture<'f, Result<DataStream, TransferError>> {
        self.read_range(start, end)
    }

    fn manifest<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        _image: &'b Record,
    ) -> BoxFuture<'f, Result<Option<Manifest>, TransferError>> {
        self.read_manifest()
    }

    fn accepts_base<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        _image: &'b Record,
        base: ImageId,
    ) -> BoxFuture<'f, bool> {
        self.can_use_base(base)
    }

    fn frame<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        _image: &'b Record,
        base: ImageId,
        index: u32,
    ) -> BoxFuture<'f, Option<Bytes>> {
        self.encode_frame(base, index)
    }
}
