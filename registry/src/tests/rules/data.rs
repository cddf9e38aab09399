//! Tests the command that atomically replaces the description of an image's data.

use glimpse_model::{
    image::{Image, Location},
    status::Status,
};

use crate::{
    command::{Command, ImageData},
    outcome::{Outcome, Rejection},
    tests::fixture::{Node, attributes, image, image_id, rejection},
};

fn location(url: &str) -> Location {
    Location {
        url: url.to_owned(),
        store: "web".to_owned(),
        metadata: std::collections::BTreeMap::new(),
    }
}

pub(super) fn set_data_command(
    now: &Image,
    quota: Option<u64>,
    change: impl FnOnce(&mut ImageData),
) -> Command {
    let mut data = ImageData::from_image(now);
    change(&mut data);
    Command::SetData {
        id: now.id,
        expected: now.version,
        attributes: now.attributes.clone(),
        data,
        quota,
    }
}

pub(super) fn create_active_image(node: &mut Node, urls: &[&str]) -> Image {
    let made = node.create(1, attributes());
    let command = set_data_command(&made, None, |data| {
        data.status = Status::Active;
        data.size = Some(10);
        data.locations = urls.iter().map(|url| location(url)).collect();
    });
    image(node.run(command))
}

#[test]
fn last_location_cannot_be_removed() {
    let mut node = Node::new();
    let before = create_active_image(&mut node, &["http://h/a", "http://h/b"]);
    let one = image(node.run(set_data_command(&before, None, |data| {
        data.locations.remove(0);
    })));
    assert_eq!(one.locations, [location("http://h/b")]);
    let none = set_data_command(&one, None, |data| data.locations.clear());
    assert_eq!(rejection(node.run(none)), Rejection::LastLocation);
    let queued = set_data_command(&one, None, |data| {
        data.status = Status::Queued;
        data.locations.clear();
    });
    let refused = Rejection::ForbiddenMove {
        from: Status::Active,
        to: Status::Queued,
    };
    assert_eq!(rejection(node.run(queued)), refused);
}

#[test]
fn removed_location_is_queued_for_deletion() {
    let mut node = Node::new();
    let before = create_active_image(&mut node, &["http://h/a", "http://h/b"]);
    node.run(set_data_command(&before, None, |data| {
        data.locations = vec![location("http://h/c"), location("http://h/b")];
    }));
    let queue = node.view().pending_deletes(0, 10).unwrap();
    let urls: Vec<_> = queue.iter().map(|row| row.location.url.as_str()).collect();
    assert_eq!(urls, ["http://h/a"]);
}

#[test]
fn each_location_counts_against_quota() {
    let mut node = Node::new();
    let before = create_active_image(&mut node, &["http://h/a"]);
    let more = |quota| {
        set_data_command(&before, quota, |data| {
            data.locations.push(location("http://h/b"))
        })
    };
    let refused = Rejection::StorageQuota {
        used: 10,
        requested: 10,
        limit: 19,
    };
    assert_eq!(rejection(node.run(more(Some(19)))), refused);
    let two = image(node.run(more(Some(20))));
    // Being over quota does not block a change that needs no more space.
    let fewer = set_data_command(&two, Some(0), |data| drop(data.locations.pop()));
    image(node.run(fewer));
    let deleted = Command::DeleteImage {
        id: image_id(1),
        expected: None,
    };
    assert_eq!(node.run(deleted), Outcome::Done);
}

#[test]
fn setting_image_data_requires_formats_and_current_version() {
    let mut node = Node::new();
    let mut bare = attributes();
    bare.disk_format = None;
    let made = node.create(1, bare);
    let command = |made: &Image| {
        set_data_command(made, None, |data| {
            data.status = Status::Importing;
            data.locations.push(location("http://h/a"));
        })
    };
    assert_eq!(rejection(node.run(command(&made))), Rejection::FormatsUnset);
    let mut stale = made.clone();
    stale.version += 7;
    let current = made.version;
    assert_eq!(
        rejection(node.run(command(&stale))),
        Rejection::VersionConflict { current }
    );
}
