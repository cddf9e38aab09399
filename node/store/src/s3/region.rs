//! Redirects requests when the bucket is not in the configured region. Location URLs keep the configured endpoint.

use glimpse_config::sections::s3::Config;
use serde::Deserialize;

/// Maximum length of a region name, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// The region that requests are signed for, and the URL of the bucket there.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) region: String,
    pub(super) base: String,
}

impl Route {
    pub(super) fn from_config(config: &Config) -> Self {
        Self {
            region: config.region.clone(),
            base: config.bucket_url(),
        }
    }

    /// Returns the route for `region`. An AWS endpoint is replaced by that region's. Any other endpoint is kept, so
    /// that no response can redirect requests to a third party.
    pub(super) fn in_region(config: &Config, region: String) -> Self {
        let mut config = config.clone();
        if let Some(endpoint) = aws_endpoint_for_region(&config.endpoint, &region) {
            config.endpoint = endpoint;
        }
        config.region = region;
        Self::from_config(&config)
    }
}

/// Returns the endpoint of `region` if `endpoint` is the global or a regional endpoint of AWS.
fn aws_endpoint_for_region(endpoint: &str, region: &str) -> Option<String> {
    let (scheme, host) = endpoint.trim_end_matches('/').split_once("://")?;
    let labels: Vec<&str> = host.strip_suffix(".amazonaws.com")?.split('.').collect();
    let service = match labels[..] {
        ["s3"] | ["s3", _] => "s3",
        ["s3", "dualstack", _] => "s3.dualstack",
        // The legacy form, such as `s3-eu-west-1`.
        [old] if old.starts_with("s3-") && old.ends_with(|c: char| c.is_ascii_digit()) => "s3",
        _ => return None,
    };
    Some(format!("{scheme}://{service}.{region}.amazonaws.com"))
}

/// Returns the region that the header `x-amz-bucket-region` or an error document names, if it is a plain name.
pub(super) fn region_from_response(header: Option<String>, body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Document {
        region: String,
    }
    let in_body = || {
        let document: Document = quick_xml::de::from_reader(body).ok()?;
        Some(document.region)
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let name = header.or_else(in_body)?;
    ((1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_plain)).then_some(name)
}
