//! The state of a catalog entry: its images and its history.
//!
//! A *candidate* is a private image that has never been published. One request publishes it and gives it the next
//! serial number, which makes it a *version*. The version with the highest number that is not withdrawn is the current
//! one. All others are then *retired*: renamed and hidden.
//!
//! Any user can copy the tag and the properties, so an image counts only if its project does (`owners.rs`).

use std::collections::{BTreeMap, BTreeSet};

use glimpse_client::{Client, escape};
use serde_json::{Value, json};

use super::{
    builds::KnownBuild, file::Entry, history::History, owners::update_owners,
    settings::inherited_fields,
};
use crate::{image::id, json::text, output::CommandError};

/// The tag of the catalog's images. A server's snapshot inherits properties, but no tags.
pub(super) const TAG: &str = "managed_by_glimpse";
/// The property with the name of the catalog entry.
pub(super) const ENTRY: &str = "glimpse_catalog";
/// The property with the digest of the upstream file. openstack-image-manager uses the same name.
pub(super) const CHECKSUM: &str = "upstream_checksum";
/// The property with the time of the checksum file's signature.
pub(super) const SIGNED_AT: &str = "glimpse_catalog_signed_at";
/// The property with the time at which the version was last hidden.
pub(super) const HIDDEN_AT: &str = "glimpse_catalog_hidden_at";
/// The property of a version whose rotation is unfinished. Its value is the action that began the rotation.
pub(super) const PENDING: &str = "glimpse_catalog_pending";
/// The property with the settings that the catalog file last gave the version.
pub(super) const SETTINGS: &str = "glimpse_catalog_settings";
pub(super) const SERIAL: &str = "glimpse_catalog_serial";
/// The property with the digests of the builds that were rolled back. Each new version inherits it.
const SKIPPED: &str = "glimpse_catalog_skipped";

/// The property of a version that was published or retired while the entry had a history.
pub(super) const HAS_HISTORY: &str = "glimpse_catalog_has_history";

pub(super) struct Versions {
    pub(super) name: String,
    /// The versions, highest serial number first. Those that were withdrawn may no longer be public.
    pub(super) published: Vec<Value>,
    pub(super) history: History,
}

impl Versions {
    /// Reads the entry's state, and adds the versions that the history lacks to it. A rollback has no `entry`.
    pub(super) async fn load(
        client: &Client,
        name: &str,
        entry: Option<&Entry>,
        is_dry_run: bool,
    ) -> Result<Self, CommandError> {
        let mut history = History::load(client, name, is_dry_run).await?;
        // Another run may hide an image between the two requests.
        let mut images = BTreeMap::new();
        for filter in ["visibility=all", "visibility=all&os_hidden=true"] {
            for image in list_catalog_entry_images(client, name, filter).await? {
                images.insert(id(&image).to_owned(), image);
            }
        }
        // A build is recorded before it is published, and a run can be interrupted in between.
        history
            .builds_mut()
            .retain(|build| !images.get(&build.image).is_some_and(is_candidate));

        let mut published = Vec::from_iter(images.into_values());
        published.retain(|image| serial_number(image).is_some());
        published.sort_by(|a, b| (serial_number(b), id(b)).cmp(&(serial_number(a), id(a))));

        update_owners(client, name, entry, &mut history, &published, is_dry_run).await?;
        let mut versions = Self {
            name: name.to_owned(),
            published: Vec::new(),
            history,
        };
        versions.take_owned(published);
        Ok(versions)
    }

    /// Takes the images of the history's projects as versions, and adds to the history what it lacks of them.
    fn take_owned(&mut self, mut images: Vec<Value>) {
        images.retain(|image| self.history.owners.contains(text(&image["owner"])));

        // Each change to the history drops its index, so all lookups come first.
        let mut unknown = Vec::new();
        for image in &images {
            if self.history.find_by_image(id(image)).is_none() {
                unknown.push(KnownBuild::from_image(image));
            }
        }
        let builds = self.history.builds_mut();
        builds.extend(unknown);
        builds.sort_by_key(|build| build.serial);

        for image in &images {
            self.history.is_required |= image[HAS_HISTORY].is_string();
            let skipped = text(&image[SKIPPED]).split_whitespace();
            self.history
                .skipped_mut()
                .extend(skipped.map(str::to_owned));
        }
        self.published.extend(images);
        self.published
            .sort_by(|a, b| (serial_number(b), id(b)).cmp(&(serial_number(a), id(a))));
    }

    pub(super) fn build_of(&self, image: &Value) -> KnownBuild {
        let known = self.history.find_by_image(id(image)).cloned();
        known.unwrap_or_else(|| KnownBuild::from_image(image))
    }

    /// Returns whether the catalog, and not the operator, has renamed and hidden a version.
    pub(super) fn is_retired(&self, image: &Value) -> bool {
        image["os_hidden"] == true && image["name"] != self.name && image[HIDDEN_AT].is_string()
    }

    /// Returns the name that a version gets when it is retired, without the number that makes it unique.
    pub(super) fn dated_name(&self, image: &Value) -> String {
        format!("{} {}", self.name, build_date(image).replace('-', ""))
    }

    pub(super) fn has_dated_name(&self, image: &Value) -> bool {
        text(&image["name"]).starts_with(&self.dated_name(image))
    }

    /// Returns whether a version may become the current one again.
    pub(super) fn is_usable(&self, image: &Value) -> bool {
        let build = self.build_of(image);
        image["visibility"] == "public"
            && image["status"] == "active"
            && !self.history.is_rolled_back(&build)
            && self
                .history
                .find_known(&build)
                .is_none_or(|latest| latest.image == build.image)
    }

    /// Returns the current version, which the operator may have deactivated or hidden. There is none if it was deleted
    /// or is no longer public.
    pub(super) fn current(&self) -> Option<&Value> {
        self.published.iter().find(|image| {
            // An old version that the operator has made visible still has its dated name. The time alone proves
            // nothing, because release 8cb8618e left it on a version that it restored.
            let was_replaced = self.is_retired(image)
                || (image[HIDDEN_AT].is_string() && self.has_dated_name(image));
            image["visibility"] == "public"
                && !was_replaced
                && !self.history.is_rolled_back(&self.build_of(image))
        })
    }

    pub(super) fn next_serial(&self) -> u64 {
        let recorded = self.history.builds().iter().map(|build| build.serial);
        let serials = recorded.chain(self.published.iter().filter_map(serial_number));
        serials.max().unwrap_or(0).saturating_add(1)
    }

    /// Returns the fields that make an image the current version, and that mark the build `rolled_back`. A hidden image
    /// stays hidden until the rotation ends.
    pub(super) fn fields_to_publish(
        &self,
        entry: Option<&Entry>,
        image: &Value,
        action: &str,
        rolled_back: Option<&str>,
    ) -> Value {
        let mut fields = Value::Object(inherited_fields(entry, self, image));
        fields["name"] = self.name.as_str().into();
        fields["visibility"] = "public".into();
        fields[PENDING] = action.into();
        fields[SERIAL] = self.next_serial().to_string().into();
        if self.history.is_stored() {
            fields[HAS_HISTORY] = "true".into();
        }
        if self.current().is_some() {
            fields["os_hidden"] = true.into();
        }
        if image[HIDDEN_AT].is_string() {
            fields[HIDDEN_AT] = Value::Null;
        }
        if image["os_purpose"] == "oldgeneric" {
            fields["os_purpose"] = "generic".into();
        }

        let mut skipped = BTreeSet::from_iter(self.history.skipped().iter().map(String::as_str));
        skipped.extend(rolled_back);
        // Once a version is retired, its record no longer shows that the operator had hidden it.
        let hidden = self
            .current()
            .filter(|current| current["os_hidden"] == true && current[PENDING].is_null());
        skipped.extend(hidden.and_then(|current| current[CHECKSUM].as_str()));
        if !skipped.is_empty() {
            fields[SKIPPED] = Vec::from_iter(skipped).join(" ").into();
        }
        fields
    }

    /// Takes the new record of the current version.
    pub(super) fn set_current(&mut self, image: Value) {
        let skipped = text(&image[SKIPPED]).split_whitespace();
        self.history
            .skipped_mut()
            .extend(skipped.map(str::to_owned));
        self.published.retain(|other| id(other) != id(&image));
        self.published.insert(0, image);
    }
}

pub(super) fn serial_number(image: &Value) -> Option<u64> {
    text(&image[SERIAL]).parse().ok()
}

pub(super) fn build_date(image: &Value) -> &str {
    text(&image["image_build_date"]).get(..10).unwrap_or("old")
}

pub(super) fn is_candidate(image: &Value) -> bool {
    image["visibility"] == "private" && image[SERIAL].is_null()
}

pub(super) fn candidate_record(name: &str) -> Value {
    json!({
        "name": format!("{name} (unpublished)"),
        "visibility": "private",
        "os_hidden": true,
        "tags": [TAG],
        ENTRY: name,
    })
}

/// Lists the candidates of an entry that belong to `owner`.
pub(super) async fn list_unpublished_images(
    client: &Client,
    name: &str,
    owner: &Value,
) -> Result<Vec<Value>, CommandError> {
    let mut images =
        list_catalog_entry_images(client, name, "visibility=private&os_hidden=true").await?;
    images.retain(|image| image["owner"] == *owner && is_candidate(image));
    Ok(images)
}

async fn list_catalog_entry_images(
    client: &Client,
    name: &str,
    filter: &str,
) -> Result<Vec<Value>, CommandError> {
    let path = format!("/v2/images?tag={TAG}&{ENTRY}={}&{filter}", escape(name));
    let mut images = client.list(&path, "images", usize::MAX).await?;
    // A database may compare without regard to case.
    images.retain(|image| image[ENTRY] == name);
    Ok(images)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    /// Returns how many builds are read to load that many versions, and to judge each as pruning and rollback do.
    fn count_builds_read(count: usize) -> usize {
        let mut images = Vec::new();
        for serial in 1..=count {
            // Every other version is rolled back.
            images.push(json!({
                "id": serial.to_string(), "name": "Demo", "owner": "admin", "visibility": "public", "status": "active",
                SERIAL: serial.to_string(), CHECKSUM: serial.to_string(), SKIPPED: (2 * serial).to_string(),
            }));
        }
        let mut versions = Versions {
            name: "Demo".to_owned(),
            published: Vec::new(),
            history: History::default(),
        };
        versions.history.owners.insert("admin".to_owned());
        versions.take_owned(images);

        let usable = versions
            .published
            .iter()
            .filter(|image| versions.is_usable(image));
        assert_eq!(usable.count(), count / 2);
        assert_eq!(id(versions.current().unwrap()), (count - 1).to_string());
        versions.history.builds_read.load(Ordering::Relaxed)
    }

    #[test]
    fn work_is_linear_in_the_number_of_builds() {
        assert_eq!(count_builds_read(1000), 10 * count_builds_read(100));
    }
}
