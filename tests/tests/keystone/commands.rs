//! Tests for `glimpse image`, `glimpse task` and `glimpse edge` logging in to a real Keystone.

use std::fs;

use glimpse_tests::{
    Fault, FaultProxy, Keystone, Node, Output, PASSWORD, Setup, TestCertificate, WebPage,
    WebServer, eventually, free_port, glimpse, random_bytes,
};
use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{shared_keystone, with_token};

const MIB: usize = 1 << 20;

/// Creates an operator's working directory with a `clouds.yaml` that contains the given clouds.
fn folder_with_clouds_yaml(clouds: &Value) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let text = json!({"clouds": clouds}).to_string();
    fs::write(folder.path().join("clouds.yaml"), text).unwrap();
    folder
}

/// Runs a command and asserts that its output contains no password or token, whether or not it succeeds.
async fn run(folder: &TempDir, args: &[&str], environment: &[(&str, &str)]) -> Output {
    let output = glimpse(folder.path(), args, environment).await;
    let all = format!("{}{}", output.stdout, output.stderr);
    assert!(!all.contains(PASSWORD) && !all.contains("gAAAA"), "{all}");
    output
}

fn json_output(output: &Output) -> Value {
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    serde_json::from_str(&output.stdout).unwrap()
}

fn assert_fails(output: &Output, expected_text: &str) {
    assert_eq!(output.code, Some(1), "{}", output.stdout);
    assert!(output.stderr.contains(expected_text), "{}", output.stderr);
}

/// Registers the node as the public endpoint of a region, along with an unreachable internal endpoint.
async fn register_endpoint(keystone: &Keystone, node: &Node, region: &str) {
    let url = format!("http://{}", node.address());
    keystone.add_image_endpoint("public", region, &url).await;
    let nowhere = "http://127.0.0.1:1";
    keystone
        .add_image_endpoint("internal", region, nowhere)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn commands_support_every_login_method() {
    let keystone = shared_keystone().await;
    let (user, project) = keystone
        .create_user("operator", "office", &["member"])
        .await;
    let node = keystone.setup().start().await;
    register_endpoint(keystone, &node, "Here").await;
    let token = keystone.token("operator", "office").await;
    let path = format!("/users/{user}/application_credentials");
    let body = json!({"application_credential": {"name": "cli"}});
    let (_, created) = keystone.call(&token, Method::POST, &path, &[], body).await;
    let created = &created["application_credential"];
    let url = keystone.url();
    let auth = json!({"auth_url": url, "username": "operator", "project_name": "office"});
    let folder = folder_with_clouds_yaml(&json!({
        "password": {"auth": auth, "region_name": "Here"},
        "regions": {"auth": auth, "regions": ["Away", "Here"]},
        "credential": {
            "auth_type": "v3applicationcredential",
            "region_name": "Here",
            "auth": {
                "auth_url": url.trim_end_matches("/v3"),
                "application_credential_id": created["id"],
                "application_credential_secret": created["secret"],
            },
        },
    }));
    let secure =
        format!("clouds: {{password: &a {{auth: {{password: {PASSWORD}}}}}, regions: *a}}");
    fs::write(folder.path().join("secure.yaml"), secure).unwrap();
    fs::write(folder.path().join("disk.raw"), "data").unwrap();

    let args = ["image", "upload", "disk.raw", "-o", "json"];
    let variables = [
        ("OS_AUTH_URL", url.as_str()),
        ("OS_USERNAME", "operator"),
        ("OS_PASSWORD", PASSWORD),
        ("OS_PROJECT_NAME", "office"),
        ("OS_USER_DOMAIN_NAME", "Default"),
        ("OS_PROJECT_DOMAIN_ID", "default"),
        ("OS_REGION_NAME", "Here"),
    ];
    let image = json_output(&run(&folder, &args, &variables).await);
    assert_eq!(
        (&image["owner"], &image["size"]),
        (&json!(project), &json!(4))
    );

    let args = ["image", "show", "disk", "-o", "json"];
    let shown = async |more: &[&str], variables: &[(&str, &str)]| {
        run(&folder, &[&args, more].concat(), variables).await
    };
    for cloud in ["password", "credential"] {
        let found = json_output(&shown(&["--os-cloud", cloud], &[]).await);
        assert_eq!(found["id"], image["id"], "{cloud}");
    }
    let regions = [("OS_CLOUD", "regions")];
    json_output(&shown(&["--os-region-name", "Here"], &regions).await);
    assert_fails(&shown(&[], &regions).await, "no public endpoint");
    let internal = ["--os-cloud", "password", "--os-interface", "internal"];
    assert_fails(&shown(&internal, &[]).await, "http://127.0.0.1:1: ");
    let token = [
        ("OS_AUTH_URL", url.as_str()),
        ("OS_TOKEN", &token),
        ("OS_REGION_NAME", "Here"),
    ];
    json_output(&shown(&[], &token).await);
    let project = [&token[..], &[("OS_PROJECT_NAME", "office")]].concat();
    json_output(&shown(&[], &project).await);
    let direct = format!("http://{}", node.address());
    json_output(&shown(&["--endpoint", &direct], &token[1..2]).await);
    assert_fails(
        &shown(&["--endpoint", &direct], &[]).await,
        "401 Unauthorized",
    );
    let wrong = [&variables[..], &[("OS_PASSWORD", "guessed")]].concat();
    assert_fails(
        &shown(&[], &wrong).await,
        "failed: 401 Unauthorized: The request you have made",
    );

    // Other commands log in through the same client.
    let args = [
        "metadefs",
        "export",
        "--path",
        ".",
        "--os-cloud",
        "password",
    ];
    assert_eq!(run(&folder, &args, &[]).await.code, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn import_command_outlives_its_token() {
    let keystone = Keystone::with_token_lifetime(8).await;
    keystone
        .create_user("operator", "office", &["member"])
        .await;
    let node = keystone.setup().http_store("web").start().await;
    register_endpoint(&keystone, &node, "RegionOne").await;
    let url = keystone.url();
    let auth = json!({
        "auth_url": url, "username": "operator", "project_name": "office", "password": PASSWORD,
    });
    let folder = folder_with_clouds_yaml(&json!({"only": {"auth": auth}}));
    let web = WebServer::serve(WebPage::new(random_bytes(4 * MIB, 1))).await;
    let address = format!("127.0.0.1:{}", web.port);
    let proxy = FaultProxy::start(address, Fault::Stall, MIB as u64, 1).await;
    let uri = format!("{}/image", proxy.url());
    let create = [
        "image",
        "create",
        "--name",
        "slow",
        "--disk-format",
        "raw",
        "-o",
        "json",
    ];
    json_output(&run(&folder, &create, &[]).await);
    let import = ["image", "import", "slow", "--uri", &uri, "--wait"];
    let cancelled = async {
        let list = ["task", "list", "--image", "slow", "-o", "json"];
        let task = eventually("a task", async || {
            let tasks = json_output(&run(&folder, &list, &[]).await);
            tasks[0]["id"].as_str().map(str::to_owned)
        })
        .await;
        // Once this newer token has expired, so has the command's first token.
        let later = with_token(&node, &keystone.token("operator", "office").await);
        eventually("the token expires", async || {
            (later.list("").await.status == 401).then_some(())
        })
        .await;
        let output = run(&folder, &["task", "cancel", &task], &[]).await;
        assert_eq!(output.code, Some(0), "{}", output.stdout);
    };
    let (output, ()) = tokio::join!(run(&folder, &import, &[]), cancelled);
    assert_fails(&output, "The task was cancelled.");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn cli_needs_cacert_or_insecure_for_untrusted_certificate() {
    let keystone = shared_keystone().await;
    keystone
        .create_user("operator", "office", &["member"])
        .await;
    let setup = keystone.setup();
    let (cert, key) = TestCertificate::generate().write(setup.folder());
    let text = |path: &std::path::Path| path.to_string_lossy().into_owned();
    let node = setup
        .set("api.tls.cert", text(&cert))
        .set("api.tls.key", text(&key))
        .start()
        .await;
    let url = format!("https://{}/v2", node.address());
    keystone.add_image_endpoint("public", "Secure", &url).await;
    let auth = json!({
        "auth_url": keystone.url(), "username": "operator", "project_name": "office",
        "password": PASSWORD,
    });
    let folder = folder_with_clouds_yaml(&json!({
        "plain": {"auth": auth, "region_name": "Secure"},
        "trusting": {"auth": auth, "region_name": "Secure", "cacert": text(&cert)},
        "careless": {"auth": auth, "region_name": "Secure", "verify": false},
    }));
    let list = async |args: &[&str]| {
        run(
            &folder,
            &[&["image", "list", "--os-cloud"], args].concat(),
            &[],
        )
        .await
    };
    assert_fails(&list(&["plain"]).await, "certificate");
    for args in [
        &["plain", "--cacert", &text(&cert)][..],
        &["plain", "--insecure"],
        &["trusting"],
        &["careless"],
    ] {
        let output = list(args).await;
        assert_eq!(output.code, Some(0), "{args:?}: {}", output.stderr);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn edge_commands_use_keystone_login() {
    let keystone = shared_keystone().await;
    keystone.create_user("placer", "branch", &["member"]).await;
    let node = keystone.setup().start().await;
    register_endpoint(keystone, &node, "Centre").await;
    let auth = json!({"auth_url": keystone.url(), "username": "placer", "password": PASSWORD, "project_name": "branch"});
    let folder =
        folder_with_clouds_yaml(&json!({"centre": {"auth": auth, "region_name": "Centre"}}));
    let [listen, admin] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut args = vec!["edge", "up", "--os-cloud", "centre", "--no-start"];
    args.extend(["--listen", &listen, "--admin-listen", &admin]);
    let output = run(&folder, &args, &[]).await;
    assert!(output.stderr.contains("is a Glimpse"), "{output:?}");
    let written = fs::read_to_string(folder.path().join("glimpse-edge.toml")).unwrap();
    let upstream = format!("http://{}", node.address());
    assert!(written.contains(&upstream) && !written.contains(PASSWORD));

    let edge = Setup::new().set("edge.upstream", upstream).start().await;
    let token = keystone.token("placer", "branch").await;
    let private = json!({"name": "disk", "visibility": "private"});
    with_token(&node, &token)
        .create_active(private, "data")
        .await;
    let url = format!("http://{}", edge.address());
    let args = ["edge", "prefetch", "disk", "--edge", &url, "-o", "json"];
    assert_eq!(run(&folder, &args, &[]).await.code, Some(1));
    let report = json_output(&run(&folder, &args, &[("OS_CLOUD", "centre")]).await);
    assert_eq!(report[0]["result"], "held");
}
