//! Requests to one bucket: signed, and their refusals understood.

use http::StatusCode;
use reqwest::Response;
use serde::{Deserialize, de::DeserializeOwned};

use super::{Config, auth::Auth};
use crate::{
    Result, StoreError,
    remote::{
        Settings,
        web::{self, Request, Web},
    },
};

/// Codes of errors that are told on. Whatever else a server writes may quote credentials.
const TOLD: [&str; 14] = [
    "AccessDenied",
    "AuthorizationHeaderMalformed",
    "BucketAlreadyExists",
    "EntityTooSmall",
    "ExpiredToken",
    "IllegalLocationConstraintException",
    "InternalError",
    "InvalidAccessKeyId",
    "InvalidPart",
    "PermanentRedirect",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
];

pub(super) struct Client {
    web: Web,
    auth: Auth,
    base: String,
}

impl Client {
    pub(super) fn new(config: &Config, settings: &Settings) -> Result<Self> {
        Ok(Self {
            web: Web::new(settings)?,
            auth: Auth::new(config, settings.timeout)?,
            base: config.base(),
        })
    }

    /// The answer, if it is one of success.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        match self.send_once(request).await {
            Err(StoreError::Denied(_)) => self.auth.renew(),
            answer => return answer,
        }
        self.send_once(request).await
    }

    async fn send_once(&self, request: &Request) -> Result<Response> {
        let mut head = request.head(&self.base)?;
        self.auth.sign(&mut head).await?;
        let answer = self.web.send(head, request).await?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let body = self.web.document(answer).await.unwrap_or_default();
        // A session that has ended is a 400, and an answer to HEAD cannot say which.
        if status == StatusCode::BAD_REQUEST && body.is_empty() {
            self.auth.renew();
        }
        Err(refusal(status, &body).unwrap_or_else(|| web::refusal(status, None)))
    }

    /// Reads an answer to its end, where an error can stand after a status of success.
    pub(super) async fn body(&self, answer: Response) -> Result<Vec<u8>> {
        let body = self.web.document(answer).await?;
        refusal(StatusCode::OK, &body).map_or(Ok(body), Err)
    }

    /// The document that a request is answered with.
    pub(super) async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let body = self.body(self.send(request).await?).await?;
        quick_xml::de::from_reader(body.as_slice()).map_err(|_| web::unreadable())
    }
}

/// The error that a body tells of, if it does.
fn refusal(status: StatusCode, body: &[u8]) -> Option<StoreError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Refusal {
        code: String,
    }
    let Refusal { code } = quick_xml::de::from_reader(body).ok()?;
    let told = TOLD.into_iter().find(|told| *told == code);
    Some(match code.as_str() {
        "QuotaExceeded" | "EntityTooLarge" | "XMinioAdminBucketQuotaExceeded" => StoreError::Full,
        "BucketAlreadyOwnedByYou" => StoreError::Exists,
        "ExpiredToken" => web::refusal(StatusCode::FORBIDDEN, told),
        _ => web::refusal(status, told),
    })
}
