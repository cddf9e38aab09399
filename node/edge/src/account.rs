//! The logins of the edge itself. NBD listeners, `[edge.nova]` and temporary URLs have no client whose token they could
//! use, so each logs in with its own credentials and is then authorized like any other client.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use glimpse_client::Login;
use glimpse_keystone::cloud::Cloud;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::{caller::Caller, data::EdgePlane, error::EdgeError};

/// The client address of the requests that the edge makes for its own host.
pub const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

type ReadCredentials = Arc<dyn Fn() -> anyhow::Result<Cloud> + Send + Sync>;

/// The credentials with which one part of the edge reads images.
pub struct Account {
    pub(crate) plane: Arc<EdgePlane>,
    /// Names the user of the account in the log.
    user: &'static str,
    credentials: ReadCredentials,
    is_host_login: bool,
    /// The time and result of the latest login.
    latest: tokio::sync::Mutex<Option<(Instant, Result<HeaderMap, AccountError>)>>,
    /// Why the latest login failed, so that each cause is logged once.
    failure: Mutex<Option<String>>,
}

/// The token from one of an account's logins, and the time of that login.
#[derive(Clone)]
pub struct Session {
    pub(crate) logged_in: Instant,
    /// The credentials for requests to the upstream.
    pub caller: Arc<Caller>,
}

/// The reason why work with an account failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// The login failed. The cause is only in the log, because NBD clients get this message.
    #[error("the edge cannot log in")]
    Login,
    /// The work itself failed.
    #[error(transparent)]
    Edge(#[from] EdgeError),
}

impl Account {
    /// Creates an account that calls `credentials` for each login, so that secrets can be rotated.
    pub(crate) fn new(
        plane: &Arc<EdgePlane>,
        user: &'static str,
        credentials: impl Fn() -> anyhow::Result<Cloud> + Send + Sync + 'static,
    ) -> Self {
        Self {
            plane: Arc::clone(plane),
            user,
            credentials: Arc::new(credentials),
            is_host_login: false,
            latest: tokio::sync::Mutex::default(),
            failure: Mutex::default(),
        }
    }

    /// Creates the account of `[edge.nova]`, which also stands for the host in its sharing group.
    pub fn for_host(plane: &Arc<EdgePlane>) -> Self {
        let login = plane.config.edge.nova.clone();
        let credentials = move || login.cloud().map_err(anyhow::Error::msg);
        Self {
            is_host_login: true,
            ..Self::new(plane, "edge.nova", credentials)
        }
    }

    /// Returns a session for `client` with the token of the latest login. Logs in again first if that login failed, or
    /// if the upstream has rejected its token in the session `refused`. Concurrent callers share one login.
    pub async fn get_or_renew_session(
        &self,
        client: IpAddr,
        refused: Option<&Session>,
    ) -> Result<Session, AccountError> {
        let requested_at = Instant::now();
        let mut latest = self.latest.lock().await;
        let is_usable = |(at, headers): &(Instant, Result<_, _>)| match headers {
            Ok(_) => refused.is_none_or(|refused| refused.logged_in != *at),
            Err(_) => *at >= requested_at,
        };
        let (logged_in, headers) = match latest.clone() {
            Some(login) if is_usable(&login) => login,
            before => {
                if let Some((at, _)) = before {
                    sleep_until(at + self.plane.config.edge.nbd_limits.min_login_interval).await;
                }
                let headers = self.log_in().await;
                self.log_new_failure(headers.as_ref().err().map(ToString::to_string));
                let headers = headers.or(Err(AccountError::Login));
                latest.insert((Instant::now(), headers)).clone()
            }
        };
        let mut caller = self.plane.identify_caller(&headers?, client);
        if self.is_host_login {
            caller = caller.for_host_login();
        }
        Ok(Session { logged_in, caller })
    }

    fn log_new_failure(&self, failure: Option<String>) {
        let before = std::mem::replace(&mut *self.failure.lock(), failure.clone());
        if failure != before
            && let Some(cause) = failure
        {
            tracing::warn!(cause, "{} cannot log in", self.user);
        }
    }

    async fn log_in(&self) -> anyhow::Result<HeaderMap> {
        let credentials = Arc::clone(&self.credentials);
        let cloud = glimpse_base::concurrency::spawn_blocking(move || credentials()).await;
        let login = Login::from_cloud(&cloud??).map_err(anyhow::Error::msg)?;
        let mut headers = HeaderMap::new();
        if let Some(token) = login.token().await.map_err(anyhow::Error::msg)? {
            headers.insert("x-auth-token", token);
        }
        Ok(headers)
    }

    /// Runs `work` for this host itself. If the token has expired, runs it once more with a new one.
    pub async fn run_as_host<T, F: Future<Output = Result<T, EdgeError>>>(
        &self,
        work: impl Fn(Arc<Caller>) -> F,
    ) -> Result<T, AccountError> {
        let session = Mutex::new(self.get_or_renew_session(LOCALHOST, None).await?);
        self.run_with_relogin(&session, work).await
    }

    /// Runs `work` with the current session. If the token has expired, runs it once more with a new session.
    pub(crate) async fn run_with_relogin<T, F: Future<Output = Result<T, EdgeError>>>(
        &self,
        session: &Mutex<Session>,
        work: impl Fn(Arc<Caller>) -> F,
    ) -> Result<T, AccountError> {
        let first = session.lock().clone();
        match work(Arc::clone(&first.caller)).await {
            Err(EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED)) => {}
            done => return Ok(done?),
        }
        let second =
            Box::pin(self.get_or_renew_session(first.caller.address, Some(&first))).await?;
        *session.lock() = second.clone();
        Ok(work(second.caller).await?)
    }
}
