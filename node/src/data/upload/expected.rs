//! What the whole of an upload in parts must hash to. Who goes on with one has not seen what came before, and so can
//! still be sure that the image gets its data or none.

use std::{collections::BTreeMap, fmt};

use crate::data::hashes::{Algorithm, Digests};

/// Hashes in hex, by the names of `os_hash_algo`. MD5 is among them, since every node computes that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expected(BTreeMap<String, String>);

impl Expected {
    /// The header that tells them, as `md5=HEX, sha512=HEX`.
    pub const HEADER: &str = "x-glimpse-hashes";

    /// `None`: it is not of that form.
    pub fn parse(text: &str) -> Option<Self> {
        let pairs = text.split(',').map(|pair| pair.trim().split_once('='));
        Self::of(pairs.collect::<Option<Vec<_>>>()?)
    }

    /// `None`: one is no hash, or MD5 is missing.
    pub fn of<'a>(hashes: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<Self> {
        let known = |(name, value): (&str, &str)| {
            let name = Algorithm::parse(name)?.as_str().to_owned();
            Some((name, hex::encode(hex::decode(value).ok()?)))
        };
        let all: BTreeMap<_, _> = hashes.into_iter().map(known).collect::<Option<_>>()?;
        all.contains_key("md5").then_some(Self(all))
    }

    /// Whether all agree that were computed: MD5, and that of this algorithm.
    pub(super) fn is_met_by(&self, digests: &Digests, algorithm: Algorithm) -> bool {
        let agrees = |name: &str, own: &String| self.0.get(name).is_none_or(|told| told == own);
        agrees("md5", &digests.md5) && agrees(algorithm.as_str(), &digests.hash)
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|(name, value)| format!("{name}={value}"));
        f.write_str(&Vec::from_iter(pairs).join(", "))
    }
}
