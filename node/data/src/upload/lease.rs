//! The lease of an upload, which shows that the upload is alive and holds its reservation in the owner's quota.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_model::image::{Bounds, Image, UploadId};
use glimpse_registry::{Error as RegistryError, Registry, outcome::Rejection};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{
    pipeline::{QuotaReservation, TransferError},
    plane::DataPlane,
};

/// Minimum interval between renewals, however short the lease is.
const MIN_RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// An upload of unknown size reserves quota ahead of its data: `limits.reserve_step`, but at most the remaining quota
/// divided by this value, to leave room for concurrent uploads. The only cost is extra registry commands when the quota
/// is nearly full.
const RESERVE_AHEAD_DIVISOR: u64 = 16;

/// The lease and quota reservation of one upload.
pub(super) struct UploadLease {
    plane: Arc<DataPlane>,
    /// How long the lease lasts after each renewal.
    pub(super) duration: Duration,
    pub(super) id: ImageId,
    pub(super) upload: UploadId,
    pub(super) quota: Option<u64>,
    /// The owner's limit on staged bytes, if the data is being staged.
    staging_limit: Option<u64>,
    owner: Option<String>,
    /// Total bytes of the owner's quota that are reserved for this upload.
    pub(super) reserved: AtomicU64,
    /// Serializes `extend_upload` commands, so that a renewal cannot undo a concurrent increase of the reserved quota.
    extend_lock: Mutex<()>,
    /// Cancelled when the image is deleted or the lease is lost.
    pub(super) lost: CancellationToken,
}

impl UploadLease {
    /// Creates the local state of a lease with `reserved` bytes of quota. `begin_upload` records it in the registry.
    pub(super) fn new(
        plane: &Arc<DataPlane>,
        image: &Image,
        upload: UploadId,
        reserved: u64,
    ) -> Self {
        Self {
            id: image.id,
            upload,
            quota: None,
            staging_limit: None,
            owner: image.attributes.owner.clone(),
            reserved: AtomicU64::new(reserved),
            extend_lock: Mutex::new(()),
            lost: CancellationToken::new(),
            duration: plane.config.limits.upload_lease,
            plane: Arc::clone(plane),
        }
    }

    /// Returns a copy of the lease with the storage and staging limits of the image's owner. `image` must be the record
    /// from after the upload began, when the owner can no longer change.
    pub(super) fn with_owner_limits(
        &self,
        image: &Image,
        quota: Option<u64>,
        staged: Option<u64>,
    ) -> Self {
        let reserved = self.reserved.load(Ordering::Relaxed);
        Self {
            lost: self.lost.clone(),
            duration: self.duration,
            quota,
            staging_limit: staged,
            ..Self::new(&self.plane, image, self.upload, reserved)
        }
    }

    /// Renews the lease every third of `limits.upload_lease` for as long as the future is polled.
    pub(super) async fn keep_alive(&self) -> ! {
        let period = (self.plane.config.limits.upload_lease / 3).max(MIN_RENEW_INTERVAL);
        loop {
            tokio::time::sleep(period).await;
            // Stop only if the lease is lost. After other errors it is still valid, and the next renewal tries again.
            if let Err(TransferError::Lost) = self.renew().await {
                self.lost.cancel();
                std::future::pending::<!>().await;
            }
        }
    }

    /// Returns the bytes remaining in the owner's quota.
    fn remaining_quota(&self) -> Result<u64, TransferError> {
        let Some(owner) = &self.owner else {
            return Ok(u64::MAX);
        };
        let usage = self.plane.registry.read_local().usage_counters(owner)?;
        let left =
            |limit: Option<u64>, usage| limit.map_or(u64::MAX, |limit| limit.saturating_sub(usage));
        let stored = left(self.quota, usage.used());
        Ok(stored.min(left(self.staging_limit, usage.staged)))
    }

    /// Returns a registry handle that applies this upload's staging limit and lease duration.
    pub(super) fn registry_with_upload_limits(&self) -> Registry {
        let bounds = Bounds {
            staged: self.staging_limit,
            ..Bounds::default()
        };
        self.plane.registry.within(bounds).leasing(self.duration)
    }

    /// Renews the lease now, in case a clock jump has made it expire. Fails if the lease has been lost.
    pub(super) async fn renew(&self) -> Result<(), TransferError> {
        let _guard = self.extend_lock.lock().await;
        self.extend_reservation(self.reserved.load(Ordering::Relaxed))
            .await
    }

    async fn extend_reservation(&self, total: u64) -> Result<(), TransferError> {
        let registry = self.registry_with_upload_limits();
        let extended = registry.extend_upload(self.id, self.upload, total, self.quota);
        match extended.await {
            Ok(()) => {
                self.reserved.store(total, Ordering::Relaxed);
                Ok(())
            }
            Err(RegistryError::Rejected(Rejection::UploadLost | Rejection::ImageNotFound)) => {
                Err(TransferError::Lost)
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl QuotaReservation for UploadLease {
    async fn reserve(&self, total: u64) -> Result<(), TransferError> {
        let unbounded = self.quota.is_none() && self.staging_limit.is_none();
        if unbounded || total <= self.reserved.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _guard = self.extend_lock.lock().await;
        let ahead = self.remaining_quota()? / RESERVE_AHEAD_DIVISOR;
        let target = total.saturating_add(ahead.min(self.plane.config.limits.reserve_step));
        match self.extend_reservation(target).await {
            // The extra bytes did not fit in the quota, which other uploads have used. Reserve only what is needed now.
            Err(TransferError::Registry(RegistryError::Rejected(
                Rejection::StorageQuota { .. } | Rejection::CountQuota { .. },
            ))) => self.extend_reservation(total).await,
            other => other,
        }
    }
}
