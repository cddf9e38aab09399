//! Tests the commands that change an image's own record.

use std::collections::BTreeMap;

use glimpse_model::{image::Attributes, query::Scope, status::Status};

use super::{delete, update};
use crate::{
    command::Command,
    outcome::{CountedThing, Outcome, Rejection},
    tests::fixture::{Node, SECOND, attributes, finish, image, image_id, query, rejection},
};

#[test]
fn deleted_image_id_stays_reserved() {
    let mut node = Node::new();
    node.create(1, attributes());
    let again = Command::CreateImage {
        id: image_id(1),
        attributes: attributes(),
    };
    assert_eq!(rejection(node.run(again.clone())), Rejection::IdTaken);
    assert_eq!(node.run(delete(1)), Outcome::Done);
    assert_eq!(rejection(node.run(again)), Rejection::IdTaken);
    assert!(node.view().id_taken(image_id(1)).unwrap());
    assert_eq!(node.view().image(image_id(1)).unwrap(), None);
    assert_eq!(rejection(node.run(delete(1))), Rejection::ImageNotFound);
}

#[test]
fn created_at_increases_despite_clock_rollback() {
    let mut node = Node::new();
    let first = node.create(1, attributes());
    node.clock -= 500 * SECOND;
    let second = node.create(2, attributes());
    assert_eq!(second.created_at.0, first.created_at.0 + 1);
    assert_eq!((first.row, second.row), (0, 1));
}

#[test]
fn update_requires_current_version() {
    let mut node = Node::new();
    let made = node.create(1, attributes());
    assert_eq!(made.version, 1);
    let stale = update(&node, 1, |a| a.min_ram = 5);
    let changed = image(node.run(stale.clone()));
    assert_eq!((changed.version, changed.attributes.min_ram), (2, 5));
    assert_eq!(
        rejection(node.run(stale)),
        Rejection::VersionConflict { current: 2 }
    );
    assert_eq!(
        rejection(node.run(Command::DeleteImage {
            id: image_id(1),
            expected: Some(1),
        })),
        Rejection::VersionConflict { current: 2 }
    );
}

#[test]
fn any_command_can_require_image_version() {
    let mut node = Node::new();
    node.create(1, attributes());
    let share = || Command::AddMember {
        id: image_id(1),
        member: "m".to_owned(),
        quota: None,
    };
    image(node.run(update(&node, 1, |a| a.min_ram = 5)));
    let refused = node.run_with(share(), |envelope| {
        envelope.only_at = Some((image_id(1), 1))
    });
    assert_eq!(
        rejection(refused),
        Rejection::VersionConflict { current: 2 }
    );
    assert_eq!(node.view().members(image_id(1)).unwrap(), []);
    let shared = node.run_with(share(), |envelope| {
        envelope.only_at = Some((image_id(1), 2))
    });
    assert!(matches!(shared, Outcome::Member(_)));
}

#[test]
fn image_formats_are_frozen_once_upload_begins() {
    let mut node = Node::new();
    node.create(1, attributes());
    let vmdk = |a: &mut Attributes| a.disk_format = Some("vmdk".to_owned());
    image(node.run(update(&node, 1, vmdk)));
    node.begin(1, 1, 0);
    let raw = |a: &mut Attributes| a.disk_format = Some("raw".to_owned());
    assert_eq!(
        rejection(node.run(update(&node, 1, raw))),
        Rejection::FormatsFrozen
    );
    image(node.run(finish(1, 1, 1, None)));
    assert_eq!(
        rejection(node.run(update(&node, 1, raw))),
        Rejection::FormatsFrozen
    );
    image(node.run(update(&node, 1, |a| a.name = None)));
}

#[test]
fn protected_image_cannot_be_deleted() {
    let mut node = Node::new();
    let protected = Attributes {
        protected: true,
        ..attributes()
    };
    node.create(1, protected);
    assert_eq!(rejection(node.run(delete(1))), Rejection::Protected);
}

#[test]
fn delete_releases_image_storage() {
    let mut node = Node::new();
    let active = node.create_active(1, attributes(), 100);
    assert_eq!(node.view().usage("p").unwrap(), (100, 0));
    node.run(delete(1));
    let view = node.view();
    assert_eq!(view.usage("p").unwrap(), (0, 0));
    let pending = view.pending_deletes(0, 10).unwrap();
    assert_eq!(pending.len(), 1);
    assert_eq!(pending[0].location, active.locations[0]);
    assert_eq!(view.pending_deletes(pending[0].sequence, 10).unwrap(), []);
    let sequences = vec![pending[0].sequence, 77];
    node.run(Command::DataReaped { sequences });
    assert_eq!(node.view().pending_deletes(0, 10).unwrap(), []);
}

#[test]
fn set_status_only_toggles_deactivation() {
    let mut node = Node::new();
    node.create(1, attributes());
    let set = |to| Command::SetStatus {
        id: image_id(1),
        to,
    };
    assert_eq!(
        rejection(node.run(set(Status::Active))),
        Rejection::ForbiddenMove {
            from: Status::Queued,
            to: Status::Active,
        }
    );
    node.begin(1, 1, 0);
    let active = image(node.run(finish(1, 1, 1, None)));
    assert_eq!(image(node.run(set(Status::Active))), active);
    let off = image(node.run(set(Status::Deactivated)));
    assert_eq!(off.status, Status::Deactivated);
    assert!(off.version > active.version);
    assert_eq!(
        rejection(node.run(set(Status::Queued))),
        Rejection::ForbiddenMove {
            from: Status::Deactivated,
            to: Status::Queued,
        }
    );
    assert_eq!(image(node.run(set(Status::Active))).status, Status::Active);
}

#[test]
fn adding_tags_is_idempotent_within_quota() {
    let mut node = Node::new();
    node.create(1, attributes());
    let add = |tag: &str| Command::AddTag {
        id: image_id(1),
        tag: tag.to_owned(),
        quota: Some(1),
    };
    let remove = Command::RemoveTag {
        id: image_id(1),
        tag: "a".to_owned(),
    };
    assert_eq!(node.run(add("a")), Outcome::Done);
    let tagged = node.image(1);
    assert_eq!(tagged.version, 2);
    assert_eq!(node.run(add("a")), Outcome::Done);
    assert_eq!(node.image(1), tagged);
    assert_eq!(
        rejection(node.run(add("b"))),
        Rejection::CountQuota {
            what: CountedThing::Tag,
            attempted: 2,
            limit: 1,
        }
    );
    assert_eq!(node.run(remove.clone()), Outcome::Done);
    assert_eq!(rejection(node.run(remove)), Rejection::TagNotFound);
}

#[test]
fn null_properties_match_no_filter() {
    let mut node = Node::new();
    let mut properties = BTreeMap::new();
    properties.insert("a".to_owned(), None);
    properties.insert("b".to_owned(), Some(String::new()));
    node.create(
        1,
        Attributes {
            properties,
            ..attributes()
        },
    );
    let matches = |name: &str| {
        let filter = glimpse_model::query::Filter::Property(name.to_owned(), String::new());
        let query = glimpse_model::query::ListQuery {
            filters: vec![filter],
            ..query(Scope::Admin { project: None })
        };
        node.view().list(&query).unwrap().len()
    };
    assert_eq!((matches("a"), matches("b")), (0, 1));
}

#[test]
fn delayed_delete_is_reversible_until_completed() {
    let mut node = Node::new();
    node.create(1, attributes());
    node.begin(1, 1, 100);
    image(node.run(finish(1, 1, 100, None)));
    let delay = Command::DelayDelete {
        id: image_id(1),
        expected: None,
    };
    let restore = Command::RestoreImage { id: image_id(1) };
    let owner = attributes().owner.unwrap();
    assert_eq!(node.view().usage(&owner).unwrap(), (100, 0));
    assert_eq!(
        rejection(node.run(restore.clone())),
        Rejection::ImageNotFound
    );
    assert_eq!(node.run(delay.clone()), Outcome::Done);

    // The image is invisible to clients and does not count toward usage.
    let admin = Scope::Admin { project: None };
    let view = node.view();
    let deleted = view.image(image_id(1)).unwrap().unwrap();
    assert_eq!(deleted.status, Status::PendingDelete);
    assert!(!view.visible(&deleted, &admin).unwrap());
    assert!(view.list(&query(admin.clone())).unwrap().is_empty());
    assert_eq!(view.usage(&owner).unwrap(), (0, 0));
    assert_eq!(view.usage_counters(&owner).unwrap().images, 0);
    for refused in [delete(1), delay.clone()] {
        assert_eq!(rejection(node.run(refused)), Rejection::ImageNotFound);
    }
    let due = |node: &Node, until| node.view().pending_delete_images(until, 9).unwrap().len();
    assert_eq!(due(&node, deleted.updated_at), 0);
    assert_eq!(
        due(&node, glimpse_base::Timestamp(deleted.updated_at.0 + 1)),
        1
    );

    assert_eq!(node.run(restore), Outcome::Done);
    assert_eq!(node.view().usage(&owner).unwrap(), (100, 0));
    assert_eq!(node.view().list(&query(admin)).unwrap().len(), 1);
    assert!(node.view().pending_deletes(0, 9).unwrap().is_empty());

    // The final deletion queues the image's data for the reaper.
    assert_eq!(node.run(delay), Outcome::Done);
    let version = node.view().image(image_id(1)).unwrap().unwrap().version;
    let final_delete = Command::DeleteImage {
        id: image_id(1),
        expected: Some(version),
    };
    assert_eq!(node.run(final_delete), Outcome::Done);
    assert_eq!(node.view().image(image_id(1)).unwrap(), None);
    assert_eq!(node.view().pending_deletes(0, 9).unwrap().len(), 1);
}
