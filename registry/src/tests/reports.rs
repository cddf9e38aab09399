//! Tests how a running registry stores its event settings and writes the reports in its memory.

use std::{sync::Arc, time::Duration};

use glimpse_base::formats::FEATURES;
use glimpse_model::events::IMAGE_SEND;
use glimpse_replication::testing::HostClock;

use super::{
    fixture::{attributes, image_id},
    handle,
};
use crate::{
    Error, Registry,
    cluster::Node,
    events::{EventSettings, Report},
    outcome::Rejection,
    registry::reports::MAX_WAITING_REPORTS,
    testing::cluster_node,
};

fn settings() -> EventSettings {
    EventSettings {
        destinations: ["a".to_owned()].into(),
        max_events: 100_000,
        max_bytes: 1 << 30,
        ..EventSettings::default()
    }
}

fn open(dir: &tempfile::TempDir) -> Registry {
    let mut config = handle::settings(dir.path(), 1);
    // The smallest limit that a configuration allows. A full batch of reports exceeds it.
    config.replication.max_command_bytes = 64 << 10;
    Registry::open(config, Arc::new(HostClock::default())).unwrap()
}

fn event_types(registry: &Registry) -> String {
    let events = registry.read_local().events(0, 99, usize::MAX).unwrap();
    Vec::from_iter(events.into_iter().map(|event| event.event_type)).join(" ")
}

#[tokio::test]
async fn download_event_precedes_next_change() {
    let dir = tempfile::tempdir().unwrap();
    let registry = open(&dir);
    let id = image_id(1);
    assert!(!registry.records_event(IMAGE_SEND));
    registry.require_event_settings(settings(), Vec::new());
    let image = registry.create_image(id, attributes()).await.unwrap();
    registry.report(Report::download(&image, Some("q"), None, 4, true));
    assert_eq!(event_types(&registry), "image.create");

    let guarded = registry.with_expected_version(id, image.version);
    guarded.delete_image(id, None).await.unwrap();
    assert_eq!(
        event_types(&registry),
        "image.create image.send image.delete"
    );

    let off = registry.configure_events(EventSettings::default());
    off.await.unwrap();
    assert_eq!(registry.event_settings(), None);
    assert_eq!(event_types(&registry), "");
    registry.stop().await.unwrap();
}

#[tokio::test]
async fn events_beyond_buffer_limit_count_as_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let registry = open(&dir);
    registry.require_event_settings(settings(), Vec::new());
    for _ in 0..MAX_WAITING_REPORTS + 3 {
        registry.report(Report::failed_upload(image_id(1), &"x".repeat(100)));
    }
    let writer = tokio::spawn(registry.clone().write_reports());
    let last = registry.wait_for_event(MAX_WAITING_REPORTS as u64 - 1);
    let deadline = Duration::from_secs(60);
    tokio::time::timeout(deadline, last).await.unwrap();
    let view = registry.read_local();
    let queue = view.event_queue().unwrap();
    assert_eq!(queue.last, MAX_WAITING_REPORTS as u64);
    assert_eq!(queue.destinations[0].dropped, 3);
    assert!(view.applied_index() < 100);
    writer.abort();
    registry.stop().await.unwrap();
}

#[tokio::test]
async fn shutdown_flushes_buffered_events() {
    let dir = tempfile::tempdir().unwrap();
    let registry = open(&dir);
    registry.configure_events(settings()).await.unwrap();
    registry.report(Report::failed_upload(image_id(1), "why"));
    registry.stop().await.unwrap();
    assert_eq!(event_types(&registry), "image.upload");
}

#[tokio::test]
async fn low_stored_feature_level_holds_back_only_future_commands() {
    let dir = tempfile::tempdir().unwrap();
    let registry = open(&dir);
    registry.require_feature_level(FEATURES).await.unwrap();
    let old = Node {
        features: 1,
        ..cluster_node(1)
    };
    registry.put_node(old, false).await.unwrap();

    registry.require_event_settings(settings(), Vec::new());
    let id = image_id(1);
    registry.create_image(id, attributes()).await.unwrap();
    assert_eq!(event_types(&registry), "image.create");
    registry.put_note("key", None).await.unwrap();

    let refused = registry.require_feature_level(FEATURES).await;
    assert!(matches!(
        refused,
        Err(Error::Rejected(Rejection::NodeTooOld))
    ));
    registry.put_node(cluster_node(1), false).await.unwrap();
    registry.require_feature_level(FEATURES).await.unwrap();
    registry.stop().await.unwrap();
}
