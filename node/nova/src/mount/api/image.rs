//! Reads an open image with range requests. A read waits for as long as the server is unreachable or busy.
//!
//! The image's ID may be given to other data while the file is open. A response is therefore used only if the image's
//! record is unchanged after it, or if it has the validator of an earlier response that passed this check. Data that
//! is read with the file's hold needs no such check.

use std::{io, mem, ops::Range, sync::Arc, time::Duration};

use backon::{ExponentialBuilder, Retryable as _};
use glimpse_base::ImageId;
use glimpse_cache::{chunk_index, overlapping_chunks};
use glimpse_client::{Client, RangedImage, transfer::TransferError};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use super::catalog::ImageVersion;
use crate::mount::source::OpenImage;

/// Limit on the concurrent requests of one open file.
const MAX_REQUESTS: usize = 16;
const RETRY_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_secs(2))
    .without_max_times();

pub(super) struct RemoteImage {
    client: Arc<Client>,
    version: Arc<ImageVersion>,
    /// Set by the first request, which `confirm` makes. That request's check also covers the manifest in here.
    ranged: OnceCell<RangedImage>,
    /// The validator of the last response that was checked against the record.
    validator: Mutex<Option<String>>,
    requests: Semaphore,
}

impl RemoteImage {
    pub(super) fn new(client: Arc<Client>, version: Arc<ImageVersion>) -> Self {
        Self {
            client,
            version,
            ranged: OnceCell::new(),
            validator: Mutex::new(None),
            requests: Semaphore::new(MAX_REQUESTS),
        }
    }

    fn is_zero(&self, index: u32) -> bool {
        self.ranged
            .get()
            .is_some_and(|ranged| ranged.is_zero(index))
    }

    async fn read_once(&self, range: &Range<u64>) -> Result<Vec<u8>, TransferError> {
        let ImageVersion { id, size, .. } = *self.version;
        let open = || RangedImage::open(Arc::clone(&self.client), id, size);
        let ranged = self.ranged.get_or_init(open).await;
        let response = ranged.read(range).await?;
        let is_known = response.is_held
            || response.validator.is_some() && response.validator == *self.validator.lock();
        if !is_known {
            let record = self.client.show_image(id).await?;
            let current = record.as_ref().and_then(ImageVersion::from_record);
            if !current.is_some_and(|current| self.version.is_same_data(&current)) {
                return Err(TransferError::Refused(
                    "the image was deleted or replaced".to_owned(),
                ));
            }
            self.validator.lock().clone_from(&response.validator);
        }

        // This comes after the check, so that the hold is never on the data of a new image.
        ranged.ensure_hold(&response).await?;
        Ok(response.data)
    }
}

impl OpenImage for RemoteImage {
    fn id(&self) -> ImageId {
        self.version.id
    }

    fn size(&self) -> u64 {
        self.version.size
    }

    async fn confirm(self: Arc<Self>) -> io::Result<()> {
        match self.version.size {
            0 => Ok(()),
            _ => self.read(0..1).await.map(drop),
        }
    }

    fn try_read(&self, range: &Range<u64>, buffer: &mut [u8]) -> io::Result<bool> {
        let is_zero = overlapping_chunks(range).all(|index| self.is_zero(index));
        if is_zero {
            buffer.fill(0);
        }
        Ok(is_zero)
    }

    async fn read(self: Arc<Self>, range: Range<u64>) -> io::Result<Vec<u8>> {
        let _permit = self.requests.acquire().await.map_err(io::Error::other)?;
        let id = self.version.id;
        let mut has_logged = false;
        let result = (|| self.read_once(&range))
            .retry(RETRY_BACKOFF)
            .when(|error: &TransferError| matches!(error, TransferError::Cut(_)))
            .notify(move |error: &TransferError, _: Duration| {
                if let TransferError::Cut(cause) = error
                    && !mem::replace(&mut has_logged, true)
                {
                    tracing::warn!(image = %id, %cause, "a read is waiting for the server");
                }
            })
            .await;
        result.map_err(|error| io::Error::other(error.cause()))
    }

    fn find_chunk(&self, from: u32, zero: bool) -> io::Result<Option<u32>> {
        let last = chunk_index(self.version.size.saturating_sub(1));
        Ok((from..=last).find(|index| self.is_zero(*index) == zero))
    }
}
