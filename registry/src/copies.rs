//! The copies behind a location.
//!
//! For clients an image has one location in a store. Where each node has a part of that store on its own disk, several
//! nodes may hold a copy, and any copy may be known to be defective. Both stand in the location's metadata, under keys
//! that clients neither see nor set. [`Location::copies`] gives a location of its own for each.

use std::collections::BTreeMap;

use crate::{
    Registry, Result,
    cluster::{KEPT_COPIES, UPKEEP},
    command::{Command, CopyCommand},
    image::{Image, Location},
    status::Status,
};

/// What the keys begin with that are the service's own.
const INTERNAL: &str = "os_glance_";
/// The name of the node that has the data at the location's URL.
pub const HOLDER: &str = "os_glance_node";
/// What is wrong with that copy.
const DEFECT: &str = "os_glance_defect";
/// With the name of a further holder behind it: the URL of its copy,
const URL_AT: &str = "os_glance_url@";
/// and what is wrong with that.
const DEFECT_AT: &str = "os_glance_defect@";
/// The location means the holder's copy and no other, though other nodes may have one at the same URL.
const EXACT: &str = "os_glance_exact";

/// The key of a note that changes whenever the copies of a deleted image do. Such a change does not move `updated_at`.
pub const KEPT_COPIES_CHANGED: &str = "kept-copies-changed";

/// Whether a key of a location's metadata is hidden from clients.
pub fn is_internal(key: &str) -> bool {
    key.starts_with(INTERNAL)
}

impl Location {
    /// The node that has put the data there; `None` on servers, and of a node that was alone.
    pub fn holder(&self) -> Option<&str> {
        self.metadata.get(HOLDER).map(String::as_str)
    }

    /// What two looks have found to be wrong with this copy.
    pub fn defect(&self) -> Option<&str> {
        self.metadata.get(DEFECT).map(String::as_str)
    }

    /// The same copy with that defect, or with none.
    pub fn with_defect(mut self, defect: Option<&str>) -> Self {
        self.metadata.remove(DEFECT);
        let defect = defect.map(|defect| (DEFECT.to_owned(), defect.to_owned()));
        self.metadata.extend(defect);
        self
    }

    /// Whether nothing but the holder's own disk is meant.
    pub fn is_exact(&self) -> bool {
        self.metadata.contains_key(EXACT)
    }

    /// The same copy, for which no other node's may be taken.
    pub fn exact(mut self) -> Self {
        self.metadata.insert(EXACT.to_owned(), String::new());
        self
    }

    /// Whether both name one copy, whatever is known of it.
    pub fn is_same_copy(&self, other: &Self) -> bool {
        (&self.store, &self.url, self.holder()) == (&other.store, &other.url, other.holder())
    }

    /// Whether there is only the copy at its URL.
    pub fn is_one_copy(&self) -> bool {
        !self.metadata.keys().any(|key| key.starts_with(URL_AT))
    }

    /// Each copy as a location of its own, this one's URL first. Where there are several, each is exact.
    pub fn copies(&self) -> Vec<Self> {
        if self.is_one_copy() {
            return vec![self.clone()];
        }
        let further = self.metadata.iter();
        let further = further.filter_map(|(key, url)| Some((key.strip_prefix(URL_AT)?, url)));
        let mut first = self.clone().exact();
        first
            .metadata
            .retain(|key, _| !key.starts_with(URL_AT) && !key.starts_with(DEFECT_AT));
        let copy = |(holder, url): (&str, &String)| {
            let mut copy = first.clone();
            copy.url.clone_from(url);
            copy.metadata.insert(HOLDER.to_owned(), holder.to_owned());
            let defect = self.metadata.get(&format!("{DEFECT_AT}{holder}"));
            copy.with_defect(defect.map(String::as_str))
        };
        let further: Vec<_> = further.map(copy).collect();
        std::iter::once(first).chain(further).collect()
    }

    /// The reverse of [`Location::copies`], for copies in one store; `None`: there are none. Only the first can be
    /// without a holder.
    pub fn of_copies(copies: &[Self]) -> Option<Self> {
        let (first, further) = copies.split_first()?;
        let mut metadata: BTreeMap<_, _> = first.metadata.clone();
        metadata.remove(EXACT);
        for copy in further {
            let holder = copy.holder()?;
            metadata.insert(format!("{URL_AT}{holder}"), copy.url.clone());
            let defect = copy.defect().map(str::to_owned);
            metadata.extend(defect.map(|defect| (format!("{DEFECT_AT}{holder}"), defect)));
        }
        Some(Self {
            metadata,
            ..first.clone()
        })
    }
}

impl Image {
    /// The copies behind all of its locations.
    pub fn copies(&self) -> impl Iterator<Item = Location> {
        self.locations.iter().flat_map(Location::copies)
    }

    /// Its locations with the copy `new` in place of the copy `old`, or with one more or less.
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

    /// Whether workers may touch its copies: it has its data, is not deleted, and no task works on it.
    pub fn is_at_rest(&self) -> bool {
        matches!(self.status, Status::Active | Status::Deactivated)
            && self.import.as_ref().is_none_or(|it| it.task.is_none())
    }

    /// Whether it has copies, and each is known to be defective.
    pub fn is_lost(&self) -> bool {
        // Asked for each image of each list.
        let mut firsts = self.locations.iter();
        !self.locations.is_empty()
            && firsts.all(|first| first.defect().is_some())
            && self.copies().all(|copy| copy.defect().is_some())
    }
}

impl Registry {
    /// Whether all nodes know [`CopyCommand`], as far as this one has heard.
    pub fn has_upkeep(&self) -> Result<bool> {
        Ok(self.all_know(UPKEEP, &self.read_local().cluster()?))
    }

    /// Whether all nodes know [`CopyCommand::SetKept`], as far as this one has heard.
    pub fn can_change_kept_copies(&self) -> Result<bool> {
        Ok(self.all_know(KEPT_COPIES, &self.read_local().cluster()?))
    }

    /// Replaces the locations of an image that is still as given. See [`CopyCommand::Set`].
    pub async fn set_copies(
        &self,
        image: &Image,
        locations: Vec<Location>,
        discarded: Option<Location>,
    ) -> Result<()> {
        let (id, expected, discarded) = (image.id, image.version, Vec::from_iter(discarded));
        if !image.is_deleted() {
            self.require(UPKEEP).await?;
            let set = CopyCommand::Set {
                id,
                expected,
                locations,
                discarded,
            };
            return self.propose(Command::Copies(set)).await.map(drop);
        }
        self.require(KEPT_COPIES).await?;
        let set = CopyCommand::SetKept {
            id,
            expected,
            locations,
            discarded,
        };
        self.propose(Command::Copies(set)).await?;
        let note = format!("{id}/{expected}");
        if let Err(error) = self.put_note(KEPT_COPIES_CHANGED, Some(note)).await {
            tracing::warn!(image.id = %id, %error, "other nodes will see the new copies of a deleted image only in their next pass");
        }
        Ok(())
    }

    /// [`Registry::data_reaped`] for who has removed the data under a duty. `DutyHeld`: that is another's by now.
    pub async fn data_reaped_on_duty(&self, duty: &str, sequences: Vec<u64>) -> Result<()> {
        // Before that no copy is made anew either.
        if self.read_local().cluster()?.features < UPKEEP {
            return self.data_reaped(sequences).await;
        }
        let reaped = CopyCommand::Reaped {
            duty: duty.to_owned(),
            incarnation: self.incarnation(),
            sequences,
        };
        self.propose(Command::Copies(reaped)).await.map(drop)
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
    fn copies_come_out_of_a_location_as_they_went_in() {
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
