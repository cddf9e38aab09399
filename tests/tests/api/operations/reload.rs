//! Tests for reloading the configuration with `SIGHUP` and `glimpse reload`.

use glimpse_tests::{Node, Output, Persona, Setup, Signal, assert_contains, glimpse, wait_until};
use serde_json::{Value, json};

async fn reload(node: &Node) -> Output {
    node.write_config_file();
    let args = ["reload", "--config", "glimpse.toml", "-o", "json"];
    glimpse(node.folder(), &args, &[]).await
}

/// Returns the configuration keys in the named list of a reload report.
fn reported_keys(response: &Value, list: &str) -> Vec<String> {
    let list = response[list]
        .as_array()
        .unwrap_or_else(|| panic!("{response}"));
    list.iter()
        .map(|key| key.as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn reload_reports_keys_that_need_restart() {
    let mut node = Setup::new()
        .set("limits.limit_param_default", 5)
        .start()
        .await;
    let client = node.client();
    for _ in 0..3 {
        client.create_queued(json!({})).await;
    }
    node.configure("limits.limit_param_default", 2);
    node.configure("limits.image_tag_quota", 1);
    node.configure("limits.connections", 17);
    node.configure("cache.size", "32MiB");
    let output = reload(&node).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    let response = output.json();
    assert_eq!(
        reported_keys(&response, "applied"),
        ["limits.image_tag_quota", "limits.limit_param_default"]
    );
    let restart = ["cache.size", "limits.connections"];
    assert_eq!(reported_keys(&response, "restart"), restart);
    assert_eq!(node.metric("config_pending_restart").await, 2.0);
    assert_eq!(client.list("").await.expect(200).ids("images").len(), 2);
    client.create(json!({"tags": ["a", "b"]})).await.expect(413);
    wait_until("the log names them", async || {
        let log = node.log();
        restart.iter().all(|key| {
            log.lines().any(|line| {
                line.contains(key) && line.contains("takes effect only after a restart")
            })
        })
    })
    .await;
    // Keys that still need a restart are listed again, and nothing new is applied.
    let output = glimpse(node.folder(), &["reload", "-c", "glimpse.toml"], &[]).await;
    output.assert_stdout(0, "restart  cache.size");
    assert!(!output.stdout.contains("applied"), "{output:?}");
    let again = reload(&node).await;
    let response = again.json();
    assert_eq!(reported_keys(&response, "applied"), [""; 0]);
}

#[tokio::test]
async fn invalid_reload_changes_nothing() {
    let mut node = Setup::trusted().start().await;
    let policy = node.folder().join("policy.yaml");
    std::fs::write(&policy, "get_images: rule:nowhere\n").unwrap();
    node.configure("auth.policy_file", policy.to_string_lossy().into_owned());
    node.configure("limits.limit_param_default", 1);
    let member = node.client_of(&Persona::member("alpha"));
    for _ in 0..2 {
        member.create_queued(json!({})).await;
    }
    // The policy is invalid, so the valid change to the limit is not applied either.
    let output = reload(&node).await;
    assert_eq!(node.metric("config_stale").await, 1.0);
    output.assert_stdout(2, "rule:nowhere");
    assert_eq!(member.list("").await.expect(200).ids("images").len(), 2);
    std::fs::write(&policy, "get_images: '!'\n").unwrap();
    let path = node.folder().join("glimpse.toml");
    for text in ["[limits]\nlimit_param_defualt = 1\n", "[limits\n"] {
        let good = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, text).unwrap();
        // Test both paths: the command reads the file itself, while the signal makes the node read it.
        let output = glimpse(node.folder(), &["reload", "-c", "glimpse.toml"], &[]).await;
        assert_eq!(output.code, Some(2), "{output:?}");
        let response = node
            .admin()
            .call("POST", "/reload")
            .send()
            .await
            .expect(400);
        assert!(
            response.json()["error"].as_str().unwrap().contains("lim"),
            "{}",
            response.text()
        );
        // Only the log shows that a further reload has failed.
        let failures = |log: String| log.matches("cannot reload the configuration").count();
        let before = failures(node.complete_log().await);
        node.signal(Signal::HUP);
        wait_until("the log says so", async || failures(node.log()) > before).await;
        member.list("").await.expect(200);
        std::fs::write(&path, good).unwrap();
    }
    let output = reload(&node).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    member.list("").await.expect(403);
    node.admin().get("/reload").await.expect(405);
    assert!(node.stop().await.success());
    let output = glimpse(node.folder(), &["reload", "-c", "glimpse.toml"], &[]).await;
    output.assert_stderr(1, "no response from");
}

#[tokio::test]
async fn sighup_reloads_live_settings() {
    let mut node = Setup::trusted().set("log.level", "warn").start().await;
    let member = node.client_of(&Persona::member("alpha"));
    let request = member
        .call("GET", "/v2/images")
        .header("x-openstack-request-id", "req-quiet");
    request.send().await.expect(200);
    let policy = node.folder().join("policy.yaml");
    std::fs::write(&policy, "get_images: role:auditor\n").unwrap();
    node.configure("auth.policy_file", policy.to_string_lossy().into_owned());
    node.configure("log.level", "info");
    node.write_config_file();
    node.signal(Signal::HUP);
    wait_until("the rules hold", async || {
        member.list("").await.status == 403
    })
    .await;
    wait_until("requests are logged", async || {
        let request = member
            .call("GET", "/v2/images")
            .header("x-openstack-request-id", "req-loud");
        request.send().await.expect(403);
        node.log().contains("req-loud")
    })
    .await;
    assert!(!node.log().contains("req-quiet"), "{}", node.log());
    assert!(node.is_running() && node.stop().await.success());
}

#[tokio::test]
async fn too_many_reloads_keep_previous_policy() {
    let mut node = Setup::trusted().start().await;
    let admin = node.admin();
    for round in 0..1100 {
        node.configure("limits.limit_param_default", 1 + round % 2);
        node.write_config_file();
        if admin.call("POST", "/reload").send().await.status != 200 {
            break;
        }
    }
    let policy = node.folder().join("policy.yaml");
    std::fs::write(&policy, "get_images: '!'\n").unwrap();
    node.configure("auth.policy_file", policy.to_string_lossy().into_owned());
    let output = reload(&node).await;
    assert_contains(&output.stdout, "too many times");
    let member = node.client_of(&Persona::member("alpha"));
    member.list("").await.expect(200);
}
