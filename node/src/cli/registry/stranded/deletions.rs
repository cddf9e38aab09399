//! Decides which entries of the deletion queue are left to Glance's scrubber.
//!
//! The scrubber deletes whatever a row names, and at any later time. It therefore gets only the data of images that are
//! gone for good, and only if no other image may refer to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_data::records::holds;
use glimpse_http::outbound::without_credentials;
use glimpse_model::{
    image::{Location, PendingDelete},
    import::STAGING,
};
use glimpse_registry::View;

use super::{Findings, Host, Kind, PAGE_IMAGES, describe_place};
use crate::migration::Result;

/// Returns the name of the object at `url`, which is the same for every spelling of the URL. Objects in different
/// stores can have the same name.
fn object_name(url: &str) -> &str {
    // The long form of an RBD location ends in the name of a snapshot.
    let has_snapshot = url.starts_with("rbd://") && url.matches('/').count() > 2;
    url.rsplit('/').nth(has_snapshot.into()).unwrap_or(url)
}

/// Returns whether a node would delete the data at a location, rather than only forget it.
fn is_deletable(location: &Location) -> bool {
    let driver = location.url.split([':', '+']).next();
    location.store != STAGING && matches!(driver, Some("file" | "rbd" | "s3" | "swift"))
}

/// Returns the images that have a location with the name of an object in `queue`, by that name.
fn find_users<'q>(
    view: &View,
    queue: &'q [PendingDelete],
) -> Result<BTreeMap<&'q str, BTreeSet<ImageId>>> {
    let mut users: BTreeMap<&str, BTreeSet<ImageId>> = queue
        .iter()
        .map(|pending| (object_name(&pending.location.url), BTreeSet::new()))
        .collect();
    for page in view.pages(PAGE_IMAGES) {
        for image in page? {
            for location in &image.locations {
                if let Some(images) = users.get_mut(object_name(&location.url)) {
                    images.insert(image.id);
                }
            }
        }
    }
    Ok(users)
}

impl Host<'_> {
    /// Returns whether a scrubber on this host can delete the data at a location.
    fn can_scrub(&self, location: &Location) -> bool {
        let mut stores = self.config.stores.iter();
        let has_store = match stores.find(|store| store.name == location.store) {
            // The scrubber has no token for a project's Swift account.
            Some(store) => !store.swift.multi_tenant && !self.is_own_store(&store.name),
            // A Glance with a single store records no name.
            None => location.store.is_empty(),
        };

        let is_on_peer = location
            .holder()
            .is_some_and(|node| node != self.config.node.name);
        let file = location.url.strip_prefix("file://").map(Path::new);
        let is_elsewhere =
            is_on_peer && (location.is_exact() || file.is_some_and(|file| !self.has_file(file)));
        has_store && !is_elsewhere
    }
}

impl Findings {
    pub(super) fn examine_deletion_queue(&mut self, host: &Host<'_>, view: &View) -> Result<()> {
        let mut queue = view.pending_deletes(0, usize::MAX)?;
        queue.retain(|pending| is_deletable(&pending.location));
        let users = find_users(view, &queue)?;

        for pending in &queue {
            let (id, location) = (pending.image_id, &pending.location);
            let url = without_credentials(&location.url);
            let image = view.image(id)?;
            let is_shared = users
                .get(object_name(&location.url))
                .is_some_and(|images| images.iter().any(|other| *other != id));
            let is_in_use = image.as_ref().is_some_and(|image| {
                image
                    .copies()
                    .any(|copy| without_credentials(&copy.url) == url)
            });
            if is_shared || is_in_use {
                continue;
            }

            // The scrubber needs the image's row. An image that still exists may get new data at the same URL.
            let deleted_at = view.deleted_at(id)?;
            match deleted_at {
                Some(deleted_at) if image.is_none() && host.can_scrub(location) => {
                    let holds = holds::valid_at(view, id, deleted_at)?;
                    let ends = holds.iter().map(|hold| hold.until);
                    let since = ends.fold(deleted_at.max(pending.queued_at), Timestamp::max);
                    self.leave_to_scrubber(id, since, location);
                }
                _ => {
                    let place = describe_place(location);
                    self.add(Kind::Leftovers, format!("{id}: {place}"));
                }
            }
        }
        Ok(())
    }

    fn leave_to_scrubber(&mut self, id: ImageId, since: Timestamp, location: &Location) {
        self.add(Kind::QueuedDeletions, id.to_string());
        let (latest, locations) = self.settlement.deletions.entry(id).or_default();
        *latest = since.max(*latest);
        if locations.iter().all(|known| known.url != location.url) {
            locations.push(location.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_location_has_the_same_object_name() {
        for url in [
            "rbd://disk",
            "rbd://fsid/images/disk/snap",
            "file:///images/disk",
            "s3://access:se/cret@host/bucket/disk",
            "swift+config://ref1/glance/disk",
        ] {
            assert_eq!(object_name(url), "disk", "{url}");
        }
    }
}
