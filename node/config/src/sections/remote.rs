//! `[auth.remote]`: the equivalent of oslo.policy's `remote_*` options.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

/// Settings for calling the servers that `http:` and `https:` policy checks name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteConfig {
    /// The content type of the request body.
    pub content_type: RemoteContent,
    /// Whether to verify the server's certificate.
    pub ssl_verify_server_crt: bool,
    /// PEM file of the CAs that sign the server's certificate. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub ssl_ca_crt_file: Option<PathBuf>,
    /// PEM file of the client certificate.
    #[serde(with = "values::optional_path")]
    pub ssl_client_crt_file: Option<PathBuf>,
    /// PEM file of the client certificate's private key.
    #[serde(with = "values::optional_path")]
    pub ssl_client_key_file: Option<PathBuf>,
    /// Timeout for one remote policy check, including the time that it is queued because of `concurrency`.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Maximum number of concurrent remote checks.
    pub concurrency: usize,
}

/// How the body of a request to a remote policy server is encoded (`auth.remote.content_type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoteContent {
    /// A form with three fields that each contain JSON.
    #[serde(rename = "application/x-www-form-urlencoded")]
    Form,
    /// One JSON object.
    #[serde(rename = "application/json")]
    Json,
}

impl Default for RemoteConfig {
    fn default() -> Self {
        Self {
            content_type: RemoteContent::Form,
            ssl_verify_server_crt: true,
            ssl_ca_crt_file: None,
            ssl_client_crt_file: None,
            ssl_client_key_file: None,
            timeout: Duration::from_secs(5),
            concurrency: 32,
        }
    }
}
