//! Location URLs of the `swift` driver: `swift+config://reference/container/name`, and the legacy form
//! `swift[+http|+https]://user:key@auth/container/name`.
//!
//! A URL only identifies an object in the configured account. The key in a legacy URL is never used and need not be
//! correct.

use glimpse_config::sections::{store::is_safe_path_segment, swift::Config};
use http::Method;
use percent_encoding::percent_decode_str;

use crate::{
    Result, StoreError,
    remote::http_client::{Request, without_scheme},
};

/// An object in the account: an image or one of its segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) container: String,
    pub(super) name: String,
}

impl Object {
    /// Returns the container and name under which `key` is stored. With `multiple_containers_seed`, the container name
    /// ends in that many leading characters of the key, not counting dashes, as in Glance.
    pub(super) fn from_key(config: &Config, key: &str) -> Self {
        let (mut container, seed) = (config.container.clone(), config.multiple_containers_seed);
        if config.multi_tenant {
            container += &format!("_{key}");
        } else if seed > 0 {
            let dashes = key.chars().take(seed).filter(|c| *c == '-').count();
            container.push('_');
            container.extend(key.to_lowercase().chars().take(seed + dashes));
        }
        let name = key.to_owned();
        Self { container, name }
    }

    /// Parses a location of this store.
    pub(super) fn from_url(config: &Config, url: &str) -> Result<Self> {
        let parse = || {
            let (scheme, rest) = url.split_once("://")?;
            let (rest, name) = rest.rsplit_once('/')?;
            if config.multi_tenant {
                return Some(Self::from_key(config, name))
                    .filter(|object| object.url(config) == url);
            }
            let (account, container) = rest.rsplit_once('/')?;
            let is_our_account = match scheme {
                "swift+config" => account == config.reference,
                "swift" | "swift+http" | "swift+https" => {
                    let (credentials, auth) = account.rsplit_once('@')?;
                    let user = percent_decode_str(credentials.rsplit_once(':')?.0);
                    user.eq(config.user.bytes()) && auth == without_scheme(&config.auth_url)
                }
                _ => false,
            };
            let is_ours = is_our_account
                && matches_configured_container_name(config, container)
                && is_safe_path_segment(name);
            let container = container.to_owned();
            let name = name.to_owned();
            is_ours.then_some(Self { container, name })
        };
        parse().ok_or(StoreError::BadLocation)
    }

    /// Parses a manifest's `/container/name` path. Returns `None` if it has no name, or has `.` or `..` segments, which
    /// a URL would resolve to another path.
    pub(super) fn from_path(path: &str) -> Option<Self> {
        let (container, name) = path.trim_start_matches('/').split_once('/')?;
        let has_dots = path.split('/').any(|part| matches!(part, "." | ".."));
        let container = container.to_owned();
        let name = name.to_owned();
        (!has_dots && !name.is_empty()).then_some(Self { container, name })
    }

    pub(super) fn path(&self) -> String {
        format!("/{}/{}", self.container, self.name)
    }

    pub(super) fn url(&self, config: &Config) -> String {
        if config.multi_tenant {
            format!("swift+{}{}", config.endpoint, self.path())
        } else {
            format!("swift+config://{}{}", config.reference, self.path())
        }
    }

    pub(super) fn request(&self, method: Method) -> Request {
        let container = std::iter::once(self.container.as_str());
        Request::new(method, container.chain(self.name.split('/')))
    }
}

/// Returns true if `container` is the configured container, with or without a suffix from any past or present
/// `multiple_containers_seed`, and so may hold this store's images.
pub(super) fn matches_configured_container_name(config: &Config, container: &str) -> bool {
    let is_id_char = |c: char| c.is_ascii_hexdigit() || c == '-';
    // Also allow letters that are not hex digits in the suffix, because a key need not be a UUID.
    let is_key_char = |c: char| config.multiple_containers_seed > 0 && c.is_ascii_alphabetic();
    let is_seed = |seed: &str| seed.chars().all(|c| is_id_char(c) || is_key_char(c));
    let rest = container.strip_prefix(&config.container);
    rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix('_').is_some_and(is_seed))
}
