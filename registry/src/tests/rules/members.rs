//! Tests image sharing and visibility.

use glimpse_model::{
    image::{Attributes, MemberStatus, Visibility},
    query::{MemberFilter, Scope, VisibilityFilter},
};
use glimpse_replication::StateMachine as _;

use super::{add_member, update};
use crate::{
    command::Command,
    outcome::{CountedThing, Outcome, Rejection},
    tables::{MEMBERS, member_key},
    tests::fixture::{Node, attributes, image, image_id, member, query, rejection},
};

#[test]
fn member_changes_leave_image_record_unchanged() {
    let mut node = Node::new();
    let before = node.create(1, attributes());
    let added = member(node.run(add_member(1, "q")));
    assert_eq!(added.status, MemberStatus::Pending);
    assert_eq!(
        rejection(node.run(add_member(1, "q"))),
        Rejection::MemberExists
    );
    member(node.run(add_member(1, "r")));
    assert_eq!(
        rejection(node.run(add_member(1, "s"))),
        Rejection::CountQuota {
            what: CountedThing::Member,
            attempted: 3,
            limit: 2,
        }
    );
    let accept = |project: &str| Command::SetMemberStatus {
        id: image_id(1),
        member: project.to_owned(),
        status: MemberStatus::Accepted,
    };
    let accepted = member(node.run(accept("q")));
    assert_eq!(accepted.status, MemberStatus::Accepted);
    assert!(accepted.updated_at > accepted.created_at);
    assert_eq!(rejection(node.run(accept("s"))), Rejection::MemberNotFound);
    assert_eq!(node.image(1), before);
    // Members are kept when the visibility changes.
    image(node.run(update(&node, 1, |a| a.visibility = Visibility::Private)));
    assert_eq!(node.view().members(image_id(1)).unwrap().len(), 2);
    assert_eq!(
        rejection(node.run(add_member(1, "s"))),
        Rejection::NotShared
    );
    let remove = Command::RemoveMember {
        id: image_id(1),
        member: "q".to_owned(),
    };
    assert_eq!(node.run(remove.clone()), Outcome::Done);
    assert_eq!(rejection(node.run(remove)), Rejection::MemberNotFound);
    assert_eq!(node.view().member(image_id(1), "q").unwrap(), None);
    assert!(node.view().member(image_id(1), "r").unwrap().is_some());
}

fn add_numbered_member(number: u64, quota: u64) -> Command {
    Command::AddMember {
        id: image_id(1),
        member: format!("project-{number}"),
        quota: Some(quota),
    }
}

/// Returns the number of members that the quota check counts for image 1.
fn counted_members(node: &mut Node) -> u64 {
    let rejected = rejection(node.run(add_numbered_member(u64::MAX, 0)));
    let Rejection::CountQuota { attempted, .. } = rejected else {
        panic!("{rejected:?}");
    };
    attempted - 1
}

#[test]
fn adding_member_reads_no_other_members() {
    let mut node = Node::new();
    let row = node.create(1, attributes()).row;
    for number in 0..100 {
        member(node.run(add_numbered_member(number, 101)));
    }
    // Decoding the first of these rows would fail, and counting again would miss the second.
    node.store.modify_state_directly(|state| {
        state.put_row(MEMBERS, &member_key(row, "project-0"), Some(vec![0]));
        state.put_row(MEMBERS, &member_key(row, "project-1"), None);
    });
    member(node.run(add_numbered_member(100, 101)));
    assert_eq!(counted_members(&mut node), 101);
}

#[test]
fn member_quota_count_stays_accurate() {
    let mut node = Node::new();
    let id = image_id(1);
    node.create(1, attributes());
    for number in 0..50 {
        member(node.run(add_numbered_member(number, 50)));
    }
    let (index, snapshot) = (node.store.applied_index(), node.store.snapshot().unwrap());
    let member = "project-0".to_owned();
    node.run(Command::SetMemberStatus {
        id,
        member: member.clone(),
        status: MemberStatus::Accepted,
    });
    assert_eq!(counted_members(&mut node), 50);
    node.run(Command::RemoveMember { id, member });
    assert_eq!(counted_members(&mut node), 49);
    node.store.restore(index, &*snapshot).unwrap();
    assert_eq!(counted_members(&mut node), 50);
}

/// Checks, for each visibility, what another project can get by id and what it can list.
#[test]
fn image_access_follows_visibility_rules() {
    let mut node = Node::new();
    let visibilities = [
        Visibility::Private,
        Visibility::Shared,
        Visibility::Community,
        Visibility::Public,
    ];
    for (id, visibility) in (1..).zip(visibilities) {
        node.create(
            id,
            Attributes {
                visibility,
                ..attributes()
            },
        );
    }
    let other = Scope::Project("q".to_owned());
    let seen = |node: &Node| -> Vec<u128> {
        (1..=4)
            .filter(|id| node.view().visible(&node.image(*id), &other).unwrap())
            .collect()
    };
    let listed = |node: &Node, visibility, member| -> Vec<u128> {
        let query = glimpse_model::query::ListQuery {
            visibility,
            member,
            ..query(other.clone())
        };
        let page = node.view().list(&query).unwrap();
        page.iter()
            .map(|image| u128::from_be_bytes(image.id.0))
            .collect()
    };
    let default = |node: &Node| {
        listed(
            node,
            VisibilityFilter::Default,
            MemberFilter::Only(MemberStatus::Accepted),
        )
    };
    assert_eq!(seen(&node), [3, 4]);
    assert_eq!(default(&node), [4]);
    assert_eq!(
        listed(&node, VisibilityFilter::All, MemberFilter::All),
        [4, 3]
    );
    let community = VisibilityFilter::Only(Visibility::Community);
    assert_eq!(listed(&node, community, MemberFilter::All), [3]);
    node.run(add_member(2, "q"));
    assert_eq!(seen(&node), [2, 3, 4]);
    assert_eq!(default(&node), [4]);
    let pending = MemberFilter::Only(MemberStatus::Pending);
    assert_eq!(listed(&node, VisibilityFilter::Default, pending), [4, 2]);
    node.run(Command::SetMemberStatus {
        id: image_id(2),
        member: "q".to_owned(),
        status: MemberStatus::Accepted,
    });
    assert_eq!(default(&node), [4, 2]);
    let shared = VisibilityFilter::Only(Visibility::Shared);
    assert_eq!(listed(&node, shared, MemberFilter::All), [2]);
    // The owner lists all its images. A member loses access once the image is no longer shared.
    let own = node
        .view()
        .list(&query(Scope::Project("p".to_owned())))
        .unwrap();
    assert_eq!(own.len(), 4);
    image(node.run(update(&node, 2, |a| a.visibility = Visibility::Private)));
    assert_eq!(seen(&node), [3, 4]);
    assert_eq!(default(&node), [4]);
    // An image without an owner is visible to everyone, but not listed.
    image(node.run(update(&node, 1, |a| a.owner = None)));
    assert_eq!(seen(&node), [1, 3, 4]);
    assert_eq!(default(&node), [4]);
}
