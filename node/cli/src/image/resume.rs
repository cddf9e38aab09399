//! Sends a file as a resumable upload, and continues after interruptions.
//!
//! A file with holes is sent as a delta, which leaves out the zeros. A server then requires the hashes with the last
//! request, so an empty one follows the delta.

use glimpse_client::{
    header_text,
    resumable::ResumableUpload,
    transfer::{Attempts, TransferError},
};
use glimpse_protocol::{delta, expected::ExpectedHashes};
use http::StatusCode;

use super::{
    data::wait_for_retry,
    source::{Encoding, UploadSource, with_store_header},
};

/// Sends the input of `glimpse image upload` in as many requests as needed.
pub(super) struct ResumableSender<'a> {
    pub(super) upload: ResumableUpload<'a>,
    pub(super) store: Option<&'a str>,
    /// Whether an upload to the image is already in progress. If not, any offset that the server has belongs to an
    /// upload that has ended.
    pub(super) is_open: bool,
    /// The total size of the upload, in bytes.
    pub(super) size: u64,
    pub(super) max_request_bytes: u64,
    pub(super) has_holes: bool,
    /// Where the last delta began. If the upload is still there, the server or a proxy takes no deltas.
    pub(super) last_delta_offset: Option<u64>,
    pub(super) attempts: Attempts,
}

impl ResumableSender<'_> {
    /// Sends the data that the server does not have yet.
    pub(super) async fn send(mut self, source: &mut UploadSource) -> Result<(), TransferError> {
        loop {
            match self.append_part(source).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => wait_for_retry(&mut self.attempts, error, &source.bar).await?,
            }
        }
    }

    /// Returns the number of bytes that the server has received. Creates the upload if there is none.
    async fn resume_or_begin(&mut self) -> Result<u64, TransferError> {
        // After the first attempt, always query the offset: the upload may have been created even if the response was
        // lost.
        if std::mem::replace(&mut self.is_open, true)
            && let Some(status) = self.upload.fetch_status(self.size).await?
        {
            return Ok(status.offset);
        }
        let add_headers =
            |request| with_store_header(request, self.store).header("upload-length", self.size);
        self.upload.begin(add_headers).await?.require_success()?;
        Ok(0)
    }

    /// Sends the remaining data, up to the server's limit per request. Returns true if the upload is complete.
    async fn append_part(&mut self, source: &mut UploadSource) -> Result<bool, TransferError> {
        let offset = self.resume_or_begin().await?;
        source.hash_up_to(offset).await?;
        source.bar.set_position(offset);
        self.attempts.record_offset(offset);

        let end = self.size.min(offset.saturating_add(self.max_request_bytes));
        let is_last = end == self.size;
        // A delta must reach to the end of the image.
        let is_delta =
            self.has_holes && is_last && offset < end && self.last_delta_offset != Some(offset);
        let response = if is_delta {
            self.last_delta_offset = Some(offset);
            let request = self.upload.append_request(offset, false, delta::MEDIA_TYPE);
            let request = request.header("upload-length", self.size);
            source
                .send_range(request, offset..end, Encoding::Delta)
                .await?
        } else {
            let mut request =
                self.upload
                    .append_request(offset, is_last, "application/partial-upload");
            if self.has_holes && is_last {
                source.hash_up_to(end).await?;
                let hashes = source.hashes.finish().await?;
                request = request.header(ExpectedHashes::HEADER, hashes.to_string());
            }
            source
                .send_range(request, offset..end, Encoding::Plain)
                .await?
        };

        let status = response.status();
        let has_ended = header_text(response.headers(), "upload-complete") == Some("?1");
        // After a failed delta, the next request continues it or sends plain data.
        if status.is_success() || (is_delta && !has_ended) {
            return Ok(has_ended);
        }
        let error = TransferError::from_response(response).await;
        Err(match status {
            _ if has_ended => TransferError::Refused(error.cause()),
            // Another request was in progress or the token expired. `Cut` makes the caller query the offset and retry.
            StatusCode::CONFLICT | StatusCode::UNAUTHORIZED => TransferError::Cut(error.cause()),
            _ => error,
        })
    }
}
