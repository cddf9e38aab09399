//! The internal records that list the images whose changes a database has lost, after a restored dump or a crash.
//!
//! Such a database is no evidence that an image's data is unused. The data therefore stays in place until an operator
//! confirms the restore, which removes these records. Nor is it evidence that an image may be shown to more projects, so
//! the changes that restricted access are made again.

use std::collections::BTreeSet;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Image, Member, MemberStatus, Visibility},
    status::Status,
};
use serde::Deserialize;

use crate::{
    Registry, Result, View,
    note::Note,
    record::{ImageRecord, Key, Record},
};

/// The key of a record that changes whenever a node continues on a database that has lost commits.
pub const WENT_BACK: &str = "database-went-back";

/// The key of the record with the time at which the registry last resumed its service after it may have lost holds, on
/// either backend. The value is a [`Timestamp`].
pub const LAST_LOSS: &str = "last-loss";

/// The key prefix of the holds, with which hosts keep an image's data for their guests.
pub const HOLDS: &str = "holds/";

/// The key prefix for images whose data the database no longer lists. The image's ID follows.
const LOST_DATA: &str = "lost-data/";
/// The key prefix for images that have lost any other change.
const LOST_CHANGE: &str = "lost-change/";
/// The key prefix for images whose access was restricted again.
const KEPT_RESTRICTION: &str = "kept-restriction/";

/// The reason that is given for a deletion that waits for the confirmation.
pub const REASON: &str = "the database has lost changes to this image, so its data is kept until you run \
    `glimpse restore --confirm`";

/// Returns true if nothing that belongs to the image may be deleted.
pub fn keeps_data(view: &View, id: ImageId) -> Result<bool> {
    Ok(view.note(&format!("{LOST_DATA}{id}"))?.is_some())
}

/// Returns the IDs of up to `limit` images that have lost changes, each with a description. Lost data comes first.
pub fn list(view: &View, limit: usize) -> Result<Vec<(String, String)>> {
    let mut found = view.notes_under(LOST_DATA, limit)?;
    for prefix in [LOST_CHANGE, KEPT_RESTRICTION] {
        found.extend(view.notes_under(prefix, limit.saturating_sub(found.len()))?);
    }
    Ok(found)
}

/// Removes the records of all images, and returns the number of those images.
pub async fn confirm(registry: &Registry) -> Result<usize> {
    let view = registry.read().await?;
    let mut keys = Vec::new();
    let mut images = BTreeSet::new();
    for prefix in [KEPT_RESTRICTION, LOST_CHANGE, LOST_DATA] {
        for (id, _) in view.notes_under(prefix, usize::MAX)? {
            keys.push(format!("{prefix}{id}"));
            images.insert(id);
        }
    }
    drop(view);

    for key in &keys {
        registry.put_note(key, None).await?;
    }
    Ok(images.len())
}

/// Compares an image as a node knew it, in `known`, with the database's current state. If the database has lost a
/// change, logs that and returns the record to store.
pub fn find(known: &View, current: &View, id: ImageId) -> Result<Option<(Key, Record)>> {
    let key = Key::Image(id);
    let Some(Record::Image(before)) = known.record_of(&key)? else {
        return Ok(None);
    };
    let after = current.record_of(&key)?;
    let after = after.as_ref().and_then(Record::image);
    let Some((prefix, loss)) = describe_loss(&before, after, known.time()) else {
        return Ok(None);
    };

    tracing::warn!(image.id = %id, loss, "the database has lost changes to an image");
    Ok(Some((
        Key::Note(format!("{prefix}{id}")),
        Record::Note(loss),
    )))
}

/// The part of a hold's record that a renewal changes.
#[derive(Deserialize)]
struct HoldTerm {
    until: Timestamp,
}

/// Returns true if `current` lacks a hold that is valid in `known`, or the latest renewal of one.
pub fn has_lost_hold(known: &View, current: &View) -> Result<bool> {
    for (name, before) in Note::<HoldTerm>::all_under(known, HOLDS)? {
        let after = Note::<HoldTerm>::new(format!("{HOLDS}{name}")).get(current)?;
        if before.until > known.time() && after.is_none_or(|after| after.until < before.until) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the records to store if the database has lost a change that restricted access to an image: the image with
/// that restriction, and a description for the operator.
pub fn restore_restrictions(
    known: &View,
    current: &View,
    id: ImageId,
) -> Result<Vec<(Key, Record)>> {
    let key = Key::Image(id);
    let (Some(Record::Image(before)), Some(Record::Image(mut after))) =
        (known.record_of(&key)?, current.record_of(&key)?)
    else {
        return Ok(Vec::new());
    };
    if describe_loss(&before, Some(&*after), known.time()).is_none() {
        return Ok(Vec::new());
    }

    let changes = restrict(&before, &mut after, known.time());
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    let note = Key::Note(format!("{KEPT_RESTRICTION}{id}"));
    Ok(vec![
        (key, Record::Image(after)),
        (note, Record::Note(changes.join(", and "))),
    ])
}

/// Takes from `after` all access that `before` did not give, and describes each change. The time of the image's last
/// update stays, because other nodes judge by it whether the database has lost what they know.
fn restrict(before: &ImageRecord, after: &mut ImageRecord, known_until: Timestamp) -> Vec<String> {
    let mut changes = Vec::new();
    let Some(new) = after.image.as_mut().filter(|new| !new.is_deleted()) else {
        return changes;
    };
    // No project could see a deleted image, and it may have been made private first.
    let old = before.image.as_ref().filter(|old| !old.is_deleted());
    let visibility = old.map_or(Visibility::Private, |old| old.attributes.visibility);

    // Visibilities are ordered from the widest to the narrowest.
    if visibility > new.attributes.visibility {
        changes.push(format!(
            "is kept {} instead of {}",
            visibility.as_str(),
            new.attributes.visibility.as_str()
        ));
        new.attributes.visibility = visibility;
    }
    let Some(old) = old else {
        return changes;
    };

    if old.status == Status::Deactivated && new.status == Status::Active {
        changes.push("is kept deactivated".to_owned());
        new.status = Status::Deactivated;
    }
    after.members.retain(|member| {
        let is_allowed = member.updated_at > known_until
            || before
                .members
                .iter()
                .any(|known| known.member_id == member.member_id);
        if !is_allowed {
            changes.push(format!("is not shared with {:?} again", member.member_id));
        }
        is_allowed
    });
    changes
}

/// Returns the key prefix and the description of what `after` has lost. A state that is newer than `before` has lost
/// nothing, because other nodes or Glance may have used the database since it went back. `known_until` is the time up to
/// which `before` is complete.
fn describe_loss(
    before: &ImageRecord,
    after: Option<&ImageRecord>,
    known_until: Timestamp,
) -> Option<(&'static str, String)> {
    let new = after.and_then(|after| after.image.as_ref());
    let Some(old) = &before.image else {
        let is_back = new?.updated_at <= before.deleted_at?;
        let loss = "exists again although it was deleted; its data may be gone";
        return is_back.then(|| (LOST_CHANGE, loss.to_owned()));
    };

    let deleted_at = after.and_then(|after| after.deleted_at);
    let changed_at = new.map(|new| new.updated_at).or(deleted_at);
    if changed_at > Some(old.updated_at) {
        return None;
    }

    let state = match new {
        Some(new) => format!("is {} as of an earlier time", new.status.as_str()),
        None if deleted_at.is_some() => "is deleted again".to_owned(),
        None => "is missing".to_owned(),
    };
    let loss = format!("{state}; it was {}", describe_image(old));
    if has_lost_data(old, new) {
        return Some((LOST_DATA, loss));
    }

    // Compare more than the times, because a record that is built again from its rows has only whole seconds.
    let is_earlier = changed_at < Some(old.updated_at)
        && new.is_none_or(|new| new.status != old.status || new.attributes != old.attributes);
    // A change of the members does not update the image.
    let members = after.map_or(&[][..], |after| &after.members);
    let has_earlier_members = member_states(members) != member_states(&before.members)
        && members
            .iter()
            .all(|member| member.updated_at <= known_until);
    (is_earlier || has_earlier_members).then_some((LOST_CHANGE, loss))
}

fn member_states(members: &[Member]) -> Vec<(&str, MemberStatus)> {
    let states = members
        .iter()
        .map(|member| (member.member_id.as_str(), member.status));
    states.collect()
}

/// Returns true if the data of `old` would count as unused, or be deleted with `new`.
fn has_lost_data(old: &Image, new: Option<&Image>) -> bool {
    let Some(new) = new else {
        return has_data(old);
    };
    if !old.locations.is_empty() {
        return new.locations.is_empty() || new.is_deleted() && !old.is_deleted();
    }
    has_data(old) && !has_data(new)
}

fn has_data(image: &Image) -> bool {
    let is_staged = image
        .import
        .as_ref()
        .is_some_and(|import| import.staged.is_some());
    is_staged || !image.locations.is_empty()
}

/// Returns what an operator needs to create the image again.
fn describe_image(image: &Image) -> String {
    let attributes = &image.attributes;
    let [name, owner, disk_format, container_format] = [
        &attributes.name,
        &attributes.owner,
        &attributes.disk_format,
        &attributes.container_format,
    ]
    .map(|value| value.as_deref().unwrap_or_default());
    format!(
        "{} and {}, with name {name:?}, owner {owner:?}, disk format {disk_format:?} and container format \
         {container_format:?}",
        image.status.as_str(),
        attributes.visibility.as_str()
    )
}
