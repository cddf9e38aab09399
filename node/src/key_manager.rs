//! The key manager (Barbican, API v1), asked with the token of whom a request comes from: it decides who may
//! have what. Only keys of deleted images may be deleted as this service. Nothing of its answers is in a log or an error.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header};
use uuid::Uuid;

use crate::{
    config::KeyManagerConfig,
    keystone::{
        self, AUTH_TOKEN, Keystone,
        transport::{Answer, Failure, Reach, Transport},
    },
    workers::purger::secrets::Tokens,
};

/// What catalogs call it.
const SERVICE: &str = "key-manager";

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

/// Why the key manager did not do what it was asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Neither the configuration nor the caller's catalog names one.
    #[error("there is no key manager")]
    Nowhere,
    /// It has no such secret.
    #[error("the key manager has no such secret")]
    NotFound,
    /// The caller may not have it.
    #[error("the key manager refuses the caller")]
    Refused,
    /// It cannot be reached, is late or answers nonsense: 503. The text is for the log.
    #[error("the key manager cannot be asked: {0}")]
    Unavailable(String),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Unavailable(failure.to_string())
    }
}

impl From<keystone::Error> for Error {
    fn from(error: keystone::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// A client of the key manager.
#[derive(Debug)]
pub struct KeyManager {
    config: KeyManagerConfig,
    /// Has the catalog.
    keystone: Option<Arc<Keystone>>,
    /// Made at the first call, since it may read what the system trusts.
    transport: OnceLock<Transport>,
    /// Of those whose keys are still to be deleted.
    pub(crate) tokens: Tokens,
}

impl KeyManager {
    /// Of this configuration; `keystone` is there in the mode that has one. Calls nobody.
    pub fn new(config: &KeyManagerConfig, keystone: Option<&Arc<Keystone>>) -> Self {
        Self {
            config: config.clone(),
            keystone: keystone.cloned(),
            transport: OnceLock::new(),
            tokens: Tokens::default(),
        }
    }

    /// What a secret holds.
    pub async fn payload(&self, id: Uuid, token: Option<&HeaderValue>) -> Result<Bytes, Error> {
        let path = format!("/secrets/{id}/payload");
        let answer = self.call(Method::GET, &path, BYTES, token).await?;
        Ok(answer.body)
    }

    /// Deletes a secret.
    pub async fn delete(&self, id: Uuid, token: Option<&HeaderValue>) -> Result<(), Error> {
        let path = format!("/secrets/{id}");
        self.call(Method::DELETE, &path, JSON, token)
            .await
            .map(drop)
    }

    /// Fails unless the caller manages the secret. Barbican shows who may read one to those of its project who may delete
    /// it: not to those who may only read it, nor to admins of other projects, who may delete any.
    pub async fn is_managed_by(&self, id: Uuid, token: Option<&HeaderValue>) -> Result<(), Error> {
        let path = format!("/secrets/{id}/acl");
        self.call(Method::GET, &path, JSON, token).await.map(drop)
    }

    /// The id of the user who has made a secret.
    pub async fn creator(&self, id: Uuid, token: &HeaderValue) -> Result<Option<String>, Error> {
        let path = format!("/secrets/{id}");
        let answer = self.call(Method::GET, &path, JSON, Some(token)).await?;
        let secret: serde_json::Value = serde_json::from_slice(&answer.body)
            .map_err(|_| Error::Unavailable("it answers nonsense".to_owned()))?;
        Ok(secret["creator_id"].as_str().map(str::to_owned))
    }

    /// That of this service's account; `None` without `use_service_account`.
    pub(crate) async fn own_token(&self) -> Result<Option<HeaderValue>, Error> {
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
    ) -> Result<Answer, Error> {
        let asked = async {
            let path = format!("{}{path}", self.endpoint(token).await?);
            let transport = self.transport()?;
            let answer = transport.call(|| {
                let request = transport
                    .request(method.clone(), &path)
                    .header(header::ACCEPT, accept);
                match token {
                    Some(token) => request.header(AUTH_TOKEN, token.clone()),
                    None => request,
                }
            });
            Ok::<_, Error>(answer.await?)
        };
        let answer = match tokio::time::timeout(self.config.timeout, asked).await {
            Ok(answer) => answer?,
            Err(_) => return Err(Error::Unavailable("no answer in time".to_owned())),
        };
        match answer.status {
            status if status.is_success() => Ok(answer),
            StatusCode::NOT_FOUND | StatusCode::GONE => Err(Error::NotFound),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(Error::Refused),
            status => Err(Error::Unavailable(format!("it answers {status}"))),
        }
    }

    /// Where version 1 of its API is.
    async fn endpoint(&self, token: Option<&HeaderValue>) -> Result<String, Error> {
        let config = &self.config;
        let base = match (config.endpoint.as_str(), &self.keystone, token) {
            ("", Some(keystone), Some(token)) => keystone
                .endpoint(token, SERVICE, &config.interface, &config.region_name)
                .await?
                .ok_or(Error::Nowhere)?,
            ("", ..) => return Err(Error::Nowhere),
            (endpoint, ..) => endpoint.to_owned(),
        };
        let bare = base.trim_end_matches('/');
        Ok(match bare.ends_with("/v1") {
            true => bare.to_owned(),
            false => format!("{bare}/v1"),
        })
    }

    fn transport(&self) -> Result<&Transport, Error> {
        if let Some(transport) = self.transport.get() {
            return Ok(transport);
        }
        let config = &self.config;
        let reach = Reach {
            section: "key_manager",
            // The catalog may name several.
            base: String::new(),
            plain: config.endpoint.starts_with("http://"),
            cafile: config.cafile.as_ref(),
            identity: None,
            insecure: config.insecure,
            connect_timeout: config.http_connect_timeout,
            retries: config.http_request_max_retries,
            concurrent_calls: config.concurrent_calls,
            answer_size: config.answer_size,
        };
        let made = Transport::new(reach);
        let made = made.map_err(|error| Error::Unavailable(error.to_string()))?;
        Ok(self.transport.get_or_init(|| made))
    }
}
