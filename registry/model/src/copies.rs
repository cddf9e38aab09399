//! Tracks the physical copies that make up a location.
//!
//! Clients see one location per store. If the store is on each node's local disk, several nodes (the holders) may have
//! a copy, and any copy may be marked as defective. Holders and defects are recorded in the location's metadata, under
//! keys that clients can neither see nor set. [`Location::copies`] expands a location into one location per copy.

use std::collections::BTreeMap;

use crate::{
    image::{Image, Location},
    status::Status,
};

/// Prefix of the metadata keys that are reserved for the service.
const INTERNAL_PREFIX: &str = "os_glance_";
/// Metadata key for the name of the node that holds the data at the location's URL.
pub const HOLDER: &str = "os_glance_node";
/// Metadata key that marks the copy at the location's URL as defective. The value names the defect, such as `corrupt`.
const DEFECT_KEY: &str = "os_glance_defect";
/// Prefix of the metadata key for the URL of an additional copy. The name of the node that holds the copy follows it.
const COPY_URL_PREFIX: &str = "os_glance_url@";
/// Prefix of the metadata key for the defect of an additional copy. The name of the node that holds it follows.
const COPY_DEFECT_PREFIX: &str = "os_glance_defect@";
/// Metadata key that makes a location refer only to the copy on the node it names, even if other nodes have a copy at
/// the same URL.
const EXACT_KEY: &str = "os_glance_exact";
/// Metadata key that marks a location that a client has added through Glimpse. Glance's locations do not have it.
const ADDED_KEY: &str = "os_glance_added";

/// Whether a key of a location's metadata is hidden from clients.
pub fn is_internal(key: &str) -> bool {
    key.starts_with(INTERNAL_PREFIX)
}

impl Location {
    /// Returns the name of the node that wrote the data. Returns `None` for remote stores and for data written by a
    /// standalone node.
    pub fn holder(&self) -> Option<&str> {
        self.metadata.get(HOLDER).map(String::as_str)
    }

    /// Returns the defect recorded for this copy, such as `corrupt`. A defect is recorded once two checks have found
    /// it.
    pub fn defect(&self) -> Option<&str> {
        self.metadata.get(DEFECT_KEY).map(String::as_str)
    }

    /// Sets or clears the defect of this copy.
    pub fn with_defect(mut self, defect: Option<&str>) -> Self {
        self.metadata.remove(DEFECT_KEY);
        let defect = defect.map(|defect| (DEFECT_KEY.to_owned(), defect.to_owned()));
        self.metadata.extend(defect);
        self
    }

    /// Returns true if the location refers only to the copy on the disk of the node that it names.
    pub fn is_exact(&self) -> bool {
        self.metadata.contains_key(EXACT_KEY)
    }

    /// Restricts the location to the copy on the node that it names, so that no other node's copy may be used instead.
    pub fn exact(mut self) -> Self {
        self.metadata.insert(EXACT_KEY.to_owned(), String::new());
        self
    }

    /// Returns true if a client has added the location through Glimpse, so that its data needs the checks for new data.
    pub fn is_added_by_client(&self) -> bool {
        self.metadata.contains_key(ADDED_KEY)
    }

    /// Marks the location as one that a client adds through Glimpse.
    pub fn added_by_client(mut self) -> Self {
        self.metadata.insert(ADDED_KEY.to_owned(), String::new());
        self
    }

    /// Returns true if both locations refer to the same copy, ignoring defects and other metadata.
    pub fn is_same_copy(&self, other: &Self) -> bool {
        (&self.store, &self.url, self.holder()) == (&other.store, &other.url, other.holder())
    }

    /// Returns true if the location has no copies besides the one at its URL.
    pub fn is_one_copy(&self) -> bool {
        !self
            .metadata
            .keys()
            .any(|key| key.starts_with(COPY_URL_PREFIX))
    }

    /// Returns one location per copy, starting with the copy at this location's URL. If there are several, each refers
    /// only to the copy on its own node.
    pub fn copies(&self) -> Vec<Self> {
        if self.is_one_copy() {
            return vec![self.clone()];
        }
        let others = self.metadata.iter();
        let others =
            others.filter_map(|(key, url)| Some((key.strip_prefix(COPY_URL_PREFIX)?, url)));
        let mut first = self.clone().exact();
        first.metadata.retain(|key, _| {
            !key.starts_with(COPY_URL_PREFIX) && !key.starts_with(COPY_DEFECT_PREFIX)
        });
        let copy = |(holder, url): (&str, &String)| {
            let mut copy = first.clone();
            copy.url.clone_from(url);
            copy.metadata.insert(HOLDER.to_owned(), holder.to_owned());
            let defect = self.metadata.get(&format!("{COPY_DEFECT_PREFIX}{holder}"));
            copy.with_defect(defect.map(String::as_str))
        };
        let others: Vec<_> = others.map(copy).collect();
        std::iter::once(first).chain(others).collect()
    }

    /// Iterates over the holders of [`Location::copies`], without building the copies.
    pub fn all_holders(&self) -> impl Iterator<Item = Option<&str>> {
        let others = self
            .metadata
            .keys()
            .filter_map(|key| key.strip_prefix(COPY_URL_PREFIX));
        std::iter::once(self.holder()).chain(others.map(Some))
    }

    /// Merges copies in one store into a single location: the inverse of [`Location::copies`]. Returns `None` if there
    /// are no copies, or if a copy other than the first does not name the node that holds it.
    pub fn of_copies(copies: &[Self]) -> Option<Self> {
        let (first, others) = copies.split_first()?;
        let mut metadata: BTreeMap<_, _> = first.metadata.clone();
        metadata.remove(EXACT_KEY);
        for copy in others {
            let holder = copy.holder()?;
            metadata.insert(format!("{COPY_URL_PREFIX}{holder}"), copy.url.clone());
            let defect = copy.defect().map(str::to_owned);
            metadata.extend(defect.map(|defect| (format!("{COPY_DEFECT_PREFIX}{holder}"), defect)));
        }
        Some(Self {
            metadata,
            ..first.clone()
        })
    }
}

impl Image {
    /// Iterates over the copies of all of the image's locations.
    pub fn copies(&self) -> impl Iterator<Item = Location> {
        self.locations.iter().flat_map(Location::copies)
    }

    /// Returns the image's locations with the copy `old` replaced by `new`. With only `new`, adds a copy; with only
    /// `old`, removes one.
    pub fn locations_with(
        &self,
        old: Option<&Location>,
        mut new: Option<Location>,
    ) -> Vec<Location> {
        let mut locations = Vec::new();
        for location in &self.locations {
            let mut copies = location.copies();
            match (old, &new) {
                (Some(old), _) => {
                    if let Some(at) = copies.iter().position(|copy| copy.is_same_copy(old)) {
                        copies.splice(at..=at, new.take());
                    }
                }
                (None, Some(copy)) if copy.store == location.store => copies.extend(new.take()),
                (None, _) => {}
            }
            locations.extend(Location::of_copies(&copies));
        }
        locations.extend(Location::of_copies(new.as_slice()));
        locations
    }

    /// Returns true if workers may change the image's copies: it has data, is not deleted, and is not locked by a task.
    pub fn is_at_rest(&self) -> bool {
        matches!(self.status, Status::Active | Status::Deactivated)
            && self.locking_task_id().is_none()
    }

    /// Returns true if the image has copies and all of them are marked as defective.
    pub fn is_lost(&self) -> bool {
        // This runs for every image in every listing, so do the cheap check first.
        let mut firsts = self.locations.iter();
        !self.locations.is_empty()
            && firsts.all(|first| first.defect().is_some())
            && self.copies().all(|copy| copy.defect().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(holder: &str, defect: Option<&str>) -> Location {
        let metadata = [(HOLDER, holder), ("store", "local")];
        let location = Location {
            url: format!("file:///{holder}/1"),
            store: "local".to_owned(),
            metadata: metadata.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
        };
        location.with_defect(defect)
    }

    #[test]
    fn image_copies_round_trip_through_location_metadata() {
        let copies = [
            copy("c", Some("missing")),
            copy("a", None),
            copy("b", Some("corrupt")),
        ];
        let location = Location::of_copies(&copies).unwrap();
        assert!(!location.is_exact());
        assert!(
            location
                .metadata
                .keys()
                .all(|key| key == "store" || is_internal(key))
        );
        assert_eq!(location.copies(), copies.map(Location::exact));
        let last = Location::of_copies(&location.copies()[1..2]).unwrap();
        assert_eq!(last.copies(), [copy("a", None)]);
        assert_eq!(Location::of_copies(&[]), None);
    }
}
