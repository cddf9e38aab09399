//! Configuration of the `s3` driver.

use glimpse_base::Secret;
use serde::{Deserialize, Serialize};

use crate::sections::store::{DriverProblem, is_valid_endpoint_url};

glimpse_base::section! {
    /// The `[stores.s3]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct Config {
        /// URL of the server, as `http(s)://host[:port]`.
        pub endpoint: String => common;
        /// Bucket that holds the images.
        pub bucket: String => common;
        /// Region for signing requests. If the server reports another, the node logs and uses that.
        pub region: String = DEFAULT_REGION.to_owned() => common;
        /// Where requests name the bucket: "path", "virtual" (host name) or "auto" ("virtual" for AWS).
        pub addressing: Addressing = Addressing::Auto;
        /// Create the bucket if an upload finds it missing.
        pub create_bucket: bool = false;
        /// Access key ID. Empty uses `credentials_file`, or else the `AWS_*` variables, `~/.aws`, a web identity, or
        /// the container's or instance's role.
        pub access_key: Secret;
        /// Secret key that belongs to `access_key`.
        pub secret_key: Secret;
        /// File like `~/.aws/credentials`, reread when the server rejects the credentials.
        pub credentials_file: String => common;
        /// Section of `credentials_file` to use.
        pub profile: String = "default".to_owned();
    }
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

impl Config {
    /// Returns the errors in this configuration.
    pub fn problems(&self) -> Vec<DriverProblem> {
        let is_plain = |name: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            name.starts_with(char::is_alphanumeric) && name.chars().all(plain)
        };
        let plain = "must contain only letters, digits, '-', '_' and '.'";
        let has_key = !self.access_key.is_empty();
        let has_file = !self.credentials_file.is_empty();
        let mut problems = Vec::new();
        if !is_valid_endpoint_url(&self.endpoint) {
            problems.push(("endpoint", "must be http(s)://host[:port]"));
        }
        if !is_plain(&self.bucket) {
            problems.push(("bucket", plain));
        }
        if !is_plain(&self.region) {
            problems.push(("region", plain));
        }
        if has_key == self.secret_key.is_empty() {
            problems.push(("secret_key", "and access_key must be set together"));
        }
        if has_key && has_file {
            problems.push(("credentials_file", "cannot be set together with access_key"));
        }
        if has_file && std::fs::File::open(&self.credentials_file).is_err() {
            problems.push(("credentials_file", "cannot be read"));
        }
        problems
    }

    /// Returns the URL of the bucket.
    pub fn bucket_url(&self) -> String {
        let endpoint = self.endpoint.trim_end_matches('/');
        let bucket = &self.bucket;
        let in_host = match self.addressing {
            Addressing::Auto => {
                endpoint.ends_with(".amazonaws.com") && !bucket.contains(['.', '_'])
            }
            Addressing::Path => false,
            Addressing::Virtual => true,
        };
        if in_host {
            endpoint.replacen("://", &format!("://{bucket}."), 1)
        } else {
            format!("{endpoint}/{bucket}")
        }
    }
}

/// Minimum size in bytes of every part except the last.
pub(crate) const LEAST_PART: u64 = 5 << 20;

/// The default region, used for servers without regions. A request to create a bucket must not name it.
pub const DEFAULT_REGION: &str = "us-east-1";
