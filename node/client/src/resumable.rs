//! The requests of a resumable upload (draft-ietf-httpbis-resumable-upload). The server keeps the data that it has
//! received, so an interruption loses nothing.

use http::{HeaderMap, Method, StatusCode, header};
use reqwest::RequestBuilder;

use crate::{
    BufferedResponse, Client, header_text,
    transfer::{BUSY_SERVER_TIMEOUT, TransferError},
};

/// The resumable upload to one image.
pub struct ResumableUpload<'a> {
    client: &'a Client,
    file_path: String,
    upload_path: String,
}

/// What a server reports about an upload.
pub struct UploadStatus {
    /// The number of bytes that it has received.
    pub offset: u64,
    /// Whether it confirms both that the upload is unfinished and that it has the expected size.
    pub(crate) is_open: bool,
}

impl<'a> ResumableUpload<'a> {
    /// Addresses the upload to the image at the API path `image_path`.
    pub fn new(client: &'a Client, image_path: &str) -> Self {
        Self {
            client,
            file_path: format!("{image_path}/file"),
            upload_path: format!("{image_path}/uploads/current"),
        }
    }

    /// Returns the server's limit for one request in bytes, or `None` if it does not support resumable uploads.
    pub async fn fetch_append_limit(&self) -> Result<Option<u64>, TransferError> {
        let response = self.call(Method::OPTIONS, &self.file_path).await?;
        let limits = header_text(&response.headers, "upload-limit");
        let limits = if response.status.is_success() {
            limits
        } else {
            None
        };
        Ok(limits.map(|limits| {
            let mut limits = limits.split(',');
            let max = limits.find_map(|limit| limit.trim().strip_prefix("max-append-size="));
            max.and_then(|bytes| bytes.parse().ok()).unwrap_or(u64::MAX)
        }))
    }

    /// Asks the server to create the upload, with an empty request. `add_headers` must declare the size.
    pub async fn begin(
        &self,
        add_headers: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<BufferedResponse, TransferError> {
        let response = self.client.call(Method::PUT, &self.file_path, |request| {
            add_headers(request)
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, 0)
                .header("upload-complete", "?0")
                // Although it is empty, the request waits for its turn like any upload.
                .timeout(BUSY_SERVER_TIMEOUT)
        });
        response.await.map_err(TransferError::Cut)
    }

    /// Returns the status of an upload of `size` bytes, or `None` if there is no upload. Asking makes the server abort
    /// any request that is still writing to the upload.
    pub async fn fetch_status(&self, size: u64) -> Result<Option<UploadStatus>, TransferError> {
        let response = self.call(Method::HEAD, &self.upload_path).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        response.require_success()?;
        let number = |name: &str| header_text(&response.headers, name)?.parse::<u64>().ok();
        let length = number("upload-length");
        if length.is_some_and(|length| length != size) {
            let cause = "an upload of different data to this image is in progress";
            return Err(TransferError::refused(cause));
        }
        let Some(offset) = number("upload-offset").filter(|offset| *offset <= size) else {
            let cause = "the server did not return a valid upload offset";
            return Err(TransferError::refused(cause));
        };
        let is_open = length.is_some() && is_upload_resumable(&response.headers);
        Ok(Some(UploadStatus { offset, is_open }))
    }

    /// Starts building the request that appends data at `offset`.
    pub fn append_request(&self, offset: u64, is_last: bool, media_type: &str) -> RequestBuilder {
        self.client
            .request(Method::PATCH, &self.upload_path)
            .header(header::CONTENT_TYPE, media_type)
            .header("upload-offset", offset)
            .header("upload-complete", if is_last { "?1" } else { "?0" })
    }

    /// Cancels the upload. Returns false if there was none.
    pub(crate) async fn cancel(&self) -> Result<bool, TransferError> {
        let response = self.call(Method::DELETE, &self.upload_path).await?;
        Ok(response.status.is_success())
    }

    async fn call(&self, method: Method, path: &str) -> Result<BufferedResponse, TransferError> {
        let response = self.client.call(method, path, |request| request).await;
        response.map_err(TransferError::Cut)
    }
}

/// Returns true if the response headers say that the upload can be resumed.
pub(crate) fn is_upload_resumable(headers: &HeaderMap) -> bool {
    header_text(headers, "upload-complete") == Some("?0")
}
