//! Tests that the status, `glimpse doctor` and the console report the same findings.

use glimpse_tests::{Node, Setup, eventually};
use serde_json::{Value, json};

/// Returns the finding with this code from a report of the doctor or the console.
fn find(report: &Value, code: &str) -> Option<Value> {
    let mut findings = report["findings"].as_array().unwrap().iter();
    findings.find(|finding| finding["code"] == code).cloned()
}

#[tokio::test]
async fn low_space_is_a_warning_in_doctor_status_and_console() {
    let mut node = Setup::new().set("node.keep_free", "0B").start().await;
    let usage = node.admin().get_json("/usage").await;
    let bytes = |field: &str| usage["stores"][0][field].as_u64().unwrap();

    // Reserve all but a twentieth of the disk, which leaves a margin for other tests on both sides.
    let reserve = bytes("free_bytes").saturating_sub(bytes("total_bytes") / 20);
    node.kill();
    node.configure("node.keep_free", format!("{reserve}B"));
    node.restart().await;

    // A measurement that takes too long leaves the space unknown.
    eventually("all three warn", async || {
        let doctor = node.command(&["doctor", "node", "-o", "json"]).await;
        let report = serde_json::from_str::<Value>(&doctor.stdout).unwrap();
        let finding = find(&report["checks"]["node"], "space")?;
        assert_eq!(finding["severity"], "warning");
        assert_eq!(finding["subject"], "store local");

        let shown = node
            .anonymous_admin()
            .get_json("/console/api/findings")
            .await;
        let status = node.admin().get_json("/status").await["warnings"].to_string();
        let is_shown = find(&shown, "space").is_some() && status.contains("store local has only ");
        (is_shown && doctor.code == Some(0)).then_some(())
    })
    .await;
    node.admin().get("/ready").await.expect(200);
}

#[tokio::test]
async fn paused_worker_is_a_problem_everywhere_until_it_is_resumed() {
    let node = Node::start().await;
    for (order, is_paused) in [("pause", true), ("resume", false)] {
        node.command_ok(&["worker", order, "cleaner"]).await;

        let check = node.admin().get_json("/console/api/doctor/workers").await;
        assert_eq!(check["well"], !is_paused, "{check}");
        let shown = node.admin().get_json("/console/api/findings").await;
        assert_eq!(find(&shown, "worker"), find(&check, "worker"));
        assert_eq!(find(&shown, "worker").is_some(), is_paused, "{shown}");

        let status = node.admin().get_json("/status").await;
        let warning = json!({"key": "worker cleaner", "message": "is paused"});
        let warnings = status["warnings"].as_array().unwrap();
        assert_eq!(warnings.contains(&warning), is_paused, "{status}");
        assert_eq!(status["not_ready"], json!([]));
    }
}

#[tokio::test]
async fn failed_import_only_warns_and_is_named_only_with_the_token() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
    client.stage(&id, "no qcow2").await.expect(204);
    let method = json!({"method": {"name": "glance-direct"}});
    let import = client
        .post(&format!("/v2/images/{id}/import"), method)
        .await;
    import.expect(202);

    let finding = eventually("the failure is shown", async || {
        find(
            &node.admin().get_json("/console/api/findings").await,
            "failed_import",
        )
    })
    .await;
    assert_eq!(finding["image"], id);
    assert!(node.command_ok(&["doctor", "workers"]).await.contains(&id));

    let anonymous = node.anonymous_admin();
    let public = anonymous
        .get_json("/console/api/findings")
        .await
        .to_string();
    assert!(
        public.contains("failed_import") && !public.contains(&id),
        "{public}"
    );

    // Scripts alert on the warnings of the status, so a tenant must not be able to cause one.
    let status = anonymous.get_json("/status").await.to_string();
    assert!(
        !status.contains("failed_import") && !status.contains(&id),
        "{status}"
    );
}
