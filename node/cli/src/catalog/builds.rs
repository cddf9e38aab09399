//! Decides whether two builds are the same, and which of two is newer.

use std::{
    cmp::Ordering,
    collections::{BTreeSet, HashMap},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    checksums::{matches_wildcard_pattern, version_sort_key},
    file::Entry,
    mirror::decode_path,
    upstream::{Build, url_without_secrets},
    versions::{CHECKSUM, SIGNED_AT, serial_number},
};
use crate::{image::id, json::text};

/// A build as the history stores it. Times are seconds since the Unix epoch.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct KnownBuild {
    /// The ID of the image that was made from it.
    pub(super) image: String,
    /// The serial number with which that image was first published.
    pub(super) serial: u64,
    /// Every known digest of the upstream file and of the stored data.
    pub(super) digests: BTreeSet<String>,
    pub(super) source: String,
    pub(super) signed_at: Option<i64>,
    pub(super) built_at: Option<i64>,
    /// Whether `built_at` is known to come from upstream, and is not just the time of the import.
    pub(super) is_dated: bool,
}

impl KnownBuild {
    pub(super) fn from_upstream(build: &Build) -> Self {
        Self {
            digests: build.digests.iter().cloned().collect(),
            source: url_without_secrets(&build.url),
            signed_at: build.signed_at.map(Timestamp::as_second),
            built_at: Some(build.built_at.as_second()),
            is_dated: build.modified_at.or(build.signed_at).is_some(),
            ..Self::default()
        }
    }

    pub(super) fn from_image(image: &Value) -> Self {
        let digests = [CHECKSUM, "os_hash_value"]
            .into_iter()
            .filter_map(|key| image[key].as_str());
        Self {
            image: id(image).to_owned(),
            serial: serial_number(image).unwrap_or(0),
            digests: digests.map(str::to_owned).collect(),
            source: text(&image["image_source"]).to_owned(),
            signed_at: parse_time(text(&image[SIGNED_AT])),
            built_at: parse_time(&format!("{}Z", text(&image["image_build_date"]))),
            is_dated: false,
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        !self.digests.is_disjoint(&other.digests)
    }

    /// Returns whether the operator has changed the file name in the entry's `url` since this build was published.
    pub(super) fn is_other_file_than(&self, entry: &Entry) -> bool {
        // Without a history, the address comes from a property that the catalog file can override.
        let is_exact = self.is_dated || !entry.properties.contains_key("image_source");
        match (
            entry.url.path().rsplit_once('/'),
            self.source.rsplit_once('/'),
        ) {
            (Some((_, pattern)), Some((_, name))) if is_exact => {
                !matches_wildcard_pattern(&decode_path(pattern), &decode_path(name))
            }
            _ => false,
        }
    }

    /// Returns `Less` if this build is the older one, or `None` if it lacks the date that would tell. The first of
    /// these that differs decides: the version in the address, the time of the signature, the date of the file.
    pub(super) fn compare(&self, other: &Self, url_pattern: &str) -> Option<Ordering> {
        let order = compare_known(self.version(url_pattern), other.version(url_pattern))
            .then(compare_known(self.signed_at, other.signed_at));
        if order.is_eq() && other.is_dated && !self.is_dated {
            return None;
        }
        Some(order.then(compare_known(self.built_at, other.built_at)))
    }

    /// Returns the numbers in each segment of the address for which the pattern has a `*`. Segments are counted from
    /// the end, because mirrors have different prefixes.
    fn version(&self, url_pattern: &str) -> Option<Vec<Vec<u128>>> {
        let url_pattern = decode_path(url_pattern);
        let source = decode_path(&self.source);
        let mut segments = source.rsplit('/');
        let mut version = Vec::new();
        for pattern in url_pattern.rsplit('/') {
            let segment = segments.next();
            if pattern.contains('*') {
                let segment = segment.filter(|name| matches_wildcard_pattern(pattern, name))?;
                version.insert(0, version_sort_key(segment));
            }
        }
        Some(version)
    }
}

/// Answers questions about one build without reading the others. An entry can have thousands.
#[derive(Default)]
pub(super) struct BuildIndex {
    /// The position of the build from which each image was made.
    pub(super) by_image: HashMap<String, usize>,
    /// The position of the latest build that has each digest.
    pub(super) by_digest: HashMap<String, usize>,
    /// Every known digest of the builds that were rolled back.
    pub(super) rolled_back: BTreeSet<String>,
}

impl BuildIndex {
    pub(super) fn new(builds: &[KnownBuild], skipped: &BTreeSet<String>) -> Self {
        let mut index = Self {
            rolled_back: skipped.clone(),
            ..Self::default()
        };
        for (position, build) in builds.iter().enumerate() {
            index.by_image.insert(build.image.clone(), position);
            for digest in &build.digests {
                index.by_digest.insert(digest.clone(), position);
            }
            if build.digests.iter().any(|digest| skipped.contains(digest)) {
                index.rolled_back.extend(build.digests.iter().cloned());
            }
        }
        index
    }
}

fn compare_known<T: Ord>(one: Option<T>, other: Option<T>) -> Ordering {
    one.zip(other)
        .map_or(Ordering::Equal, |(one, other)| one.cmp(&other))
}

fn parse_time(time: &str) -> Option<i64> {
    time.parse().ok().map(Timestamp::as_second)
}
