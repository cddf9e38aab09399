//! Sends authenticated requests to Swift. The token is renewed before it expires, and whenever the server rejects it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;
use reqwest::Response;
use tokio::sync::Mutex;

use super::{
    Config,
    auth::{Login, login},
};
use crate::{
    Result, StoreError,
    remote::{
        Settings,
        http_client::{self, HttpClient, Request},
    },
};

/// Fraction of a token's lifetime after which it is renewed. A token must outlast a download, because the server checks
/// it again for each segment of a large object.
const TOKEN_RENEWAL_FRACTION: f64 = 0.8;

/// How long a denied login stays cached. [`login`] itself does not repeat a password that Keystone has refused.
const LOGIN_BACKOFF: Duration = Duration::from_secs(2);

pub(super) struct Client {
    pub(super) config: Arc<Config>,
    pub(super) http_client: Arc<HttpClient>,
    /// The ID of the Keystone trust that this client logs in with, if any.
    pub(super) trust: Option<String>,
    /// The result and time of the last login. The lock is held during a login, so that concurrent requests share it.
    last_login: Mutex<Option<(Result<Arc<Login>>, Instant)>>,
}

impl Client {
    pub(super) fn new(config: Arc<Config>, settings: &Settings) -> Result<Self> {
        Ok(Self {
            config,
            http_client: Arc::new(HttpClient::new(settings)?),
            trust: None,
            last_login: Mutex::default(),
        })
    }

    /// Returns a client that logs in as the same user with the trust `id`, and shares this client's connections.
    pub(super) fn with_trust(&self, id: String) -> Self {
        Self {
            config: Arc::clone(&self.config),
            http_client: Arc::clone(&self.http_client),
            trust: Some(id),
            last_login: Mutex::default(),
        }
    }

    /// Sends a request to the base URL `to`, or to the login's own account, and returns the response if it is
    /// successful. After a 401, logs in again and retries once.
    pub(super) async fn send(&self, to: Option<&str>, request: &Request) -> Result<Response> {
        let mut refused = None;
        loop {
            let login = self.get_or_renew_login(refused.as_ref()).await?;
            let mut head = request.build_http_request_head(to.unwrap_or(&login.account))?;
            head.headers.insert("x-auth-token", login.token.clone());
            glimpse_trace::inject(&mut head.headers);
            let response = self.http_client.send(head, request).await?;
            match response.status() {
                StatusCode::UNAUTHORIZED if refused.is_none() => refused = Some(login),
                status if status.is_success() => return Ok(response),
                status => return Err(http_client::error_for_status(status, None)),
            }
        }
    }

    /// Returns the cached login. Logs in again if its token is due for renewal, or is the one that was `refused`.
    pub(super) async fn get_or_renew_login(
        &self,
        refused: Option<&Arc<Login>>,
    ) -> Result<Arc<Login>> {
        let requested_at = Instant::now();
        let mut last = self.last_login.lock().await;
        if let Some((outcome, at)) = &*last {
            let is_current = match outcome {
                Ok(login) if refused.is_some_and(|refused| Arc::ptr_eq(refused, login)) => false,
                Ok(login) => login
                    .lifetime
                    .is_none_or(|lifetime| at.elapsed() < lifetime.mul_f64(TOKEN_RENEWAL_FRACTION)),
                Err(StoreError::Denied(_)) => at.elapsed() < LOGIN_BACKOFF,
                Err(_) => *at > requested_at,
            };
            if is_current {
                return outcome.clone();
            }
        }
        let outcome = login(&self.config, &self.http_client, self.trust.as_deref())
            .await
            .or_else(|error| match &*last {
                // If renewal fails, keep using the old token for the rest of its lifetime.
                Some((Ok(old), at)) if refused.is_none() => {
                    let left = old.lifetime.and_then(|all| all.checked_sub(at.elapsed()));
                    let mut login = Login::clone(old);
                    login.lifetime = Some(left.ok_or(error)?);
                    Ok(login)
                }
                _ => Err(error),
            });
        let outcome = outcome.map(Arc::new);
        *last = Some((outcome.clone(), Instant::now()));
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a client whose logins fail, holding a 100-minute token that is `minutes` old.
    async fn offline_client(minutes: u64) -> Client {
        let config = Config {
            auth_url: "http://127.0.0.1:1".to_owned(),
            ..Config::default()
        };
        let login = Login {
            token: http::HeaderValue::from_static("old"),
            lifetime: Some(Duration::from_secs(100 * 60)),
            account: String::new(),
            user: String::new(),
            project: String::new(),
        };
        let client = Client::new(Arc::new(config), &Settings::default()).unwrap();
        let at = Instant::now() - Duration::from_secs(minutes * 60);
        *client.last_login.lock().await = Some((Ok(Arc::new(login)), at));
        client
    }

    #[tokio::test]
    async fn failed_renewal_keeps_valid_token() {
        let client = offline_client(85).await;
        let old = client.get_or_renew_login(None).await.unwrap();
        assert_eq!(old.token, "old");
        assert!(old.lifetime.unwrap() <= Duration::from_secs(15 * 60));
        assert!(client.get_or_renew_login(Some(&old)).await.is_err());
        assert!(
            offline_client(101)
                .await
                .get_or_renew_login(None)
                .await
                .is_err()
        );
    }
}
