//! Tests that `check`, `status` and `doctor` warn of what needs action, and of nothing else.

use glimpse_tests::{Node, Setup, glimpse};

#[tokio::test]
async fn check_reports_only_addresses_that_another_process_uses() {
    let node = Node::start().await;
    let report = node.command_ok(&["check"]).await;
    assert!(!report.contains("in use"), "{report}");

    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap().to_string();
    let variables = [("GLIMPSE_API__LISTEN", address.as_str())];
    let output = glimpse(node.folder(), &["check", "-c", "glimpse.toml"], &variables).await;
    assert_eq!(output.stdout.matches("in use").count(), 1, "{output:?}");
    assert_eq!(output.code, Some(2));
}

#[tokio::test]
async fn listeners_of_the_guide_cause_no_warning() {
    let folder = tempfile::tempdir().unwrap();
    for (keys, warnings) in [
        ("admin.listen = '0.0.0.0:9295'", 2),
        (
            "admin.listen = '192.0.2.1:9295'\napi.public_endpoint = 'https://images.example.org'",
            1,
        ),
        (
            "admin.listen = '10.0.0.1:9295'\napi.enable_proxy_headers_parsing = true",
            0,
        ),
    ] {
        let text = format!(
            "api.listen = '10.0.0.1:9292'\nauth.mode = 'keystone'\nauth.keystone.password = 'p'\n\
             auth.keystone.auth_url = 'http://127.0.0.1:1'\n{keys}"
        );
        std::fs::write(folder.path().join("node.toml"), text).unwrap();
        let output = glimpse(folder.path(), &["check", "-c", "node.toml"], &[]).await;
        // This machine does not have the guide's addresses, and nothing else may be wrong.
        let mut errors = output
            .stdout
            .lines()
            .filter(|line| line.starts_with("error"));
        assert!(
            errors.all(|line| line.contains("Cannot assign requested address")),
            "{output:?}"
        );
        assert_eq!(
            output.stdout.matches("other hosts").count(),
            warnings,
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn marker_files_appear_in_status_and_doctor() {
    let setup = Setup::new();
    let disabled = setup.folder().join("disabled");
    let mounted = setup.folder().join("mounted");
    std::fs::write(&disabled, "").unwrap();
    let node = setup
        .set("api.healthcheck_disable_file", disabled.to_str().unwrap())
        .set(
            "api.healthcheck_enable_files",
            vec![mounted.to_str().unwrap()],
        )
        .start()
        .await;
    for args in [&["status"][..], &["doctor", "configuration"]] {
        let report = node.command_ok(args).await;
        assert_eq!(report.matches("/healthcheck fails").count(), 2, "{report}");
    }

    std::fs::rename(disabled, mounted).unwrap();
    assert!(!node.command_ok(&["status"]).await.contains("/healthcheck"));
}

#[tokio::test]
async fn doctor_prints_commands_that_select_the_same_node() {
    let node = Node::start().await;
    node.command_ok(&["worker", "pause", "importer"]).await;
    let report = node.command(&["doctor", "workers"]).await.stdout;
    let (_, command) = report.split_once("remedy: glimpse ").unwrap();
    let args = Vec::from_iter(command.split_whitespace());
    assert!(args.contains(&"--config"), "{report}");
    assert_eq!(glimpse(node.folder(), &args, &[]).await.code, Some(0));
    node.command_ok(&["doctor", "workers"]).await;
}

#[tokio::test]
async fn doctor_does_not_warn_of_an_audit_that_is_not_due() {
    for (interval, result) in [("30d", "audit: OK"), ("0s", "audit: 1 warning")] {
        let node = Setup::new()
            .set("workers.store_auditor.interval", interval)
            .start()
            .await;
        node.client()
            .create_active(serde_json::json!({}), "data")
            .await;
        let report = node.command_ok(&["doctor", "audit"]).await;
        assert!(report.starts_with(result), "{report}");
    }
}
