//! A client for the Barbican key manager (API v1).
//!
//! Calls use the token of the requesting user, so Barbican decides who may access a secret. The service's own account
//! is used only to delete the keys of deleted images. Response bodies never appear in logs or errors.

pub mod tokens;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_config::KeyManagerConfig;
use http::{HeaderValue, Method, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    key_manager::tokens::DeletionTokens,
    keystone::{
        self, AUTH_TOKEN, Keystone, append_api_version_if_missing,
        transport::{BufferedResponse, Transport, TransportError, TransportSettings},
    },
};

/// Barbican's service type in the catalog.
const SERVICE: &str = "key-manager";

/// The microversion from which Barbican shows a secret's consumers.
const API_VERSION: &str = "key-manager 1.1";

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

/// Why a call to the key manager failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Neither the configuration nor the caller's catalog names a key manager.
    #[error("no key manager is configured or listed in the service catalog")]
    Nowhere,
    /// The secret does not exist.
    #[error("the key manager has no such secret")]
    NotFound,
    /// The key manager denied the caller access.
    #[error("the key manager denied the caller access")]
    Refused,
    /// The key manager is unreachable, timed out or sent an invalid response (503). The message is only logged.
    #[error("the key manager is unavailable: {0}")]
    Unavailable(String),
    /// The secret was not deleted, because it has registered consumers.
    #[error("the secret has consumers")]
    InUse,
}

impl From<TransportError> for Error {
    fn from(failure: TransportError) -> Self {
        Self::Unavailable(failure.to_string())
    }
}

impl From<keystone::Error> for Error {
    fn from(error: keystone::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

#[derive(Deserialize)]
struct SecretMetadata {
    creator_id: Option<String>,
    /// Absent if Barbican is too old to have consumers.
    #[serde(default)]
    consumers: Vec<Value>,
}

/// Describes an image as a consumer of a secret, in the same words as Glance.
fn consumer_json(image: ImageId) -> Value {
    json!({"service": "glance", "resource_type": "image", "resource_id": image.to_string()})
}

/// A client of the key manager.
#[derive(Debug)]
pub struct KeyManager {
    config: KeyManagerConfig,
    /// The Keystone client, for catalog lookups and the service's own token.
    keystone: Option<Arc<Keystone>>,
    /// The HTTP client for Barbican. It is created on first use, because creating it may read the system's CAs.
    transport: OnceLock<Transport>,
    /// The tokens of users who deleted an image whose encryption key has not been deleted yet.
    pub tokens: DeletionTokens,
}

impl KeyManager {
    /// Creates a client without making network calls. `keystone` is `None` unless the auth mode is `keystone`.
    pub fn new(config: &KeyManagerConfig, keystone: Option<&Arc<Keystone>>) -> Self {
        Self {
            config: config.clone(),
            keystone: keystone.cloned(),
            transport: OnceLock::new(),
            tokens: DeletionTokens::default(),
        }
    }

    /// Fetches the payload of a secret.
    pub async fn payload(&self, id: Uuid, token: Option<&HeaderValue>) -> Result<Bytes, Error> {
        let path = format!("/secrets/{id}/payload");
        Ok(self.call(Method::GET, &path, BYTES, token).await?.body)
    }

    /// Registers an image as a consumer of a secret. A key manager without consumers only has to show the secret.
    pub async fn add_consumer(
        &self,
        id: Uuid,
        image: ImageId,
        token: Option<&HeaderValue>,
    ) -> Result<(), Error> {
        match self.change_consumer(Method::POST, id, image, token).await {
            Err(Error::NotFound) => self.fetch_secret_metadata(id, token).await.map(drop),
            result => result,
        }
    }

    /// Removes an image from the consumers of a secret.
    pub async fn remove_consumer(
        &self,
        id: Uuid,
        image: ImageId,
        token: Option<&HeaderValue>,
    ) -> Result<(), Error> {
        self.change_consumer(Method::DELETE, id, image, token).await
    }

    /// Fails with [`Error::NotFound`] also if the key manager is too old to have consumers.
    async fn change_consumer(
        &self,
        method: Method,
        id: Uuid,
        image: ImageId,
        token: Option<&HeaderValue>,
    ) -> Result<(), Error> {
        let path = format!("/secrets/{id}/consumers");
        let body = consumer_json(image);
        let response = self.send(method, &path, JSON, Some(&body), token).await?;
        if response.status == StatusCode::METHOD_NOT_ALLOWED {
            return Err(Error::NotFound);
        }
        require_success(response).map(drop)
    }

    /// Deletes the key of a deleted image, and fails if it has any other consumer. Barbican itself checks that only
    /// from microversion 1.2 on.
    pub async fn delete(
        &self,
        id: Uuid,
        image: ImageId,
        token: Option<&HeaderValue>,
    ) -> Result<(), Error> {
        let consumers = self.fetch_secret_metadata(id, token).await?.consumers;
        let image = image.to_string();
        if consumers.iter().any(|consumer| {
            consumer["resource_type"] != "image" || consumer["resource_id"] != image
        }) {
            return Err(Error::InUse);
        }
        let path = format!("/secrets/{id}");
        self.call(Method::DELETE, &path, JSON, token)
            .await
            .map(drop)
    }

    /// Fails unless the user of `token` manages the secret, which is tested by requesting the secret's ACL. Barbican
    /// shows the ACL to users of the secret's project who may delete it. It does not show it to mere readers, nor to
    /// admins of other projects, although such admins may delete any secret.
    pub async fn is_managed_by(&self, id: Uuid, token: Option<&HeaderValue>) -> Result<(), Error> {
        let path = format!("/secrets/{id}/acl");
        self.call(Method::GET, &path, JSON, token).await.map(drop)
    }

    /// Returns the ID of the user who created a secret.
    pub async fn creator(&self, id: Uuid, token: &HeaderValue) -> Result<Option<String>, Error> {
        Ok(self
            .fetch_secret_metadata(id, Some(token))
            .await?
            .creator_id)
    }

    async fn fetch_secret_metadata(
        &self,
        id: Uuid,
        token: Option<&HeaderValue>,
    ) -> Result<SecretMetadata, Error> {
        let path = format!("/secrets/{id}");
        let response = self.call(Method::GET, &path, JSON, token).await?;
        serde_json::from_slice(&response.body)
            .map_err(|_| Error::Unavailable("the secret's metadata is malformed".to_owned()))
    }

    /// Returns a token for the service's own account, or `None` unless `use_service_account` is set.
    pub async fn own_token(&self) -> Result<Option<HeaderValue>, Error> {
        match &self.keystone {
            Some(keystone) if self.config.use_service_account => {
                Ok(Some(keystone.own_token().await?))
            }
            Some(_) | None => Ok(None),
        }
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        token: Option<&HeaderValue>,
    ) -> Result<BufferedResponse, Error> {
        require_success(self.send(method, path, accept, None, token).await?)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<&Value>,
        token: Option<&HeaderValue>,
    ) -> Result<BufferedResponse, Error> {
        let exchange = async {
            let path = format!("{}{path}", self.resolve_endpoint(token).await?);
            let transport = self.transport()?;
            let response = transport.call(|| {
                let mut request = transport
                    .request(method.clone(), &path)
                    .header("openstack-api-version", API_VERSION)
                    .header(header::ACCEPT, accept);
                if let Some(body) = body {
                    request = request
                        .header(header::CONTENT_TYPE, JSON)
                        .body(body.to_string());
                }
                match token {
                    Some(token) => request.header(AUTH_TOKEN, token.clone()),
                    None => request,
                }
            });
            Ok::<_, Error>(response.await?)
        };
        let result = tokio::time::timeout(self.config.timeout, exchange).await;
        result.map_err(|_| {
            Error::Unavailable("the request timed out (key_manager.timeout)".to_owned())
        })?
    }

    /// Returns the base URL of the v1 API, from the configuration or from the caller's catalog.
    async fn resolve_endpoint(&self, token: Option<&HeaderValue>) -> Result<String, Error> {
        let config = &self.config;
        let base = match (config.endpoint.as_str(), &self.keystone, token) {
            ("", Some(keystone), Some(token)) => keystone
                .endpoint(token, SERVICE, &config.interface, &config.region_name)
                .await?
                .ok_or(Error::Nowhere)?,
            ("", ..) => return Err(Error::Nowhere),
            (endpoint, ..) => endpoint.to_owned(),
        };
        Ok(append_api_version_if_missing(&base, "/v1"))
    }

    fn transport(&self) -> Result<&Transport, Error> {
        if let Some(transport) = self.transport.get() {
            return Ok(transport);
        }
        let config = &self.config;
        let settings = TransportSettings {
            section: "key_manager",
            // No fixed base URL, because catalogs may name different endpoints.
            base: String::new(),
            plain: config.endpoint.starts_with("http://"),
            cafile: config.cafile.as_ref(),
            identity: None,
            insecure: config.insecure,
            connect_timeout: config.http_connect_timeout,
            retries: config.http_request_max_retries,
            concurrent_calls: config.concurrent_calls,
            max_response_bytes: config.max_response_size,
        };
        let transport =
            Transport::new(settings).map_err(|error| Error::Unavailable(error.to_string()))?;
        Ok(self.transport.get_or_init(|| transport))
    }
}

fn require_success(response: BufferedResponse) -> Result<BufferedResponse, Error> {
    match response.status {
        status if status.is_success() => Ok(response),
        StatusCode::NOT_FOUND | StatusCode::GONE => Err(Error::NotFound),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(Error::Refused),
        status => Err(Error::Unavailable(format!("it returned {status}"))),
    }
}
