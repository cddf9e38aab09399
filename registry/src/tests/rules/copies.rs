//! Tests which changes workers may make to an image's copies.

use glimpse_base::Timestamp;
use glimpse_model::{
    copies::HOLDER,
    image::{Image, Location},
};

use crate::{
    cluster::{ClusterCommand, Duty},
    command::{Command, CopyCommand},
    outcome::{Outcome, Rejection},
    tests::{
        fixture::{Node, attributes, rejection},
        rules::data::{self, create_active_image},
    },
};

fn location_on(holder: &str) -> Location {
    Location {
        url: "file:///images/1".to_owned(),
        store: "local".to_owned(),
        metadata: [(HOLDER.to_owned(), holder.to_owned())].into(),
    }
}

fn set_copies_command(image: &Image, holders: &[&str], discarded: &[&str]) -> Command {
    let copies = Vec::from_iter(holders.iter().copied().map(location_on));
    Command::Copies(CopyCommand::Set {
        id: image.id,
        expected: image.version,
        locations: Vec::from_iter(Location::of_copies(&copies)),
        discarded: discarded.iter().copied().map(location_on).collect(),
    })
}

fn queued_deletes(node: &Node) -> Vec<String> {
    let queue = node.view().pending_deletes(0, 9).unwrap();
    Vec::from_iter(
        queue
            .iter()
            .map(|one| one.location.holder().unwrap().to_owned()),
    )
}

#[test]
fn concurrent_copy_removals_keep_one_copy() {
    let mut node = Node::new();
    let image = create_active_image(&mut node, &["file:///images/1"]);
    assert_eq!(
        node.run(set_copies_command(&image, &["a", "b", "c"], &[])),
        Outcome::Done
    );
    let image = node.view().image(image.id).unwrap().unwrap();
    assert_eq!(
        node.run(set_copies_command(&image, &["b", "c"], &["a"])),
        Outcome::Done
    );
    let late = rejection(node.run(set_copies_command(&image, &["a", "c"], &["b"])));
    assert!(matches!(late, Rejection::VersionConflict { .. }));
    assert_eq!(queued_deletes(&node), ["a"]);

    let image = node.view().image(image.id).unwrap().unwrap();
    assert_eq!(
        rejection(node.run(set_copies_command(&image, &[], &[]))),
        Rejection::LastLocation
    );
    let id = image.id;
    let expected = None;
    node.run(Command::DeleteImage { id, expected });
    assert_eq!(queued_deletes(&node), ["a", "b", "c"]);
}

#[test]
fn last_healthy_location_cannot_be_removed() {
    let mut node = Node::new();
    let image = create_active_image(&mut node, &["http://h/a", "http://h/b"]);
    let first = &image.locations[0];
    node.run(Command::Copies(CopyCommand::Set {
        id: image.id,
        expected: image.version,
        locations: image.locations_with(
            Some(first),
            Some(first.clone().with_defect(Some("missing"))),
        ),
        discarded: Vec::new(),
    }));
    let image = node.image(1);
    let without = |at| data::set_data_command(&image, None, |data| drop(data.locations.remove(at)));
    assert_eq!(rejection(node.run(without(1))), Rejection::LastLocation);
    assert!(matches!(node.run(without(0)), Outcome::Image(_)));
}

#[test]
fn image_without_data_gets_no_copies() {
    let mut node = Node::new();
    let image = node.create(1, attributes());
    let refused = rejection(node.run(set_copies_command(&image, &["a"], &[])));
    assert!(matches!(refused, Rejection::ForbiddenMove { .. }));
}

#[test]
fn only_lease_holder_completes_pending_deletes() {
    let mut node = Node::new();
    let image = create_active_image(&mut node, &["file:///images/1"]);
    node.run(set_copies_command(&image, &["b"], &["a"]));
    let duty = Duty {
        name: "reaper".to_owned(),
        node: 1,
        incarnation: 7,
        lease_until: Timestamp(1),
    };
    let stood_still = None;
    node.run(Command::Cluster(ClusterCommand::TakeDuty {
        duty,
        stood_still,
    }));
    let reaped = |incarnation| {
        Command::Copies(CopyCommand::Reaped {
            duty: "reaper".to_owned(),
            incarnation,
            sequences: vec![1],
        })
    };
    assert_eq!(rejection(node.run(reaped(6))), Rejection::DutyHeld);
    assert_eq!(queued_deletes(&node), ["a"]);
    assert_eq!(node.run(reaped(7)), Outcome::Done);
    assert!(queued_deletes(&node).is_empty());
}

#[test]
fn moving_copies_of_deleted_image_keeps_deletion_time() {
    let mut node = Node::new();
    let image = create_active_image(&mut node, &["file:///images/1"]);
    let set_kept = |image: &Image| {
        Command::Copies(CopyCommand::SetKept {
            id: image.id,
            expected: image.version,
            locations: vec![location_on("b")],
            discarded: vec![location_on("a")],
        })
    };
    assert_eq!(
        rejection(node.run(set_kept(&image))),
        Rejection::ImageNotFound
    );
    let id = image.id;
    let expected = None;
    node.run(Command::DelayDelete { id, expected });
    let kept = node.view().image(id).unwrap().unwrap();
    // `Set` must keep rejecting deleted images, so that logs of earlier releases replay with the same result.
    assert_eq!(
        rejection(node.run(set_copies_command(&kept, &["b"], &[]))),
        Rejection::ImageNotFound
    );
    assert_eq!(node.run(set_kept(&kept)), Outcome::Done);
    let healed = node.view().image(id).unwrap().unwrap();
    assert_eq!(
        (&healed.locations, healed.updated_at),
        (&vec![location_on("b")], kept.updated_at)
    );
    assert!(healed.is_deleted());
    let late = rejection(node.run(set_kept(&kept)));
    assert!(matches!(late, Rejection::VersionConflict { .. }));
    assert_eq!(queued_deletes(&node), ["a"]);
}
