//! Tests for `[notifications]`: its validation, its secrets, and its conversion from Glance's options.

use glimpse_tests::{Output, Setup, assert_contains, free_port, glimpse};
use toml::Table;

use super::{
    ACCEPT, create,
    receiver::{Receiver, secret},
    with_webhooks,
};

async fn run_on_file(args: &[&str], text: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("input.conf"), text).unwrap();
    glimpse(folder.path(), &[args, &["input.conf"]].concat(), &[]).await
}

#[tokio::test]
async fn invalid_setting_is_named_without_its_secret() {
    let amqp = "[notifications.amqp]\ntransport_url = 'rabbit://glance:hunter2@127.0.0.1'\n";
    let named = |name: &str| format!("[[notifications.webhooks]]\nname = '{name}'\n");
    let hook = named("a");
    for (text, key) in [
        (amqp.replace("rabbit:", "kafka:"), "amqp.transport_url"),
        (amqp.replace("hunter2", "hunter2/x"), "amqp.transport_url"),
        (
            format!("{amqp}transport_url_file = 'input.conf'"),
            "amqp.transport_url_file",
        ),
        (format!("{amqp}driver = 'log'"), "amqp.driver"),
        (format!("{amqp}topics = []"), "amqp.topics"),
        (
            format!("{amqp}quorum_queues = true\nha_queues = true"),
            "amqp.ha_queues",
        ),
        (
            format!("{amqp}tls = true\nca_file = 'missing.pem'"),
            "amqp.ca_file",
        ),
        (format!("{hook}secret = 'hunter2'"), "webhooks[0].secret"),
        (
            format!("{hook}secret_file = 'missing'"),
            "webhooks[0].secret_file",
        ),
        (
            format!("{hook}url = 'ftp://127.0.0.1/hunter2'"),
            "webhooks[0].url",
        ),
        (
            format!("{hook}events = ['image.created']"),
            "webhooks[0].events",
        ),
        (format!("{hook}{hook}"), "webhooks[1].name"),
        (named("amqp"), "webhooks[0].name"),
        (
            "[notifications]\ndisabled = ['imag']".to_owned(),
            "disabled",
        ),
        ("[notifications]\nmax_backlog = 0".to_owned(), "max_backlog"),
    ] {
        let output = run_on_file(&["check", "--config"], &text).await;
        let printed = output.stdout + output.stderr.as_str();
        assert_ne!(output.code, Some(0), "{text}");
        assert!(
            printed.contains(&format!("notifications.{key}")),
            "{text}: {printed}"
        );
        assert!(!printed.contains("hunter2"), "{printed}");
    }
}

#[tokio::test]
async fn missing_webhook_secret_file_reports_one_error() {
    let text = "[[notifications.webhooks]]\nname = 'a'\nurl = 'https://127.0.0.1/'\nsecret_file = 'missing'";
    let printed = run_on_file(&["check", "--config"], text).await.stdout;
    assert!(printed.contains("webhooks[0].secret_file"), "{printed}");
    assert_eq!(printed.matches("error    ").count(), 1, "{printed}");
}

#[tokio::test]
async fn secrets_from_files_are_never_shown() {
    let receiver = Receiver::start(ACCEPT).await;
    let setup = Setup::new();
    let write = |name: &str, text: String| {
        let path = setup.folder().join(name);
        std::fs::write(&path, text + "\n").unwrap();
        path.to_string_lossy().into_owned()
    };
    let ports = [free_port(), free_port()];
    let brokers = ports.map(|port| format!("glance:hunter2@127.0.0.1:{port}"));
    let url_file = write("url", format!("rabbit://{}/", brokers.join(",")));
    let mut webhook = receiver.webhook("billing");
    webhook.remove("secret");
    webhook.insert("secret_file".to_owned(), write("secret", secret()).into());
    let setup =
        with_webhooks(setup, vec![webhook]).set("notifications.amqp.transport_url_file", url_file);
    let node = setup.start().await;
    create(&node, "a").await;
    assert!(receiver.wait_for_requests(1).await[0].is_signed());
    for port in ports {
        node.wait_for_log(&format!("broker 127.0.0.1:{port}: "))
            .await;
    }
    let shown = node.command(&["check", "-o", "json"]).await.stdout;
    assert!(shown.contains("billing"), "{shown}");
    let doctor = node.command(&["doctor", "notifications"]).await.stdout;
    for text in [shown, doctor, node.complete_log().await] {
        assert!(
            !text.contains("hunter2") && !text.contains(&secret()),
            "{text}"
        );
    }
}

const GLANCE: &str = "[glance_store]\nstores = file\nfilesystem_store_datadir = /srv/images\n\
    [DEFAULT]\nbind_host = 127.0.0.1\ntransport_url = rabbit://rpc:hunter2@127.0.0.1/\n";

async fn convert(options: &str) -> (Output, Table) {
    let output = run_on_file(&["config", "from-glance"], &format!("{GLANCE}{options}")).await;
    assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
    let table = output.stdout.parse().unwrap();
    (output, table)
}

#[tokio::test]
async fn from_glance_converts_broker_settings() {
    let options = "control_exchange = openstack\ndefault_publisher_id = image.ctl1\n\
        disabled_notifications = image.send, task\n\
        [oslo_messaging_notifications]\ndriver = messagingv2\ntopics = notifications, billing\n\
        transport_url = rabbit://a:hunter2@127.0.0.1:5671,b:hunter2@[::1]:5671/bus?ssl=1\n\
        [oslo_messaging_rabbit]\nrabbit_quorum_queue = True\nrabbit_quorum_delivery_limit = 5\n\
        amqp_durable_queues = true\nheartbeat_timeout_threshold = 20\nkombu_compression = gzip\n";
    let expected = "publisher_id = 'image.ctl1'\ndisabled = ['image.send', 'task']\n\
        [amqp]\ndriver = 'messagingv2'\nexchange = 'openstack'\ntopics = ['notifications', 'billing']\n\
        transport_url = 'rabbit://a:hunter2@127.0.0.1:5671,b:hunter2@[::1]:5671/bus'\n\
        quorum_queues = true\nquorum_delivery_limit = 5\ndurable_queues = true\nheartbeat_timeout = '20s'\n\
        tls = true\ninsecure = true\n";
    let (output, table) = convert(options).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert_eq!(
        table["notifications"].as_table(),
        Some(&expected.parse::<Table>().unwrap())
    );
    for option in [
        "kombu_compression",
        "[DEFAULT] transport_url",
        "is not verified",
    ] {
        assert_contains(&output.stderr, option);
    }

    let (_, table) = convert("[oslo_messaging_notifications]\ndriver = messaging\n").await;
    let amqp = &table["notifications"]["amqp"];
    assert_eq!(amqp["driver"].as_str(), Some("messaging"));
    assert_eq!(
        amqp["transport_url"].as_str(),
        Some("rabbit://rpc:hunter2@127.0.0.1/")
    );
}

#[tokio::test]
async fn from_glance_skips_unsupported_notification_drivers() {
    for (options, code) in [
        ("", 0),
        ("driver = noop", 0),
        ("driver = log", 3),
        (
            "driver = messagingv2\ntransport_url = kafka://a:hunter2@127.0.0.1",
            3,
        ),
    ] {
        let (output, _) = convert(&format!("[oslo_messaging_notifications]\n{options}\n")).await;
        assert_eq!(output.code, Some(code), "{options}: {}", output.stderr);
        assert!(
            !output.stdout.contains("transport_url"),
            "{}",
            output.stdout
        );
    }
}
