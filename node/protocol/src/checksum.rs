//! The checksums that the data of an import must match.

use crate::hashes::Algorithm;

/// The read-only property in which a node records the digest that it has verified, before any import plugin ran. Glance
/// ignores an expected checksum, so only this property shows that the check took place.
pub const VERIFIED_CHECKSUM: &str = "os_glance_verified_checksum";

/// The key of a task's input that lists all digests of its request, each as `ALGORITHM:HEX`.
pub const TASK_CHECKSUMS: &str = "checksums";

/// A digest and its algorithm.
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
        Self::parse_one_of(text, &[Algorithm::Sha256, Algorithm::Sha512])
    }

    /// Parses `ALGORITHM:HEX` for any algorithm, or `HEX`, whose length selects MD5, SHA-1 or a size of SHA-2.
    pub fn parse_any(text: &str) -> Option<Self> {
        Self::parse_one_of(text, &Algorithm::ALL)
    }

    /// Parses a digest of the first of `algorithms` that fits.
    fn parse_one_of(text: &str, algorithms: &[Algorithm]) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        algorithms.iter().find_map(|&algorithm| {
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
