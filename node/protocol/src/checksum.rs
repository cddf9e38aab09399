//! The checksum that the data of a `web-download` must match.

use crate::hashes::Algorithm;

/// The read-only property in which a node records the digest that it has verified, before any import plugin ran. Glance
/// and older nodes ignore an expected checksum, so only this property shows that the check took place.
pub const VERIFIED_CHECKSUM: &str = "os_glance_verified_checksum";

/// A SHA-256 or SHA-512 digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checksum {
    /// The hash algorithm.
    pub algorithm: Algorithm,
    /// The digest in lower-case hexadecimal.
    pub digest: String,
}

impl Checksum {
    /// Parses `HEX`, `sha256:HEX` or `sha512:HEX`, in either case.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        let algorithms = [Algorithm::Sha256, Algorithm::Sha512];
        algorithms.into_iter().find_map(|algorithm| {
            let prefix = format!("{}:", algorithm.as_str());
            let digest = text.strip_prefix(&prefix).unwrap_or(&text);
            let is_hex = digest.bytes().all(|byte| byte.is_ascii_hexdigit());
            (is_hex && digest.len() == algorithm.hex_digits()).then(|| Self {
                algorithm,
                digest: digest.to_owned(),
            })
        })
    }
}
