//! An NBD disk that reads an image with range requests from an Image API, whether that is an edge or any other server.

use std::{net::IpAddr, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_client::{
    Client, RangedImage,
    transfer::{Attempts, TransferError},
};

use super::{Disk, DiskError, split_range_by_chunk};

/// One image on a remote Image API.
pub struct RemoteDisk {
    image: RangedImage,
    /// How long a failed read is retried.
    retry_timeout: Duration,
}

impl RemoteDisk {
    /// Opens the image `id` of `size` bytes, and fetches its manifest if the service has one.
    pub async fn new(client: Client, id: ImageId, size: u64, retry_timeout: Duration) -> Self {
        Self {
            image: RangedImage::open(Arc::new(client), id, size).await,
            retry_timeout,
        }
    }

    async fn read_once(&self, range: &Range<u64>) -> Result<Bytes, TransferError> {
        let response = self.image.read(range).await?;
        self.image.ensure_hold(&response).await?;
        Ok(response.data.into())
    }

    async fn fetch(&self, range: &Range<u64>) -> Result<Bytes, DiskError> {
        let mut attempts = Attempts::new(self.retry_timeout);
        loop {
            match self.read_once(range).await {
                Ok(data) => return Ok(data),
                Err(TransferError::Refused(cause)) => return Err(DiskError::Denied(cause)),
                Err(error @ TransferError::Cut(_)) => {
                    let again = attempts.wait_for_retry(error).await;
                    again.map_err(|broken| DiskError::Failed(broken.cause()))?;
                }
            }
        }
    }
}

impl Disk for Arc<RemoteDisk> {
    type Source = RemoteDisk;

    async fn open(source: &Self, _: ImageId, _: IpAddr) -> Result<Self, DiskError> {
        source.check().await?;
        Ok(Self::clone(source))
    }

    fn size(&self) -> u64 {
        self.image.size()
    }

    async fn check(&self) -> Result<(), DiskError> {
        self.fetch(&(0..1)).await.map(drop)
    }

    fn is_zero(&self, index: u32) -> bool {
        self.image.is_zero(index)
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, DiskError> {
        let mut bytes = self.fetch(&range).await?;
        Ok(split_range_by_chunk(range)
            .map(|(_, within)| bytes.split_to(within.len()))
            .collect())
    }
}
