//! `[auth.remote]`: the equivalent of oslo.policy's `remote_*` options.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;
use serde::{Deserialize, Serialize};

glimpse_base::section! {
    /// The `[auth.remote]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct RemoteConfig {
        /// Request encoding: "application/x-www-form-urlencoded" or "application/json".
        pub content_type: RemoteContent = RemoteContent::Form;
        /// Verify the server's certificate. Glance's default is false.
        pub ssl_verify_server_crt: bool = true;
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub ssl_ca_crt_file: Option<PathBuf>, with "values::optional_path";
        /// Client certificate (PEM file).
        pub ssl_client_crt_file: Option<PathBuf>, with "values::optional_path";
        /// Private key (PEM file).
        pub ssl_client_key_file: Option<PathBuf>, with "values::optional_path";
        /// Timeout for one check, including queueing. That server is then skipped for one second.
        pub timeout: Duration = Duration::from_secs(5), with "values::duration";
        /// Maximum concurrent checks. Others wait.
        pub concurrency: usize = 32 => min(1);
    }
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
