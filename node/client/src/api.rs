//! A client for the Image API. It logs in, adds the token to each request and renews an expired token.

use std::{pin::pin, sync::Arc, time::Duration};

use glimpse_keystone::{cloud::Cloud, session::IssuedToken};
use http::{HeaderValue, StatusCode, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, RequestBuilder, Response};
use serde_json::Value;

use crate::{
    format_request_error,
    login::{Keystone, Login},
    transfer::TransferError,
    transport::{BufferedResponse, HttpTransport, RESPONSE_TIMEOUT, read_response},
};

/// The error message for a server whose response is not that of an Image API.
pub const NO_IMAGE_API: &str = "the server does not respond like an Image API";

/// The media type of a request that changes an image's record.
pub const PATCH_TYPE: &str = "application/openstack-images-v2.1-json-patch";

/// The time after which a response counts as slow.
const SLOW_RESPONSE: Duration = Duration::from_secs(5);

/// The reason why a client could not be created.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientSetupError {
    /// The cloud's settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The login failed.
    #[error("{0}")]
    Login(String),
}

/// An Image API client, together with its credentials.
pub struct Client {
    transport: HttpTransport,
    base: String,
    /// The token that is sent if there was no login.
    fixed_token: Option<HeaderValue>,
    pub(crate) keystone: Option<Box<Keystone>>,
    on_slow_response: Option<fn()>,
    /// Whether downloads count as uses of their images. Those of replication do not.
    pub(crate) counts_as_use: bool,
}

impl Client {
    /// Creates a client for the API at `endpoint`, or at the endpoint in Keystone's catalog if none is given. Logs in
    /// first if that is needed to obtain a token or the endpoint.
    pub async fn new(
        cloud: &Cloud,
        login: Login,
        endpoint: Option<String>,
    ) -> Result<Self, ClientSetupError> {
        let (fixed_token, keystone, endpoint) = match (login, endpoint) {
            (Login::Ready(token), Some(endpoint)) => (token, None, endpoint),
            (Login::Ready(_), None) => {
                let cause = "no Image API address is set: set auth_url for a login, or endpoint";
                return Err(ClientSetupError::Settings(cause.to_owned()));
            }
            (Login::Keystone(keystone), Some(endpoint)) if !keystone.can_renew() => {
                (keystone.supplied_token.clone(), Some(keystone), endpoint)
            }
            (Login::Keystone(keystone), endpoint) => {
                let token = keystone.session.set(keystone.log_in().await?);
                let endpoint = match endpoint {
                    Some(endpoint) => endpoint,
                    None => keystone.find_endpoint(&token.details)?,
                };
                (None, Some(keystone), endpoint)
            }
        };
        let endpoint = endpoint.trim_end_matches('/');
        // Links in the API's responses already include the version.
        let base = endpoint.strip_suffix("/v2").unwrap_or(endpoint);
        Ok(Self {
            transport: HttpTransport::new(cloud, base)?,
            base: base.to_owned(),
            fixed_token,
            keystone,
            on_slow_response: None,
            counts_as_use: true,
        })
    }

    /// Makes [`Self::call`] run `notify` when it has waited several seconds for a response.
    pub fn on_slow_response(mut self, notify: fn()) -> Self {
        self.on_slow_response = Some(notify);
        self
    }

    /// Returns the API's base URL, without `/v2`.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// Returns the current token.
    pub fn token(&self) -> Option<HeaderValue> {
        match self.issued_token() {
            Some(token) => Some(token.value.clone()),
            None => self.fixed_token.clone(),
        }
    }

    /// Returns true if the user gave a token. A token that Keystone issues in exchange for it expires at the same time.
    pub(crate) fn has_supplied_token(&self) -> bool {
        match &self.keystone {
            Some(keystone) => keystone.supplied_token.is_some(),
            None => self.fixed_token.is_some(),
        }
    }

    fn issued_token(&self) -> Option<Arc<IssuedToken<Value>>> {
        self.keystone.as_ref()?.session.latest()
    }

    /// Returns the whole lifetime of the current token, if a login issued it.
    pub fn token_lifetime(&self) -> Option<Duration> {
        self.issued_token()?.lifetime
    }

    /// Logs in again and uses the new token. Does nothing without Keystone.
    pub async fn renew_token(&self) -> Result<(), String> {
        if let Some(keystone) = &self.keystone {
            let token = keystone.log_in().await.map_err(|error| error.to_string())?;
            keystone.session.set(token);
        }
        Ok(())
    }

    /// Starts building a request for a path of the API, with the current token if there is one.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.base);
        let mut request = self.transport.request(method, &url);
        if !self.counts_as_use {
            request = request.header(glimpse_protocol::image_use::HEADER, "?0");
        }
        match self.token() {
            Some(token) => request.header("x-auth-token", token),
            None => request,
        }
    }

    /// Sends a request and returns the response with its body unread. After a 401, renews the token if possible and
    /// retries once.
    pub async fn open(
        &self,
        method: Method,
        path: &str,
        with: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, String> {
        let request = || with(self.request(method.clone(), path));
        let sent_token = self.issued_token();
        let response = request().send().await.map_err(format_request_error)?;
        if response.status() == StatusCode::UNAUTHORIZED
            && let (Some(keystone), Some(sent_token)) = (&self.keystone, sent_token)
            && keystone.can_renew()
        {
            sent_token.reject();
            let renewed = keystone.session.token(|| keystone.log_in()).await;
            renewed.map_err(|error| error.to_string())?;
            return request().send().await.map_err(format_request_error);
        }
        Ok(response)
    }

    /// Sends a request that expects a small response, and reads the whole response within a timeout. It does not count
    /// as a use of an image, even if the response shows a location.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        with: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<BufferedResponse, String> {
        read_response(self.begin_call(method, path, with).await?).await
    }

    /// Works like [`Self::call`], but leaves the body unread.
    pub(crate) async fn begin_call(
        &self,
        method: Method,
        path: &str,
        with: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, String> {
        let with = |mut request: RequestBuilder| {
            // Otherwise `Self::request` has already set the header.
            if self.counts_as_use {
                request = request.header(glimpse_protocol::image_use::HEADER, "?0");
            }
            with(request.timeout(RESPONSE_TIMEOUT))
        };
        let mut opening = pin!(self.open(method, path, with));
        if let Some(notify) = self.on_slow_response {
            match tokio::time::timeout(SLOW_RESPONSE, opening.as_mut()).await {
                Ok(response) => return response,
                Err(_) => notify(),
            }
        }
        opening.await
    }

    /// Fetches JSON from `path`. Returns `None` on 404.
    pub async fn find(&self, path: &str) -> Result<Option<Value>, String> {
        let response = self.call(Method::GET, path, |request| request).await?;
        match response.status {
            StatusCode::NOT_FOUND => Ok(None),
            _ => response.json().map(Some),
        }
    }

    /// Fetches JSON from `path`. A 404 is an error.
    pub async fn get(&self, path: &str) -> Result<Value, String> {
        let response = self.call(Method::GET, path, |request| request).await?;
        response.json()
    }

    /// Sends a modifying request and returns the JSON of the response. Any status other than success is an error.
    pub async fn change(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, TransferError> {
        self.send(method, path, body)
            .await?
            .json_or_transfer_error()
    }

    /// Sends a request with an optional JSON body, and returns the response whatever its status.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse, TransferError> {
        let is_patch = method == Method::PATCH;
        let with = |request: RequestBuilder| match body {
            Some(body) if is_patch => request.header(header::CONTENT_TYPE, PATCH_TYPE).json(body),
            Some(body) => request.json(body),
            None => request,
        };
        let response = self.call(method, path, with).await;
        response.map_err(TransferError::Cut)
    }
}

impl BufferedResponse {
    /// Parses the body of a successful response as JSON. An empty body gives null, and an error status gives an error.
    pub fn json(&self) -> Result<Value, String> {
        if !self.status.is_success() {
            return Err(self.describe_error());
        }
        if self.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&self.body).map_err(|cause| self.describe_invalid_json(&cause))
    }

    /// Parses the body of a successful response as JSON, with an error that tells the caller whether a retry may help.
    pub(crate) fn json_or_transfer_error(&self) -> Result<Value, TransferError> {
        self.require_success()?;
        self.json().map_err(TransferError::Refused)
    }

    /// Fails unless the status is a success.
    pub fn require_success(&self) -> Result<(), TransferError> {
        if self.status.is_success() {
            return Ok(());
        }
        Err(TransferError::classify(self.status, self.describe_error()))
    }
}

/// Percent-encodes text for use in a URL path or query.
pub fn escape(text: &str) -> String {
    const ESCAPED: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC
        .remove(b'_')
        .remove(b'-')
        .remove(b'.')
        .remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
