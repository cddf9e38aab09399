//! Location URLs of the `s3` driver: `s3[+http|+https]://[key:secret@]host/bucket/name` (image-api 7.3).
//!
//! A URL only names an object of the configured bucket: neither its scheme nor its credentials are ever used.

use super::Config;
use crate::{Result, StoreError, key::is_name, remote::web::without_scheme};

/// That of an object, as the reference writes it.
pub(super) fn url(config: &Config, name: &str) -> String {
    let scheme = match config.endpoint.starts_with("https://") {
        true => "s3+https",
        false => "s3",
    };
    let host = without_scheme(&config.endpoint);
    format!("{scheme}://{host}/{}/{name}", config.bucket)
}

/// The name of the object at a location of this store.
pub(super) fn name<'a>(config: &Config, url: &'a str) -> Result<&'a str> {
    let parse = || {
        let (scheme, rest) = url.split_once("://")?;
        // A secret may have any character, slashes too.
        let (place, name) = rest.rsplit('@').next()?.rsplit_once('/')?;
        let (host, bucket) = place.rsplit_once('/')?;
        let is_ours = matches!(scheme, "s3" | "s3+http" | "s3+https")
            && !rest.contains("://")
            && host.eq_ignore_ascii_case(without_scheme(&config.endpoint))
            && bucket == config.bucket;
        (is_ours && is_name(name)).then_some(name)
    };
    parse().ok_or(StoreError::BadLocation)
}
