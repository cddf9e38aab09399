//! Tests how events enter and leave the queue: settings, positions and bounds.

use glimpse_replication::StateMachine as _;

use super::delete;
use crate::{
    command::Command,
    events::{
        Event, EventCommand, EventSettings, Report,
        stored::{CHANGES, event_key},
    },
    tables::{self, META},
    tests::fixture::{Node, attributes, image_id, rejection},
};

pub(super) fn settings(destinations: &[&str]) -> EventSettings {
    EventSettings {
        destinations: destinations.iter().map(|&name| name.to_owned()).collect(),
        max_events: 100_000,
        max_bytes: 1 << 30,
        ..EventSettings::default()
    }
}

pub(super) fn node_recording_events(settings: EventSettings) -> Node {
    let mut node = Node::new();
    configure(&mut node, settings);
    node
}

fn configure(node: &mut Node, settings: EventSettings) {
    node.run(Command::Events(EventCommand::Configure(settings)));
}

pub(super) fn acknowledge(node: &mut Node, name: &str, sequence: u64) {
    let positions = vec![(name.to_owned(), sequence)];
    node.run(Command::Events(EventCommand::Acknowledge(positions)));
}

pub(super) fn events(node: &Node) -> Vec<Event> {
    node.view().events(0, usize::MAX, usize::MAX).unwrap()
}

fn sequences(node: &Node) -> Vec<u64> {
    events(node).iter().map(|event| event.sequence).collect()
}

/// Returns each destination's position, backlog and number of dropped events.
fn progress(node: &Node) -> Vec<(u64, u64, u64)> {
    let destinations = node.view().event_queue().unwrap().destinations.into_iter();
    Vec::from_iter(destinations.map(|destination| {
        (
            destination.position,
            destination.backlog,
            destination.dropped,
        )
    }))
}

fn create(node: &mut Node, ids: std::ops::RangeInclusive<u128>) {
    for id in ids {
        node.create(id, attributes());
    }
}

fn record_reports(node: &mut Node, count: usize, lost: u64) {
    let reports = vec![Report::failed_upload(image_id(1), "why"); count];
    let reports = reports.into_iter().map(Into::into).collect();
    node.run(Command::Events(EventCommand::Record { reports, lost }));
}

#[test]
fn no_event_is_stored_while_recording_is_off() {
    let mut node = Node::new();
    node.create_active(1, attributes(), 4);
    record_reports(&mut node, 1, 1);
    acknowledge(&mut node, "a", 1);
    assert!(node.view().notes_under("", 9).unwrap().is_empty());
}

#[test]
fn repeated_or_rejected_command_records_no_event() {
    let mut node = node_recording_events(settings(&["a"]));
    create(&mut node, 1..=1);
    for _ in 0..2 {
        let entry = node.entry(900, delete(1));
        node.store.apply(&[entry]).unwrap();
    }
    rejection(node.run(delete(1)));
    assert_eq!(sequences(&node), [1, 2]);
}

#[test]
fn same_log_yields_same_events() {
    let [first, second] = [(); 2].map(|()| {
        let mut node = node_recording_events(settings(&["a"]));
        node.create_active(1, attributes(), 4);
        events(&node)
    });
    assert_eq!(first, second);
    let ids = std::collections::BTreeSet::from_iter(first.iter().map(|event| event.id));
    assert_eq!(ids.len(), 6);
}

#[test]
fn repeated_event_report_keeps_message_id() {
    let mut node = node_recording_events(settings(&["a"]));
    record_reports(&mut node, 1, 0);
    record_reports(&mut node, 1, 0);
    let events = events(&node);
    assert_eq!(events[0].id, events[1].id);
    assert_eq!(events[0].payload, "\"why\"");
}

#[test]
fn event_stays_until_all_destinations_acknowledge() {
    let mut node = node_recording_events(settings(&["a", "b"]));
    create(&mut node, 1..=3);
    acknowledge(&mut node, "a", 99);
    acknowledge(&mut node, "unknown", 3);
    assert_eq!(progress(&node), [(3, 0, 0), (0, 3, 0)]);
    let oldest = node.view().event_queue().unwrap().destinations[1].oldest;
    assert_eq!(oldest, Some(node.image(1).created_at));

    acknowledge(&mut node, "b", 2);
    acknowledge(&mut node, "b", 1);
    assert_eq!(progress(&node), [(3, 0, 0), (2, 1, 0)]);
    assert_eq!(sequences(&node), [3]);
    assert_eq!(
        node.view().notes_under("events/changes/", 9).unwrap().len(),
        1
    );
    assert_eq!(node.audit_findings(), []);
}

#[test]
fn destinations_retain_events_only_while_configured() {
    let mut node = node_recording_events(settings(&["a"]));
    create(&mut node, 1..=2);
    configure(&mut node, settings(&["a", "b"]));
    create(&mut node, 3..=3);
    assert_eq!(progress(&node), [(0, 3, 0), (2, 1, 0)]);
    configure(&mut node, settings(&["b"]));
    assert_eq!(sequences(&node), [3]);
}

#[test]
fn full_queue_drops_oldest_events() {
    let mut node = node_recording_events(EventSettings {
        max_events: 2,
        ..settings(&["a", "b"])
    });
    create(&mut node, 1..=2);
    acknowledge(&mut node, "a", 2);
    create(&mut node, 3..=5);
    assert_eq!(sequences(&node), [4, 5]);
    assert_eq!(progress(&node), [(3, 2, 1), (3, 2, 3)]);

    acknowledge(&mut node, "b", 5);
    record_reports(&mut node, 3, 10);
    assert_eq!(sequences(&node), [7, 8]);
    assert_eq!(progress(&node), [(6, 2, 14), (6, 2, 14)]);
}

fn record_downloads(node: &mut Node, count: usize) {
    let report = Report::download(&node.image(1), None, None, 4, true);
    let reports = vec![report; count].into_iter().map(Into::into).collect();
    node.run(Command::Events(EventCommand::Record { reports, lost: 0 }));
}

#[test]
fn download_flood_displaces_only_download_events() {
    let mut node = node_recording_events(EventSettings {
        max_events: 3,
        ..settings(&["down", "up"])
    });
    create(&mut node, 1..=2);
    for _ in 0..10 {
        record_downloads(&mut node, 2);
        acknowledge(&mut node, "up", u64::MAX);
    }
    create(&mut node, 3..=3);
    record_downloads(&mut node, 1);
    assert_eq!(sequences(&node), [1, 2, 21, 22, 23, 24]);
    assert_eq!(progress(&node), [(0, 6, 18), (22, 2, 0)]);
    let page = node.view().events(1, 3, usize::MAX).unwrap();
    assert!(page.iter().map(|event| event.sequence).eq([2, 21, 22]));

    acknowledge(&mut node, "down", 2);
    assert_eq!(progress(&node), [(20, 4, 18), (22, 2, 0)]);
    acknowledge(&mut node, "down", 23);
    acknowledge(&mut node, "up", 23);
    assert_eq!(sequences(&node), [24]);
    assert_eq!(progress(&node), [(23, 1, 18), (23, 1, 0)]);
}

#[test]
fn download_events_have_separate_byte_limit() {
    let mut node = node_recording_events(EventSettings {
        max_bytes: 2000,
        ..settings(&["a"])
    });
    create(&mut node, 1..=2);
    record_downloads(&mut node, 100);
    assert_eq!(sequences(&node)[..2], [1, 2]);
    assert!(node.view().event_queue().unwrap().bytes <= 4000);
}

#[test]
fn event_lost_to_damage_is_skipped() {
    let mut node = node_recording_events(settings(&["a"]));
    create(&mut node, 1..=5);
    let key = tables::note_key(&event_key(CHANGES, 3));
    node.store
        .modify_state_directly(|state| state.put_row(META, &key, None));
    acknowledge(&mut node, "a", 1);
    assert_eq!(sequences(&node), [2, 4, 5]);
    acknowledge(&mut node, "a", 4);
    assert_eq!(progress(&node), [(4, 1, 0)]);
}

#[test]
fn event_queue_respects_byte_limits() {
    let mut node = node_recording_events(EventSettings {
        max_bytes: 2000,
        ..settings(&["a"])
    });
    create(&mut node, 1..=20);
    let view = node.view();
    let stored = view.notes_under("events/changes/", 99).unwrap();
    let bytes: usize = stored.iter().map(|(_, text)| text.len()).sum();
    assert!((1000..=2000).contains(&bytes), "{bytes}");
    assert_eq!(view.event_queue().unwrap().bytes, bytes as u64);
    assert_eq!(view.events(0, 99, 1).unwrap().len(), 1);
    assert_eq!(view.events(19, 99, 1).unwrap()[0].sequence, 20);
}

#[test]
fn disabled_event_types_are_not_recorded() {
    let disabled = ["image.update", "image.member", "image.upl"];
    let mut node = node_recording_events(EventSettings {
        disabled: disabled.map(str::to_owned).into(),
        ..settings(&["a"])
    });
    node.create_active(1, attributes(), 4);
    node.run(super::add_member(1, "q"));
    let types = Vec::from_iter(events(&node).into_iter().map(|event| event.event_type));
    assert_eq!(
        types.join(" "),
        "image.create image.prepare image.upload image.activate"
    );
}

#[test]
fn long_event_backlog_is_removed_incrementally() {
    let mut node = node_recording_events(settings(&["a"]));
    record_reports(&mut node, 3000, 0);
    configure(&mut node, EventSettings::default());
    assert_eq!(node.view().event_queue().unwrap().events, 3000 - 2048);
    create(&mut node, 1..=1);
    acknowledge(&mut node, "a", 0);
    let left = node.view().notes_under("", 9).unwrap();
    assert_eq!(
        left,
        [("events/changes-span".to_owned(), "3000 3000 0".to_owned())]
    );

    configure(&mut node, settings(&["a"]));
    create(&mut node, 2..=2);
    assert_eq!(sequences(&node), [3001]);
}

#[test]
fn event_queue_continues_after_snapshot_install() {
    let mut node = node_recording_events(settings(&["a"]));
    create(&mut node, 1..=2);
    let snapshot = node.store.snapshot().unwrap();
    let mut other = Node::new();
    other.store.restore(node.index, &*snapshot).unwrap();
    other.index = node.index;
    create(&mut node, 3..=3);
    create(&mut other, 3..=3);
    assert_eq!(sequences(&other), [1, 2, 3]);
    assert_eq!(events(&other), events(&node));
}
