//! Configuration of the `s3` driver.

use serde::{Deserialize, Serialize};

use crate::{
    Secret,
    remote::{Problem, http_client::is_endpoint, problems},
};

/// The bucket that a store uses, and how to access it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The server's URL: `http(s)://host[:port]`.
    pub endpoint: String,
    /// The name of the bucket.
    pub bucket: String,
    /// The region that requests are signed for.
    pub region: String,
    /// Whether the bucket name goes in the host or in the path.
    pub addressing: Addressing,
    /// Whether to create the bucket if an upload finds it missing.
    pub create_bucket: bool,
    /// The access key. If empty, credentials come from `credentials_file`. Without that, they come from the
    /// environment, a web identity, or the role of the container or instance.
    pub access_key: Secret,
    /// The secret that belongs to `access_key`.
    pub secret_key: Secret,
    /// A file in the format of `~/.aws/credentials`. It is read again when the server rejects its credentials.
    pub credentials_file: String,
    /// The section of `credentials_file` to use.
    pub profile: String,
}

/// Where the bucket name goes in request URLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Addressing {
    /// In the host name for AWS, unless the bucket name has a `.` or `_`, which AWS's certificates do not cover.
    /// Otherwise in the path.
    Auto,
    /// Path style: `host/bucket/key`.
    Path,
    /// Virtual-hosted style: `bucket.host/key`.
    Virtual,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoint: String::new(),
            bucket: String::new(),
            region: super::DEFAULT_REGION.to_owned(),
            addressing: Addressing::Auto,
            create_bucket: false,
            access_key: Secret::default(),
            secret_key: Secret::default(),
            credentials_file: String::new(),
            profile: "default".to_owned(),
        }
    }
}

impl Config {
    /// Returns the errors in this configuration.
    pub fn problems(&self) -> Vec<Problem> {
        let is_plain = |name: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            name.starts_with(char::is_alphanumeric) && name.chars().all(plain)
        };
        let plain = "must contain only letters, digits, '-', '_' and '.'";
        let has_key = !self.access_key.is_empty();
        let has_file = !self.credentials_file.is_empty();
        problems([
            (
                !is_endpoint(&self.endpoint),
                ("endpoint", "must be http(s)://host[:port]"),
            ),
            (!is_plain(&self.bucket), ("bucket", plain)),
            (!is_plain(&self.region), ("region", plain)),
            (
                has_key == self.secret_key.is_empty(),
                ("secret_key", "and access_key must be set together"),
            ),
            (
                has_key && has_file,
                ("credentials_file", "cannot be set together with access_key"),
            ),
            (
                has_file && std::fs::File::open(&self.credentials_file).is_err(),
                ("credentials_file", "cannot be read"),
            ),
        ])
    }

    /// Returns the URL of the bucket.
    pub(super) fn bucket_url(&self) -> String {
        let (endpoint, bucket) = (self.endpoint.trim_end_matches('/'), &self.bucket);
        let in_host = match self.addressing {
            Addressing::Auto => {
                endpoint.ends_with(".amazonaws.com") && !bucket.contains(['.', '_'])
            }
            Addressing::Path => false,
            Addressing::Virtual => true,
        };
        match in_host {
            true => endpoint.replacen("://", &format!("://{bucket}."), 1),
            false => format!("{endpoint}/{bucket}"),
        }
    }
}
