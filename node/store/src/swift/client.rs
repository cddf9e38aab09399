//! Sends authenticated requests to Swift. The token is renewed before it expires, and whenever the server rejects it.

use std::{sync::Arc, time::Duration};

use glimpse_config::sections::swift::Config;
use glimpse_keystone::session::Session;
use http::StatusCode;
use reqwest::Response;

use super::auth::{Login, LoginDetails, login};
use crate::{
    Result, StoreError,
    remote::{
        Settings,
        http_client::{self, HttpClient, Request},
    },
};

/// How long a denied login stays cached. [`login`] itself does not repeat a password that Keystone has refused.
const LOGIN_BACKOFF: Duration = Duration::from_secs(2);

pub(super) struct Client {
    pub(super) config: Arc<Config>,
    pub(super) http_client: Arc<HttpClient>,
    /// The ID of the Keystone trust that this client logs in with, if any.
    pub(super) trust: Option<String>,
    session: Session<LoginDetails, StoreError>,
}

impl Client {
    pub(super) fn new(config: Arc<Config>, settings: &Settings) -> Result<Self> {
        Ok(Self {
            config,
            http_client: Arc::new(HttpClient::new(settings)?),
            trust: None,
            session: Session::with_pause(pause_after_failed_login),
        })
    }

    /// Returns a client that logs in as the same user with the trust `id`, and shares this client's connections.
    pub(super) fn with_trust(&self, id: String) -> Self {
        Self {
            config: Arc::clone(&self.config),
            http_client: Arc::clone(&self.http_client),
            trust: Some(id),
            session: Session::with_pause(pause_after_failed_login),
        }
    }

    /// Sends a request to the base URL `to`, or to the login's own account, and returns the response if it is
    /// successful. After a 401, logs in again and retries once.
    pub(super) async fn send(&self, to: Option<&str>, request: &Request) -> Result<Response> {
        let mut may_retry = true;
        loop {
            let login = self.get_or_renew_login().await?;
            let mut head = request.build_http_request_head(to.unwrap_or(&login.details.account))?;
            head.headers.insert("x-auth-token", login.value.clone());
            glimpse_base::trace::inject(&mut head.headers);
            let response = self.http_client.send(head, request).await?;
            match response.status() {
                StatusCode::UNAUTHORIZED if may_retry => login.reject(),
                status if status.is_success() => return Ok(response),
                status => return Err(http_client::error_for_status(status, None)),
            }
            may_retry = false;
        }
    }

    /// Returns the current login, and first logs in if its token is due for renewal or was rejected.
    pub(super) async fn get_or_renew_login(&self) -> Result<Arc<Login>> {
        let trust = self.trust.as_deref();
        self.session
            .token(|| login(&self.config, &self.http_client, trust))
            .await
    }
}

fn pause_after_failed_login(error: &StoreError) -> Duration {
    if matches!(error, StoreError::Denied(_)) {
        LOGIN_BACKOFF
    } else {
        Duration::ZERO
    }
}
