//! Sends the requests of [`glimpse_client::hold`] to the upstream, for lazy images and NBD exports.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use glimpse_cache::CHUNK_SIZE;
use glimpse_client::{
    hold::{HoldRequest, HoldServer, Holder},
    transfer::TransferError,
};
use glimpse_protocol::{
    batch,
    hold::{HEADER, HeldData},
};
use http::{HeaderMap, Method, StatusCode};
use tokio::time::timeout;

use super::{Image, MISSING_CHUNK, Reader};
use crate::{
    account::{Account, AccountError, LOCALHOST},
    caller::Caller,
    error::EdgeError,
};

const MAX_FRAME_BYTES: usize = batch::HEADER_BYTES + CHUNK_SIZE as usize;

impl HoldServer for Account {
    fn send_hold_request(
        &self,
        request: HoldRequest,
    ) -> BoxFuture<'_, Result<Bytes, TransferError>> {
        Box::pin(async move {
            // A chunk may take long on a slow link, but a boot must not wait for the other requests.
            let sent = if request.method == Method::GET {
                send(self, &request).await
            } else {
                let limit = self.plane.config.edge.health_timeout;
                let sent = timeout(limit, send(self, &request)).await;
                sent.unwrap_or(Err(EdgeError::Timeout.into()))
            };
            sent.map_err(|failure| match failure {
                AccountError::Edge(EdgeError::UpstreamStatus(status)) => {
                    TransferError::from_status(status, b"")
                }
                AccountError::Edge(_) | AccountError::Login => {
                    TransferError::Cut(failure.to_string())
                }
            })
        })
    }
}

async fn send(account: &Account, request: &HoldRequest) -> Result<Bytes, AccountError> {
    let plane = &account.plane;
    let send_as = |caller: Arc<Caller>| async move {
        let build = || {
            let mut built =
                caller.build_authenticated_request(request.method.clone(), &request.path);
            built.headers_mut().insert(HEADER, request.token.clone());
            built
        };
        match plane.upstream.get(build, MAX_FRAME_BYTES).await {
            Err(EdgeError::UpstreamStatus(StatusCode::NO_CONTENT)) => Ok(Bytes::new()),
            body => body,
        }
    };
    if request.needs_login() {
        account.run_as_host(send_as).await
    } else {
        Ok(send_as(plane.identify_caller(&HeaderMap::new(), LOCALHOST)).await?)
    }
}

impl Image {
    /// Describes the data for a hold. Returns `None` while the digests of the chunks are not all known.
    pub fn held_data(&self) -> Option<HeldData> {
        let (_, etag) = self.verification_and_etag()?;
        HeldData::new(etag.to_str().ok()?, self.size())
    }
}

impl Reader {
    /// Fetches and verifies a chunk with a hold. It does not enter the chunk cache.
    pub async fn read_held_chunk(
        &self,
        holder: &Holder,
        index: u32,
    ) -> Result<Bytes, TransferError> {
        if let Some(chunk) = self.chunk_if_ready(index) {
            return Ok(chunk);
        }
        let unknown = || TransferError::Refused(MISSING_CHUNK.to_string());
        let digest = self.image.chunk_digest(index).ok_or_else(unknown)?;
        let _permit = self.acquire_upstream_permit(self.priority).await;
        holder.read_chunk(index, digest).await
    }
}
