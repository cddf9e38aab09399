//! Choosing the base image for block deltas ([`crate::blocks`]), and offering it to the sender.
//!
//! The receiver adds `base=ID&held=0-130,140-200` to a chunk request. Without `at`, the request asks whether deltas
//! against that base are worthwhile, and waits for the sender to index it. The answer is in the header [`HEADER`].
//! With `unaligned=1`, the receiver says that it can place the base image's blocks at any byte offset.

use std::{cmp::Reverse, fmt, ops::RangeInclusive, time::Duration};

use glimpse_base::ImageId;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The response header that says that block deltas can be used. On a chunk response it refers to the offered base. On a
/// manifest response it says that the node accepts block deltas in uploads.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-delta");

/// The only value of [`HEADER`].
pub const ACCEPTED: HeaderValue = HeaderValue::from_static("?1");

/// How long a sender waits for the index of a base image before it answers anyway.
pub const MAX_INDEX_WAIT: Duration = Duration::from_secs(10);

/// An image with fewer new chunks than this is sent without block deltas.
pub const MIN_NEW_CHUNKS: usize = 4;

/// The image property that names the base image by its ID.
pub const PROPERTY: &str = "glimpse_delta_base";

/// The property in which Nova names the image that a snapshot's server was started from.
pub const PARENT_PROPERTY: &str = "base_image_ref";

/// The property that names the catalog entry of which an image is a build.
const CATALOG_PROPERTY: &str = "glimpse_catalog";

/// Maximum number of ranges of held chunks in an offer, which keeps the URL short.
const MAX_HELD_RANGES: usize = 64;

/// Maximum length in bytes of a remembered field of an image record.
const MAX_FIELD_BYTES: usize = 1024;

/// Returns true if the response headers say that block deltas can be used.
pub fn is_accepted(headers: &HeaderMap) -> bool {
    headers.get(HEADER) == Some(&ACCEPTED)
}

/// Returns true if the query of a chunk request only asks about a base image, and requests no chunks.
pub fn is_inquiry(query: &str) -> bool {
    let has = |prefix: &str| query.split('&').any(|pair| pair.starts_with(prefix));
    has("base=") && !has("at=")
}

/// The fields of an image record that relate it to its predecessors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    name: Option<String>,
    owner: Option<String>,
    created_at: Option<String>,
    base: Option<ImageId>,
    parent: Option<ImageId>,
    catalog_entry: Option<String>,
}

/// Selects images in a list.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Search {
    /// Every image.
    All,
    /// The attribute or property with this name has this value.
    Field(&'static str, String),
    /// The name contains this text.
    NamePart(String),
}

impl Lineage {
    /// Reads the fields from an image's JSON record.
    pub fn from_record(record: &Value) -> Self {
        Self::from_fields(|key| record.get(key)?.as_str())
    }

    /// Reads the fields with a function that returns the value of an image's attribute or property.
    pub fn from_fields<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Self {
        let text = |key: &str| {
            let text = field(key)?;
            (1..=MAX_FIELD_BYTES)
                .contains(&text.len())
                .then(|| text.to_owned())
        };
        Self {
            name: text("name"),
            owner: text("owner"),
            created_at: text("created_at"),
            base: text(PROPERTY).and_then(|id| id.parse().ok()),
            parent: text(PARENT_PROPERTY).and_then(|id| id.parse().ok()),
            catalog_entry: text(CATALOG_PROPERTY),
        }
    }

    /// Takes the fields of a later record of the same image, but keeps the first name. Operators often rename an image
    /// when they upload its successor.
    pub fn update(&mut self, record: &Value) {
        let later = Self::from_record(record);
        *self = Self {
            name: self.name.take().or(later.name),
            ..later
        };
    }

    /// Returns the images among `others` that may be this image's predecessor, best first.
    ///
    /// The one in `glimpse_delta_base` is best, and then the one in `base_image_ref`. Of the rest, those of the same
    /// owner come first, because anyone can give an image these properties and names. They are ordered as snapshots
    /// with the same parent, builds of the same catalog entry, and images with a close name. The newest wins a tie.
    pub fn rank_bases<'a>(
        &self,
        others: impl Iterator<Item = (ImageId, &'a Self)>,
    ) -> Vec<ImageId> {
        let mut ranked = Vec::from_iter(others.filter_map(|(id, other)| {
            let is_named = self.base == Some(id);
            let is_parent = self.parent == Some(id);
            let is_sibling = self.parent.is_some() && self.parent == other.parent;
            let is_build =
                self.catalog_entry.is_some() && self.catalog_entry == other.catalog_entry;
            let likeness = self.name_similarity(other);

            let is_related = is_named || is_parent || is_sibling || is_build || likeness.is_some();
            let rank = (
                is_named,
                is_parent,
                self.owner == other.owner,
                is_sibling,
                is_build,
                likeness,
                &other.created_at,
            );
            is_related.then_some((Reverse(rank), id))
        }));
        ranked.sort();
        ranked.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the searches that find the images which [`Self::rank_bases`] would return.
    pub fn searches_for_bases(&self) -> Vec<Search> {
        let field = |name, id: ImageId| Search::Field(name, id.to_string());
        let mut searches = Vec::from_iter(self.base.map(|id| field("id", id)));
        if let Some(parent) = self.parent {
            searches.extend([field("id", parent), field(PARENT_PROPERTY, parent)]);
        }
        if let Some(entry) = &self.catalog_entry {
            searches.push(Search::Field(CATALOG_PROPERTY, entry.clone()));
        }

        if let Some(name) = &self.name {
            let parts = name.split(|letter: char| letter.is_ascii_digit());
            let longest = parts.max_by_key(|part| part.len()).unwrap_or_default();
            searches.extend([name.as_str(), longest].map(|part| Search::NamePart(part.to_owned())));
        }
        searches
    }

    /// Returns 2 for the same name, 1 if the other name contains this one (`debian-13 (old)`), and 0 if the names
    /// differ only in their digits (`debian-13-20260301`).
    fn name_similarity(&self, other: &Self) -> Option<u8> {
        let (own, other) = self.name.as_deref().zip(other.name.as_deref())?;
        let is_kept = |letter: &char| !letter.is_ascii_digit();
        if other.contains(own) {
            return Some(1 + u8::from(other == own));
        }
        own.chars()
            .filter(is_kept)
            .eq(other.chars().filter(is_kept))
            .then_some(0)
    }
}

/// The `base` or `held` parameter of a chunk request is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "'base' must be an image ID, and 'held' must list 1 to {MAX_HELD_RANGES} ranges of chunks, such as 0-9,12-12"
)]
pub struct BadOffer;

/// A base image, and the chunks of it that the receiver holds. It is displayed as query parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseOffer {
    /// The base image's ID.
    pub image: ImageId,
    held: Vec<RangeInclusive<u32>>,
    /// True if the receiver asks for deltas with unaligned blocks. Edges do, and replication does not.
    pub(crate) allows_unaligned: bool,
}

impl BaseOffer {
    /// Offers all chunks of `image`, for deltas with aligned blocks.
    pub fn whole(image: ImageId) -> Self {
        let held = vec![RangeInclusive::new(0, u32::MAX)];
        Self {
            image,
            held,
            allows_unaligned: false,
        }
    }

    /// Offers the chunks that this process has, at the ascending indexes `held`. If they form too many ranges, the
    /// shortest are left out.
    pub fn partial(image: ImageId, held: &[u32]) -> Self {
        let mut runs = Vec::from_iter(held.chunk_by(|index, next| index + 1 == *next));
        runs.sort_by_key(|run| Reverse(run.len()));
        runs.truncate(MAX_HELD_RANGES);
        let ranges = runs
            .into_iter()
            .filter_map(|run| Some(*run.first()?..=*run.last()?));
        let held = ranges.collect();
        Self {
            image,
            held,
            allows_unaligned: true,
        }
    }

    /// Parses the offer in a query string, if there is one. Without `held`, all chunks are offered.
    pub fn from_query(query: &str) -> Result<Option<Self>, BadOffer> {
        let parameter = |name: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
        };
        let Some(image) = parameter("base") else {
            return Ok(None);
        };
        let mut offer = Self::whole(image.parse().or(Err(BadOffer))?);
        offer.allows_unaligned = parameter("unaligned").is_some_and(|value| value == "1");
        if let Some(list) = parameter("held") {
            let ranges = list.split(',').take(MAX_HELD_RANGES + 1).map(parse_range);
            let held = ranges.collect::<Option<Vec<_>>>();
            offer.held = held
                .filter(|held| held.len() <= MAX_HELD_RANGES)
                .ok_or(BadOffer)?;
        }
        Ok(Some(offer))
    }

    /// Returns true if the receiver holds the base image's chunk at `index`.
    pub fn holds(&self, index: u32) -> bool {
        self.held.iter().any(|range| range.contains(&index))
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?)
}

impl fmt::Display for BaseOffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let held = self
            .held
            .iter()
            .map(|range| format!("{}-{}", range.start(), range.end()));
        write!(
            f,
            "base={}&unaligned={}&held={}",
            self.image,
            u8::from(self.allows_unaligned),
            Vec::from_iter(held).join(",")
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn delta_bases_rank_by_properties_owner_name_age() {
        let id = |number: u8| ImageId([number; 16]);
        let records = [
            json!({"name": "named"}),
            json!({"name": "parent"}),
            json!({"name": "sibling", "owner": "a", "base_image_ref": id(1).to_string()}),
            json!({"name": "build", "owner": "a", "glimpse_catalog": "debian"}),
            json!({"name": "debian-13", "owner": "a", "created_at": "2026-02"}),
            json!({"name": "debian-13", "owner": "a", "created_at": "2026-01"}),
            json!({"name": "debian-13 (old)", "owner": "a"}),
            json!({"name": "debian-12", "owner": "a"}),
            json!({"name": "debian-13", "owner": "b", "created_at": "2026-03"}),
            json!({"name": "fedora-13", "owner": "a", "glimpse_catalog": "fedora"}),
        ];
        let others = records.each_ref().map(Lineage::from_record);
        let new = json!({
            "name": "debian-13",
            "owner": "a",
            "glimpse_delta_base": id(0).to_string(),
            "base_image_ref": id(1).to_string(),
            "glimpse_catalog": "debian",
        });
        let ranked = Lineage::from_record(&new).rank_bases((0..10).map(id).zip(&others).rev());
        assert_eq!(ranked, Vec::from_iter((0..9).map(id)));

        // Two images are not related by lacking the same properties.
        let unrelated = [(id(1), &others[1])];
        assert!(others[0].rank_bases(unrelated.into_iter()).is_empty());
    }

    #[test]
    fn delta_base_query_keeps_longest_cached_chunk_ranges() {
        let held = Vec::from_iter((0..200).step_by(2).chain(300..310));
        let offer = BaseOffer::partial(ImageId([1; 16]), &held);
        assert!(offer.holds(0) && offer.holds(309) && !offer.holds(1) && !offer.holds(198));
        assert_eq!(
            BaseOffer::from_query(&format!("{offer},1-1")),
            Err(BadOffer)
        );
        assert_eq!(
            BaseOffer::from_query(&format!("at=1&{offer}")),
            Ok(Some(offer))
        );
        assert_eq!(BaseOffer::from_query("at=1"), Ok(None));
    }
}
