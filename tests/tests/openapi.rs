//! Tests the OpenAPI document with real tools: a validator, and a fuzzer that generates requests from it.
//!
//! The `openapi` stage installs the tools and sets `GLIMPSE_OPENAPI_TOOLS` (their directory) and
//! `GLIMPSE_FUZZ_SECONDS`. It also sets `GLIMPSE_FUZZ_SEED`, except with `--full`.

use std::{path::PathBuf, process::Command};

use glimpse_tests::Setup;
use serde_json::json;

/// The fuzzer's configuration. It avoids methods that no resource supports: like Glance, the node answers them with
/// 501, which the fuzzer would report as a failure.
const CONFIG: &str = r#"
hooks = "hooks.py"

[phases.coverage]
unexpected-methods = ["GET", "PUT", "POST", "DELETE", "PATCH", "OPTIONS"]
"#;

const HOOKS: &str = r#"
import schemathesis

schemathesis.serializer.alias(
    "application/openstack-images-v2.1-json-patch", "application/json"
)
schemathesis.serializer.alias("application/partial-upload", "application/octet-stream")
"#;

/// Runs one of the tools to completion. If the tool fails, fails the test with its output.
async fn run(name: &str, arguments: &[&str], folder: PathBuf) {
    let Some(tools) = std::env::var_os("GLIMPSE_OPENAPI_TOOLS") else {
        panic!("GLIMPSE_OPENAPI_TOOLS is not set: run `cargo xtask test --stage openapi`");
    };
    let mut command = Command::new("timeout");
    command
        .arg("1200")
        .arg(PathBuf::from(tools).join(name))
        .args(arguments)
        .current_dir(folder);
    let output = tokio::task::spawn_blocking(move || command.output());
    let output = output.await.unwrap().unwrap();
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    // Skip the fuzzer's long progress output and start at the errors.
    let headings = ["== ERRORS ==", "== FAILURES =="];
    let found = headings.iter().filter_map(|heading| out.find(heading));
    let reported = out.get(found.min().unwrap_or_default()..).unwrap_or(&out);
    assert!(
        output.status.success(),
        "{name}: {}\n{reported}{errors}",
        output.status
    );
}

#[tokio::test]
#[ignore = "needs openapi-spec-validator: cargo xtask test --stage openapi"]
async fn openapi_document_is_valid() {
    let node = Setup::new().set("cache.legacy_api", true).start().await;
    let document = node.client().get("/openapi.json").await.expect(200);
    let folder = node.folder().to_owned();
    std::fs::write(folder.join("openapi.json"), &document.body).unwrap();
    let arguments = ["--schema", "3.1", "openapi.json"];
    run("openapi-spec-validator", &arguments, folder).await;
}

#[tokio::test]
#[ignore = "needs schemathesis: cargo xtask test --stage openapi"]
async fn generated_requests_cause_no_server_error() {
    let node = Setup::new()
        .set("cache.legacy_api", true)
        .set("cache.prefetch_attempts", 1)
        .start()
        .await;
    let client = node.client();
    // Give the fuzzer an image to find and modify.
    let id = client.create_active(json!({}), "data").await;
    client.share(&id, "someone").await.expect(200);
    let folder = node.folder().to_owned();
    std::fs::write(folder.join("schemathesis.toml"), CONFIG).unwrap();
    std::fs::write(folder.join("hooks.py"), HOOKS).unwrap();
    let url = format!("http://{}/openapi.json", node.address());
    let seconds = std::env::var("GLIMPSE_FUZZ_SECONDS").unwrap_or("120".to_owned());
    let seed = std::env::var("GLIMPSE_FUZZ_SEED").ok();
    let mut arguments = vec![
        "run",
        &url,
        "--checks",
        "not_a_server_error,response_schema_conformance,content_type_conformance,status_code_conformance",
        "--max-time",
        &seconds,
        "--generation-database",
        "none",
        // Health checks and warnings rate how well requests can be generated, which depends on the time left and not
        // on the node.
        "--suppress-health-check",
        "all",
        "--warnings",
        "off",
    ];
    if let Some(seed) = &seed {
        arguments.extend(["--seed", seed]);
    }
    run("schemathesis", &arguments, folder).await;
    client.show(&id).await;
    assert_eq!(node.metric("http_panics_total").await, 0.0);
}
