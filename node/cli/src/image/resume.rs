//! Resumable uploads (draft-ietf-httpbis-resumable-upload), for servers that support them.

use glimpse_client::{
    Client, header_text,
    transfer::{Hashes, TransferError},
};
use http::{StatusCode, header};
use indicatif::ProgressBar;
use reqwest::Method;
use serde_json::Value;

use super::{data::RetryArgs, source::UploadSource};

/// A resumable upload to one image.
pub(super) struct Resumable<'a> {
    client: &'a Client,
    /// The API path of the image.
    path: &'a str,
    /// Whether an upload to the image is already in progress. If not, any offset that the server has belongs to an
    /// upload that has ended.
    is_open: bool,
    /// The total size of the upload, in bytes.
    size: u64,
    max_request_bytes: u64,
}

impl<'a> Resumable<'a> {
    /// Asks whether the server supports resumable uploads, and returns `None` if it does not.
    pub(super) async fn negotiate(
        client: &'a Client,
        path: &'a str,
        image: &Value,
        size: u64,
    ) -> Result<Option<Self>, String> {
        let file = format!("{path}/file");
        let answer = client.call(Method::OPTIONS, &file, |request| request);
        let answer = answer.await?;
        let limit = header_text(&answer.headers, "upload-limit");
        let Some(limit) = limit.filter(|_| answer.status.is_success()) else {
            return Ok(None);
        };
        let mut limits = limit
            .split(',')
            .filter_map(|limit| limit.trim().split_once('='));
        let max = limits.find(|(name, _)| *name == "max-append-size");
        let max = max.and_then(|(_, bytes)| bytes.parse().ok());
        Ok(Some(Self {
            client,
            path,
            is_open: image["status"] == "saving",
            size,
            max_request_bytes: max.unwrap_or(u64::MAX),
        }))
    }

    /// Sends the data that the server does not have yet, in as many requests as needed.
    pub(super) async fn send(
        mut self,
        store: Option<&str>,
        source: &mut UploadSource,
        hashes: &mut Hashes,
        bar: &ProgressBar,
        retry: &RetryArgs,
    ) -> Result<(), TransferError> {
        let mut attempts = retry.start_attempts();
        loop {
            let sent = async {
                // After the first attempt, always query the offset: the upload may have been created even if the
                // response was lost.
                let at = match std::mem::replace(&mut self.is_open, true) {
                    true => self.offset().await?,
                    false => None,
                };
                let at = match at {
                    Some(at) => at,
                    None => self.begin(store).await?,
                };
                let hashed = source.hash_to(at, hashes, bar).await;
                hashed.map_err(TransferError::Refused)?;
                bar.set_position(at);
                attempts.record_offset(at);
                self.append(at, source, hashes, bar).await
            };
            match sent.await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => {
                    bar.set_message("(interrupted, retrying)");
                    attempts.wait_for_retry(error).await?;
                    bar.set_message("");
                }
            }
        }
    }

    /// Returns the number of bytes that the server has received, or `None` if there is no upload.
    async fn offset(&self) -> Result<Option<u64>, TransferError> {
        let current = format!("{}/uploads/current", self.path);
        let answer = self.client.call(Method::HEAD, &current, |request| request);
        let answer = answer.await.map_err(TransferError::Cut)?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        if !answer.status.is_success() {
            return Err(TransferError::from_status(answer.status, &answer.body));
        }
        let number = |name: &str| header_text(&answer.headers, name)?.parse().ok();
        if number("upload-length").is_some_and(|length: u64| length != self.size) {
            let cause = "an upload of different data to this image is in progress";
            return Err(TransferError::Refused(cause.to_owned()));
        }
        let Some(at) = number("upload-offset").filter(|at| *at <= self.size) else {
            let cause = "the server did not return a valid upload offset";
            return Err(TransferError::Refused(cause.to_owned()));
        };
        Ok(Some(at))
    }

    /// Creates the upload with an empty request, and returns its offset, which is 0.
    async fn begin(&self, store: Option<&str>) -> Result<u64, TransferError> {
        let file = format!("{}/file", self.path);
        let begun = self.client.call(Method::PUT, &file, |request| {
            let request = request
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, 0)
                .header("upload-complete", "?0")
                .header("upload-length", self.size);
            match store {
                Some(store) => request.header("x-image-meta-store", store),
                None => request,
            }
        });
        let begun = begun.await.map_err(TransferError::Cut)?;
        match begun.status.is_success() {
            true => Ok(0),
            false => Err(TransferError::from_status(begun.status, &begun.body)),
        }
    }

    /// Sends the remaining data, up to the server's limit per request. Returns true if the upload is complete.
    async fn append(
        &self,
        at: u64,
        source: &mut UploadSource,
        hashes: &mut Hashes,
        bar: &ProgressBar,
    ) -> Result<bool, TransferError> {
        let end = self.size.min(at.saturating_add(self.max_request_bytes));
        let is_last = if end == self.size { "?1" } else { "?0" };
        let request = self
            .client
            .request(Method::PATCH, &format!("{}/uploads/current", self.path))
            .header(header::CONTENT_TYPE, "application/partial-upload")
            .header("upload-offset", at)
            .header("upload-complete", is_last);
        let answer = source.send_range(request, at..end, hashes, bar).await?;
        let status = answer.status();
        let is_over = header_text(answer.headers(), "upload-complete") == Some("?1");
        if status.is_success() {
            return Ok(is_over);
        }
        Err(match (TransferError::from_response(answer).await, status) {
            (error, _) if is_over => TransferError::Refused(error.cause()),
            // Another request was in progress or the token expired. `Cut` makes the caller query the offset and retry.
            (error, StatusCode::CONFLICT | StatusCode::UNAUTHORIZED) => {
                TransferError::Cut(error.cause())
            }
            (error, _) => error,
        })
    }
}
