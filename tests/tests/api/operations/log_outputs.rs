//! Tests for logging to a file and to the journal. Stage `monitoring` adds a real journal, a full disk and the mount.

use std::{fs, path::Path, time::Duration};

use glimpse_tests::{Node, Setup, Signal, assert_contains, eventually, glimpse, wait_until};
use tokio::{net::UnixDatagram, time::timeout};

async fn send_request(node: &Node, id: &str) {
    let client = node.client();
    let request = client.call("GET", "/v2/images");
    request
        .header("x-openstack-request-id", id)
        .send()
        .await
        .expect(200);
}

async fn wait_for_text(path: &Path, text: &str) {
    eventually(text, async || {
        fs::read_to_string(path).ok()?.contains(text).then_some(())
    })
    .await;
}

fn with_journal(setup: Setup) -> (Setup, UnixDatagram) {
    let path = setup.folder().join("journal");
    let journal = UnixDatagram::bind(&path).unwrap();
    let setup = setup.set("log.journal_socket", path.to_str().unwrap());
    (setup.set("log.journal", true), journal)
}

async fn receive_entry(journal: &UnixDatagram, text: &str) -> String {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let received = timeout(Duration::from_secs(60), journal.recv(&mut buffer));
        let length = received.await.expect(text).unwrap();
        let entry = String::from_utf8_lossy(&buffer[..length]);
        if entry.contains(text) {
            return entry.into_owned();
        }
    }
}

#[tokio::test]
async fn log_follows_rotation_without_a_signal() {
    let upstream = Node::start().await;
    let edge = Setup::new().set("edge.upstream", upstream.url());
    for setup in [Setup::new(), edge] {
        let log = setup.folder().join("api.log");
        let rotated = setup.folder().join("api.log.1");
        fs::write(&log, "earlier\n").unwrap();
        let node = setup.set("log.file", log.to_str().unwrap()).start().await;
        send_request(&node, "req-before").await;
        wait_for_text(&log, "req-before").await;

        fs::rename(&log, &rotated).unwrap();
        send_request(&node, "req-after").await;
        wait_for_text(&log, "req-after").await;
        let old = fs::read_to_string(&rotated).unwrap();
        assert!(
            old.starts_with("earlier\n{") && !old.contains("req-after"),
            "{old}"
        );

        // With its option `create`, logrotate puts an empty file in the old one's place.
        fs::write(&rotated, "").unwrap();
        fs::rename(&rotated, &log).unwrap();
        send_request(&node, "req-replaced").await;
        wait_for_text(&log, "req-replaced").await;

        fs::remove_file(&log).unwrap();
        send_request(&node, "req-deleted").await;
        wait_for_text(&log, "req-deleted").await;
        assert!(!node.log().contains("req-"), "{}", node.log());
    }
}

#[tokio::test]
async fn failed_reopen_keeps_previous_log_file() {
    let setup = Setup::new();
    let (logs, moved) = (setup.folder().join("logs"), setup.folder().join("moved"));
    let (log, previous) = (logs.join("api.log"), moved.join("api.log"));
    fs::create_dir(&logs).unwrap();
    let node = setup.set("log.file", log.to_str().unwrap()).start().await;

    fs::rename(&logs, &moved).unwrap();
    send_request(&node, "req-first").await;
    wait_for_text(&previous, "cannot reopen the log file").await;
    send_request(&node, "req-second").await;
    wait_for_text(&previous, "req-second").await;
    let text = fs::read_to_string(&previous).unwrap();
    assert_eq!(text.matches("cannot reopen").count(), 1, "{text}");

    fs::create_dir(&logs).unwrap();
    send_request(&node, "req-third").await;
    wait_for_text(&log, "req-third").await;
}

#[tokio::test]
async fn check_fails_if_the_log_or_the_data_directory_is_unusable() {
    let folder = tempfile::tempdir().unwrap();
    for role in ["", "[edge]\nupstream = 'http://127.0.0.1:9292'\n"] {
        for (settings, code, words) in [
            ("log.file = 'log'", 0, "ok\n"),
            ("log.file = 'missing/log'", 2, "error    log.file"),
            ("log.file = '.'", 2, "error    log.file"),
            (
                "log = { journal = true, journal_socket = 'missing' }",
                2,
                "error    log.journal",
            ),
            (
                "node.data_dir = 'glimpse.toml'",
                2,
                "error    node.data_dir",
            ),
        ] {
            let text = format!("{settings}\n{role}");
            fs::write(folder.path().join("glimpse.toml"), text).unwrap();
            let args = ["check", "--config", "glimpse.toml"];
            let output = glimpse(folder.path(), &args, &[]).await;
            assert_eq!(output.code, Some(code), "{settings}: {output:?}");
            assert!(output.stdout.contains(words), "{settings}: {output:?}");
        }
    }
}

#[tokio::test]
async fn unusable_log_destination_prevents_startup() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing/log");
    let missing = missing.to_str().unwrap();
    let file = || Setup::new().set("log.file", missing);
    let journal = |setup: Setup| {
        setup
            .set("log.journal", true)
            .set("log.journal_socket", missing)
    };
    for (setup, message) in [
        (file(), "log.file: cannot open"),
        (journal(Setup::new()), "log.journal: cannot connect"),
        (journal(file()), "cannot be combined with log.file"),
    ] {
        let failure = setup.start_expecting_failure().await;
        assert_eq!(failure.code, Some(2), "{}", failure.output);
        assert_contains(&failure.output, message);
    }
}

#[tokio::test]
async fn journal_receives_structured_entries_across_restart() {
    let (setup, journal) = with_journal(Setup::new().set("log.format", "human"));
    let node = setup.start().await;
    send_request(&node, "req-first").await;
    let entry = receive_entry(&journal, "\nGLIMPSE_REQUEST_ID=req-first\n").await;
    for field in [
        "PRIORITY=6\n",
        "\nGLIMPSE_HTTP_STATUS=200\n",
        "\nMESSAGE=request ",
    ] {
        assert!(entry.contains(field), "{entry}");
    }

    drop(journal);
    let path = node.folder().join("journal");
    fs::remove_file(&path).unwrap();
    send_request(&node, "req-lost").await;
    node.wait_for_log("log lines are dropped").await;
    let journal = UnixDatagram::bind(&path).unwrap();
    fs::write(node.folder().join("glimpse.toml"), "not TOML").unwrap();
    node.signal(Signal::HUP);
    let entry = receive_entry(&journal, "cannot reload the configuration").await;
    assert!(entry.starts_with("PRIORITY=3\n"), "{entry}");
}

#[tokio::test]
async fn blocked_journal_does_not_block_requests() {
    let (setup, _journal) = with_journal(Setup::new().set("log.buffer", "64KiB"));
    let node = setup.start().await;
    wait_until("lines are dropped", async || {
        for _ in 0..100 {
            send_request(&node, "req-unread").await;
        }
        node.metric("log_dropped_lines_total").await > 0.0
    })
    .await;
}

#[tokio::test]
async fn standard_error_has_priorities_only_if_it_is_the_journal() {
    let script = r#"JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2) exec "$@""#;
    let under_systemd = || Setup::new().wrapped_in(&["sh", "-c", script, "sh"]);
    let redirected = Setup::new().env("JOURNAL_STREAM", "1:1");
    for (setup, is_journal) in [(under_systemd(), true), (redirected, false)] {
        let node = setup.start().await;
        node.wait_for_log("without a password").await;
        for line in node.log().lines().filter(|line| line.ends_with('}')) {
            assert_eq!(
                line.starts_with("<4>{"),
                is_journal && line.contains("\"WARN\""),
                "{line}"
            );
        }
    }

    let failure = under_systemd()
        .set("cache.size", "large")
        .start_expecting_failure()
        .await;
    assert!(
        failure.output.starts_with("<3>glimpse: "),
        "{}",
        failure.output
    );
}
