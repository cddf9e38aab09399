//! Selects the service under test and logs in, with the same settings as `glimpse image`. Keeps the token valid for as
//! long as the program runs.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Error, Result, ensure};
use glimpse_base::http_client::{self, Proxies};
use glimpse_client::{Client, Login};
use glimpse_keystone::cloud::{self, Cloud, credentials};
use reqwest::{ClientBuilder, header::HeaderValue};
use tokio::sync::Mutex;

use super::progress;

/// The pause after a failed renewal, and the shortest pause between two renewals.
const RENEWAL_PAUSE: Duration = Duration::from_secs(2);

/// The endpoints of the service, and the credentials for it.
#[derive(Debug, Clone, clap::Args)]
pub struct Address {
    /// Name of a cloud in clouds.yaml [default: OS_CLOUD, then OS_AUTH_URL and the other OS_ variables, then the only
    /// cloud in clouds.yaml]
    #[arg(long, value_name = "NAME")]
    os_cloud: Option<String>,
    /// Region of the cloud
    #[arg(long, value_name = "NAME")]
    os_region_name: Option<String>,
    /// Endpoint type in Keystone's catalog: public, internal or admin
    #[arg(long, value_name = "NAME")]
    os_interface: Option<String>,
    /// Image API URL. If repeated, the endpoints are used in turn, as by a load balancer [default: from Keystone's
    /// catalog]
    #[arg(long = "endpoint", value_name = "URL")]
    pub(crate) endpoints: Vec<String>,
    /// Token to send to --endpoint instead of logging in. It is not renewed [default: OS_TOKEN, if set]
    #[arg(long, requires = "endpoints", conflicts_with = "os_cloud")]
    token: Option<String>,
    /// PEM file of CA certificates for Keystone, the endpoints and metrics URLs [default: the cloud's, then the
    /// system's]
    #[arg(long, visible_alias = "os-cacert", value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// Do not verify the servers' TLS certificates
    #[arg(long)]
    insecure: bool,
}

/// What is needed to send requests to the service.
pub(crate) struct Connection {
    pub(crate) endpoints: Vec<String>,
    cloud: Cloud,
    token: Token,
    /// When the last attempt to replace a refused token ended.
    last_replacement: Mutex<Option<Instant>>,
}

enum Token {
    Fixed(Option<HeaderValue>),
    /// The token of this client, which a background task renews.
    Renewed(Arc<Client>),
}

impl Address {
    /// Logs in if the settings name a Keystone, and finds the endpoint unless one was given.
    pub(crate) async fn log_in(&self) -> Result<Connection> {
        let cloud = self.load_cloud()?;
        let login = Login::from_cloud(&cloud).map_err(Error::msg)?;
        let mut endpoints = self.endpoints.clone();
        if endpoints.is_empty() {
            endpoints.extend(login.endpoint(&cloud).map(str::to_owned));
        }

        let token = if let Login::Ready(token) = login {
            ensure!(
                !endpoints.is_empty(),
                "no Image API is selected: pass --os-cloud or --endpoint, or set the OS_ variables"
            );
            Token::Fixed(token)
        } else {
            let endpoint = endpoints.first().cloned();
            let client = Client::new(&cloud, login, endpoint).await?;
            if endpoints.is_empty() {
                endpoints.push(client.base().to_owned());
            }
            let client = Arc::new(client);
            tokio::spawn(keep_renewing(Arc::clone(&client)));
            Token::Renewed(client)
        };

        Ok(Connection {
            endpoints,
            cloud,
            token,
            last_replacement: Mutex::new(None),
        })
    }

    fn load_cloud(&self) -> Result<Cloud> {
        let has_endpoint = !self.endpoints.is_empty();
        let mut token = self.token.clone();
        if token.is_none() && has_endpoint && self.os_cloud.is_none() {
            token = std::env::var("OS_TOKEN").ok();
        }

        // An endpoint and a token are sufficient, so the other `OS_*` variables are then ignored.
        let mut cloud = Cloud::default();
        if let Some(token) = token {
            cloud.set("token", &token);
        } else {
            let (name, region) = (self.os_cloud.as_deref(), self.os_region_name.as_deref());
            let found = cloud::find(name, region, has_endpoint, &cloud::environment());
            cloud = found.map_err(Error::msg)?;
        }
        for warning in &cloud.warnings {
            progress::say(&format!("warning: {warning}"));
        }

        if let Some(interface) = &self.os_interface {
            cloud.set("interface", interface);
        }
        if let Some(path) = &self.ca_cert {
            cloud.set("cacert", &path.to_string_lossy());
        }
        cloud.skips_verification |= self.insecure;
        cloud.ask_for_missing_password();
        Ok(cloud)
    }
}

/// Renews the token halfway through its life, so that no measured request waits for a login.
async fn keep_renewing(client: Arc<Client>) {
    while let Some(lifetime) = client.token_lifetime() {
        tokio::time::sleep((lifetime / 2).max(RENEWAL_PAUSE)).await;

        let mut has_warned = false;
        while let Err(cause) = client.renew_token().await {
            if !has_warned {
                progress::say(&format!("warning: the token was not renewed: {cause}"));
                has_warned = true;
            }
            tokio::time::sleep(RENEWAL_PAUSE).await;
        }
    }
}

impl Connection {
    /// Returns a connection to a single endpoint that needs no token.
    pub(crate) fn anonymous(endpoint: String) -> Self {
        Self {
            endpoints: vec![endpoint],
            cloud: Cloud::default(),
            token: Token::Fixed(None),
            last_replacement: Mutex::new(None),
        }
    }

    /// Returns the current token.
    pub(crate) fn token(&self) -> Option<HeaderValue> {
        match &self.token {
            Token::Fixed(token) => token.clone(),
            Token::Renewed(client) => client.token(),
        }
    }

    /// Returns the client that has logged in to Keystone, unless the token was given.
    pub(crate) fn keystone_client(&self) -> Option<&Client> {
        match &self.token {
            Token::Fixed(_) => None,
            Token::Renewed(client) => Some(client.as_ref()),
        }
    }

    /// Logs in again because the service has refused a token. Returns whether there is a new one to try.
    pub(crate) async fn replace_token(&self, refused: &HeaderValue) -> bool {
        let Token::Renewed(client) = &self.token else {
            return false;
        };

        // All requests in flight are refused at once, and share one login.
        let mut last_replacement = self.last_replacement.lock().await;
        if client.token().as_ref() != Some(refused) {
            return true;
        }
        // A service that refuses every token must not pass the load on to Keystone.
        if last_replacement.is_some_and(|time| time.elapsed() < RENEWAL_PAUSE) {
            return false;
        }

        let is_renewed = client.renew_token().await.is_ok();
        *last_replacement = Some(Instant::now());
        is_renewed
    }

    /// Returns an HTTP client builder configured for the servers at `urls`.
    pub(crate) fn client(&self, urls: &[String]) -> Result<ClientBuilder> {
        // Plain HTTP needs no certificates, so skip loading the system's.
        let is_plain = urls.iter().all(|url| url.starts_with("http:"));
        let scheme = if is_plain { "http://" } else { "https://" };
        let tls = credentials::tls_config(&self.cloud, scheme).map_err(Error::msg)?;

        Ok(http_client::builder(tls, Proxies::Explicit)
            .user_agent(concat!("glimpse-bench/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            // Close idle connections before the server does. Otherwise its close could race with a new request.
            .pool_idle_timeout(Duration::from_secs(5))
            .connect_timeout(Duration::from_secs(5)))
    }
}
