//! Settings of the `s3` driver (image-api 7.2).

use serde::{Deserialize, Serialize};

use crate::{
    Secret,
    remote::{Problem, problems, web::is_endpoint},
};

/// One bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// `http(s)://host[:port]`
    pub endpoint: String,
    /// Its name.
    pub bucket: String,
    /// What requests are signed for.
    pub region: String,
    /// Where requests name the bucket.
    pub addressing: Addressing,
    /// Make the bucket when an upload finds none.
    pub create_bucket: bool,
    /// Empty: from `credentials_file`; without that from the environment, a web identity, or the role of the container
    /// or instance.
    pub access_key: Secret,
    /// That of `access_key`.
    pub secret_key: Secret,
    /// A file as `~/.aws/credentials`; it is read again when the server refuses what it said.
    pub credentials_file: String,
    /// The section of that file.
    pub profile: String,
}

/// Where requests name the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Addressing {
    /// In the host for AWS, where certificates fit that; else in the path.
    Auto,
    /// `host/bucket/key`
    Path,
    /// `bucket.host/key`
    Virtual,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoint: String::new(),
            bucket: String::new(),
            region: super::FIRST_REGION.to_owned(),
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
    /// What keeps it from being used.
    pub fn problems(&self) -> Vec<Problem> {
        let is_plain = |name: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            name.starts_with(char::is_alphanumeric) && name.chars().all(plain)
        };
        let plain = "must be letters, digits, '-', '_' and '.'";
        let (has_key, has_file) = (
            !self.access_key.is_empty(),
            !self.credentials_file.is_empty(),
        );
        problems([
            (
                !is_endpoint(&self.endpoint),
                ("endpoint", "must be http(s)://host[:port]"),
            ),
            (!is_plain(&self.bucket), ("bucket", plain)),
            (!is_plain(&self.region), ("region", plain)),
            (
                has_key == self.secret_key.is_empty(),
                ("secret_key", "and access_key come together"),
            ),
            (
                has_key && has_file,
                ("credentials_file", "is set together with access_key"),
            ),
            (
                has_file && std::fs::File::open(&self.credentials_file).is_err(),
                ("credentials_file", "cannot be read"),
            ),
        ])
    }

    /// The URL of the bucket.
    pub(super) fn base(&self) -> String {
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
