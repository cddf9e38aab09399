//! Location URLs of the `s3` driver: `s3[+http|+https]://[key:secret@]host/bucket/name`.
//!
//! A URL only identifies an object in the configured bucket. Its scheme and credentials are never used for requests.

use glimpse_config::sections::{s3::Config, store::is_safe_path_segment};

use crate::{Result, StoreError, remote::http_client::without_scheme};

/// Returns the location URL of an object, in the form that Glance writes.
pub(super) fn s3_location_url(config: &Config, name: &str) -> String {
    let scheme = if config.endpoint.starts_with("https://") {
        "s3+https"
    } else {
        "s3"
    };
    let host = without_scheme(&config.endpoint);
    format!("{scheme}://{host}/{}/{name}", config.bucket)
}

/// Extracts the object name from a location of this store.
pub(super) fn object_name_from_url<'a>(config: &Config, url: &'a str) -> Result<&'a str> {
    let parse = || {
        let (scheme, rest) = url.split_once("://")?;
        // Skip the credentials by splitting at the last `@`, because the secret may contain slashes or any other
        // character.
        let (prefix, name) = rest.rsplit('@').next()?.rsplit_once('/')?;
        let (host, bucket) = prefix.rsplit_once('/')?;
        let is_ours = matches!(scheme, "s3" | "s3+http" | "s3+https")
            && !rest.contains("://")
            && host.eq_ignore_ascii_case(without_scheme(&config.endpoint))
            && bucket == config.bucket;
        (is_ours && is_safe_path_segment(name)).then_some(name)
    };
    parse().ok_or(StoreError::BadLocation)
}
