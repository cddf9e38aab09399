//! Tests of setting the registry's time back.

use glimpse_base::Timestamp;

use crate::{
    command::Command,
    testing::{attributes, begin},
    tests::fixture::{Node, SECOND},
};

fn rewind(to: u64) -> Command {
    Command::Rewind { to: Timestamp(to) }
}

#[test]
fn rewind_redates_all_future_records_before_it_lowers_the_time() {
    let mut node = Node::new();
    let old = node.create(1, attributes());
    let (now, future) = (2_000 * SECOND, 9_000 * SECOND);
    node.clock = future;
    for id in 2..300 {
        node.create(id, attributes());
    }
    node.run(begin(2, 1, 0, None, Timestamp(future + 60 * SECOND)));

    node.clock = now;
    node.run(rewind(now));
    assert!(node.view().time().0 > future);
    node.run(rewind(now));
    assert_eq!(node.view().time().0, now);

    // A registry that is not ahead stays as it is.
    node.run(rewind(0));
    assert_eq!(node.image(1), old);
    for image in (2..300).map(|id| node.image(id)) {
        assert_eq!((image.created_at.0, image.updated_at.0), (now, now));
    }
    let lease = node.image(2).upload.unwrap().lease_until;
    assert_eq!(lease.since(Timestamp(now)).as_secs(), 59);
    assert!(node.audit_findings().is_empty());
}
