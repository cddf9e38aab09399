//! The hashes that a client expects its complete resumable upload to have.
//!
//! A client that resumes an upload cannot see the earlier parts. By supplying hashes, it ensures that the image gets
//! either exactly its data or none.

use std::{collections::BTreeMap, fmt};

use crate::hashes::{Algorithm, Digests};

/// Hex digests keyed by `os_hash_algo` name. MD5 is required, because every node computes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedHashes(BTreeMap<String, String>);

impl ExpectedHashes {
    /// The request header that carries the hashes, in the form `md5=HEX, sha512=HEX`.
    pub const HEADER: &str = "x-glimpse-hashes";

    /// Parses the header value. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let pairs = text.split(',').map(|pair| pair.trim().split_once('='));
        Self::of(pairs.collect::<Option<Vec<_>>>()?)
    }

    /// Builds the set from pairs of algorithm and digest. Returns `None` if a pair is invalid or MD5 is missing.
    pub fn of<'a>(hashes: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<Self> {
        let known = |(name, value): (&str, &str)| {
            let name = Algorithm::parse(name)?.as_str().to_owned();
            Some((name, hex::encode(hex::decode(value).ok()?)))
        };
        let all: BTreeMap<_, _> = hashes.into_iter().map(known).collect::<Option<_>>()?;
        all.contains_key("md5").then_some(Self(all))
    }

    /// Returns whether the computed MD5 and `algorithm` digests match. Expected hashes of other algorithms are ignored.
    pub fn matches(&self, digests: &Digests, algorithm: Algorithm) -> bool {
        let agrees = |name: &str, actual: &String| {
            self.0.get(name).is_none_or(|expected| expected == actual)
        };
        agrees("md5", &digests.md5) && agrees(algorithm.as_str(), &digests.hash)
    }
}

impl fmt::Display for ExpectedHashes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|(name, value)| format!("{name}={value}"));
        f.write_str(&Vec::from_iter(pairs).join(", "))
    }
}
