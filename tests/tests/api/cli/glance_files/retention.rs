//! Tests that a node on Glance's files deletes nothing sooner than Glance would.

use std::fs;

use glimpse_tests::{glimpse, wait_until};
use serde_json::{Value, json};

use super::{CONFIG, Host};

const DELAYED: &str = "[DEFAULT]\ndelayed_delete = true\n";

/// Lets the reaper scan often, and take over soon from a killed process.
const EAGER_REAPER: &str = "[glimpse]\nworkers.singleton_lease = 5s\n\
    workers.reaper.sweep_interval = 100ms\nworkers.reaper.orphan_grace = 1ms\n";

const UNKNOWN: &str = "scrub_time is unknown";

async fn json_output(host: &Host, words: &[&str]) -> Value {
    let arguments = [words, &["-o", "json"]].concat();
    let output = glimpse(host.folder.path(), &arguments, &CONFIG).await;
    output.stdout.parse().expect(&output.stderr)
}

async fn finished_scans(host: &Host) -> u64 {
    let status = json_output(host, &["worker", "show", "reaper"]).await;
    status[0]["report"]["passes"].as_u64().unwrap_or(0)
}

/// Waits until the reaper has had time to find an orphan twice, and to remove it.
async fn wait_for_scans(host: &Host) {
    let wanted = finished_scans(host).await + 4;
    wait_until("more scans of the store", || async {
        finished_scans(host).await >= wanted
    })
    .await;
}

#[tokio::test]
async fn retention_is_the_longest_in_any_of_the_scrubbers_files() {
    const FILE: &str = "glance-scrubber.conf";
    const DROP_IN: &str = "glance-scrubber.conf.d/site.conf";
    for (in_api, file, text, expected) in [
        ("", FILE, "scrub_time = 2592000", "30d"),
        ("scrub_time = 60", FILE, "scrub_time = 86400", "1d"),
        ("scrub_time = 86400", FILE, "scrub_time = 60", "1d"),
        ("scrub_time = 60", DROP_IN, "scrub_time = 86400", "1d"),
        ("", FILE, "daemon = true\nwakeup_time = 3600", "1h"),
        // OpenStack-Ansible writes this file, and does not run the scrubber.
        ("", FILE, "daemon = False\nwakeup_time = 300", "36500d"),
        ("scrub_time = 60", FILE, "scrub_time = long", "36500d"),
        ("scrub_time = 60", FILE, "no assignment", "36500d"),
    ] {
        let host = Host::new();
        host.set_overrides(&format!("{DELAYED}{in_api}\n"));
        host.write(file, &format!("[DEFAULT]\n{text}\n"));

        let report = json_output(&host, &["check"]).await;
        let kept = &report["config"]["workers"]["reaper"]["keep_deleted"];
        assert_eq!(kept, expected, "{text}: {report}");
        let is_warned = report["warnings"].to_string().contains(UNKNOWN);
        assert_eq!(is_warned, expected == "36500d", "{text}: {report}");
    }
}

#[tokio::test]
async fn conversion_reads_the_scrubbers_file() {
    let host = Host::new();
    host.set_overrides(DELAYED);
    let convert = ["config", "from-glance", "glance-api.conf"];
    let unknown = json_output(&host, &convert).await;
    assert!(unknown["configuration"].to_string().contains("36500d"));
    assert!(unknown["note"].to_string().contains("keep_deleted"));

    // The operator has copied the file from the scrubber's host.
    let copy = "copied/glance-scrubber.conf";
    host.write(copy, "[DEFAULT]\nscrub_time = 604800\n");
    host.set_overrides(&format!("{DELAYED}scrub_time = 0\n"));
    let known = json_output(&host, &[&convert[..], &[copy]].concat()).await;
    assert!(known["configuration"].to_string().contains("604800s"));
}

#[tokio::test]
async fn deleted_image_stays_until_its_retention_is_known() {
    let host = Host::new();
    host.set_overrides(&format!("{DELAYED}{EAGER_REAPER}"));
    host.sync().await;
    let mut node = host.start().await;
    let id = host.client.create_active(json!({}), "data").await;
    let file = host.path("images").join(&id);
    host.client.remove(&id).await.expect(204);
    wait_for_scans(&host).await;
    assert!(file.exists());
    wait_until(UNKNOWN, async || host.log().contains(UNKNOWN)).await;
    host.expect("doctor configuration", 0, UNKNOWN).await;

    // Turning `delayed_delete` off does not end the retention of earlier deletions.
    node.kill().await.unwrap();
    host.set_overrides(EAGER_REAPER);
    let report = json_output(&host, &["check"]).await;
    assert!(report["warnings"].to_string().contains(&id), "{report}");
    let mut node = host.start().await;
    wait_for_scans(&host).await;
    assert!(file.exists());
    host.expect("doctor configuration", 0, &id).await;
    let status = json_output(&host, &["status"]).await.to_string();
    assert!(
        status.contains("pending_delete") && !status.contains(&id),
        "{status}"
    );

    node.kill().await.unwrap();
    host.set_overrides(&format!(
        "{DELAYED}{EAGER_REAPER}workers.reaper.keep_deleted = 1s\n"
    ));
    let _node = host.start().await;
    wait_until("the data is removed", || async { !file.exists() }).await;
    let report = json_output(&host, &["doctor", "configuration"]).await;
    assert!(!report.to_string().contains("keep_deleted"), "{report}");
}

#[tokio::test]
async fn delayed_delete_does_not_destroy_a_deactivated_image() {
    let host = Host::new();
    host.set_overrides(DELAYED);
    host.sync().await;
    let _node = host.start().await;
    let client = &host.client;
    let id = client.create_active(json!({}), "data").await;
    client.post_action(&id, "deactivate").await.expect(204);

    client.remove(&id).await.expect(400);

    client.post_action(&id, "reactivate").await.expect(204);
    client.remove(&id).await.expect(204);
    client.post_action(&id, "restore").await.expect(204);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn object_without_a_location_is_reported_and_kept() {
    let host = Host::new();
    host.set_overrides(EAGER_REAPER);
    host.sync().await;
    let _node = host.start().await;
    let client = &host.client;
    let queued = client.create_queued(json!({})).await;
    let deleted = client.create_queued(json!({})).await;
    client.remove(&deleted).await.expect(204);
    let files = [queued, deleted].map(|id| host.path("images").join(id));
    for file in &files {
        fs::write(file, "data").unwrap();
    }

    wait_for_scans(&host).await;

    assert!(files.iter().all(|file| file.exists()));
    let report = json_output(&host, &["doctor", "orphans"]).await.to_string();
    assert_eq!(
        report.matches("as Glance would keep").count(),
        2,
        "{report}"
    );
}

#[tokio::test]
async fn check_before_db_sync_gives_only_advice_that_applies() {
    let host = Host::new();
    host.set_overrides(DELAYED);
    let report = json_output(&host, &["check"]).await.to_string();
    assert!(report.contains("kept until you set"), "{report}");

    host.set_overrides(&format!(
        "{DELAYED}[glimpse]\nworkers.reaper.keep_deleted = 30d\n"
    ));
    let report = json_output(&host, &["check"]).await.to_string();
    assert!(!report.contains("kept until you set"), "{report}");
    assert!(!report.contains("glimpse registry migrate"), "{report}");
}
