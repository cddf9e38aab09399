//! The S3 requests of an upload: PutObject, or a multipart upload.

use async_trait::async_trait;
use aws_lc_rs::digest;
use bytes::Bytes;
use http::Method;
use reqwest::Response;
use serde::Deserialize;

use glimpse_config::sections::s3::DEFAULT_REGION;

use super::S3Store;
use crate::{
    Attempt, Result, StoreError,
    errors::NotFoundExt as _,
    remote::{
        http_client::Request,
        parts::{ObjectHead, Part, UploadProtocol, UploadedPart},
    },
};

const MARK_HEADER: &str = "x-amz-meta-glimpse-put";

/// The header with the SHA-256 of the body. It is part of the request's signature, so unlike other checksum headers it
/// is verified by every server.
const CHECKSUM_HEADER: &str = "x-amz-content-sha256";

/// Creates a request that refers to a multipart upload.
pub(super) fn s3_multipart_upload_request(method: Method, attempt: &Attempt) -> Request {
    Request::new(method, [attempt.key.as_str()]).query("uploadId", &attempt.id)
}

impl S3Store {
    /// Sends a request that creates an object. It never overwrites an existing object, if the server supports
    /// conditional writes.
    async fn create_object_if_absent(&self, request: Request) -> Result<()> {
        let conditional = request.clone().header("if-none-match", "*");
        let response = match self.client.send(&conditional).await {
            Err(StoreError::Unsupported(_)) => self.client.send(&request).await,
            response => response,
        };
        self.client
            .read_body_checking_s3_error(response?)
            .await
            .map(drop)
    }
}

#[async_trait]
impl UploadProtocol for S3Store {
    fn checksum(blocks: &[Bytes]) -> String {
        let mut hash = digest::Context::new(&digest::SHA256);
        blocks.iter().for_each(|block| hash.update(block));
        hex::encode(hash.finish())
    }

    async fn head(&self, key: &str) -> Result<ObjectHead> {
        let request = Request::new(Method::HEAD, [key]);
        ObjectHead::from_response(&self.client.send(&request).await?, MARK_HEADER)
    }

    async fn ensure_container(&self, _: &str) -> Result<()> {
        // The 404 may have meant an aborted multipart upload rather than a missing bucket, so check first. In
        // us-east-1, CreateBucket on an existing bucket would reset its ACL.
        let bucket = self.client.send(&Request::new(Method::HEAD, [])).await;
        if bucket.optional()?.is_some() {
            return Ok(());
        }
        if !self.config.create_bucket {
            return Err(StoreError::unavailable(
                "its bucket does not exist; create it or set create_bucket",
            ));
        }
        let mut request = Request::new(Method::PUT, []);
        let region = self.client.region();
        if region != DEFAULT_REGION {
            let constraint = format!("<LocationConstraint>{region}</LocationConstraint>");
            let body =
                format!("<CreateBucketConfiguration>{constraint}</CreateBucketConfiguration>");
            request = request.body(vec![body.into()]);
        }
        match self.client.send(&request).await {
            Ok(_) | Err(StoreError::Exists) => Ok(()),
            Err(StoreError::NotFound) => Err(StoreError::unavailable(
                "the server did not create the bucket",
            )),
            Err(error) => Err(error),
        }
    }

    async fn put_whole(&self, key: &str, mark: &str, part: &Part) -> Result<()> {
        let request = Request::new(Method::PUT, [key]).header(MARK_HEADER, mark);
        self.create_object_if_absent(part.set_as_request_body(request, CHECKSUM_HEADER))
            .await
    }

    async fn begin_multipart(&self, key: &str, mark: &str) -> Result<Attempt> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Begun {
            upload_id: String,
        }
        let request = Request::new(Method::POST, [key]).query("uploads", "");
        let request = request.header(MARK_HEADER, mark);
        let Begun { upload_id } = self.client.request_xml(&request).await?;
        Ok(Attempt::new(key, &upload_id))
    }

    async fn put_part(&self, attempt: &Attempt, number: u32, part: &Part) -> Result<Response> {
        let request = part.set_as_request_body(
            s3_multipart_upload_request(Method::PUT, attempt),
            CHECKSUM_HEADER,
        );
        let request = request.query("partNumber", &number.to_string());
        self.client.send(&request).await
    }

    async fn complete_multipart(
        &self,
        attempt: &Attempt,
        _: &str,
        parts: &[UploadedPart],
    ) -> Result<()> {
        let part = |UploadedPart { number, etag, .. }: &UploadedPart| {
            let etag = quick_xml::escape::escape(etag);
            format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{etag}\"</ETag></Part>")
        };
        let all: String = parts.iter().map(part).collect();
        let body = format!("<CompleteMultipartUpload>{all}</CompleteMultipartUpload>");
        let request = s3_multipart_upload_request(Method::POST, attempt)
            .header("content-type", "application/xml")
            .body(vec![body.into()])
            .scale_timeout_by_part_count(parts.len());
        self.create_object_if_absent(request).await
    }
}
