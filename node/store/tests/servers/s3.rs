//! Tests of the `s3` driver's credential sources, and of listings with more than one page.

use std::{fs, mem, thread};

use futures_util::{StreamExt as _, stream};
use glimpse_base::Secret;
use glimpse_store::{StoreError, testing::list};
use glimpse_tests::eventually;
use http::Method;
use serde_json::json;
use tokio::process::Command;

use crate::{
    http_server::{self, Reply, Request},
    round_trip, run_command,
    test_container::{Driver, GATEWAY, TestContainer, send},
};

/// Returns a test bucket whose configuration has no keys, and the removed access key and secret key.
async fn bucket_without_keys() -> (TestContainer, [String; 2]) {
    let mut container = TestContainer::new(GATEWAY, Driver::S3).await;
    let take = |key: &mut Secret| mem::take(key).reveal().to_owned();
    let keys = [&mut container.s3.access_key, &mut container.s3.secret_key].map(take);
    (container, keys)
}

#[tokio::test]
#[ignore = "needs servers"]
async fn rejected_credentials_file_is_reloaded() {
    let (mut container, [access, secret]) = bucket_without_keys().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    container.s3.credentials_file = file.path().display().to_string();
    container.s3.profile = "images".to_owned();
    let store = container.store();
    let write = |profile: &str, secret: &str| {
        let text =
            format!("[{profile}]\naws_access_key_id={access}\naws_secret_access_key={secret}\n");
        fs::write(&file, text).unwrap();
    };
    for (profile, secret) in [("default", &*secret), ("images", "of-yesterday")] {
        write(profile, secret);
        fails!(round_trip(&*store), StoreError::Denied(_));
    }
    write("images", &secret);
    eventually("the new key is used", || async {
        round_trip(&*store).await.ok()
    })
    .await;
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn default_credential_chain_is_used() {
    // A process cannot soundly change its own environment, so the test reruns itself with each set of variables.
    const CHILD_VARIABLE: &str = "GLIMPSE_TEST_HAS_CREDENTIALS";
    let (container, [access, secret]) = bucket_without_keys().await;
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        round_trip(&*container.store()).await.unwrap();
        return container.assert_empty_and_remove().await;
    }
    let metadata = start_metadata_mock(&access, &secret).await;
    for variables in [
        vec![
            ("AWS_ACCESS_KEY_ID", access),
            ("AWS_SECRET_ACCESS_KEY", secret),
        ],
        vec![("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata)],
    ] {
        let mut again = Command::new(std::env::current_exe().unwrap());
        let kept = std::env::vars().filter(|(name, _)| name.starts_with("RGW_") || name == "PATH");
        again
            .env_clear()
            .envs(kept)
            .envs(variables)
            .env(CHILD_VARIABLE, "1");
        again.args(["--ignored", "--exact", thread::current().name().unwrap()]);
        again.arg("--nocapture");
        assert!(run_command(&mut again).await.contains(" 1 passed"));
    }
}

/// Starts a mock of AWS's instance metadata service (IMDSv2) and returns its URL.
async fn start_metadata_mock(access: &str, secret: &str) -> String {
    let role = json!({
        "Code": "Success",
        "AccessKeyId": access,
        "SecretAccessKey": secret,
        "Token": "of-the-session",
        "Expiration": "2100-01-01T00:00:00Z",
    });
    let reply = |request: Request| async move {
        let has_token = request.headers().contains_key("x-aws-ec2-metadata-token");
        Reply::Close(Some(match request.uri().path() {
            "/latest/api/token" if request.method() == "PUT" => http_server::response(200, "token"),
            _ if !has_token => http_server::response(401, ""),
            "/latest/meta-data/iam/security-credentials/" => http_server::response(200, "role"),
            "/latest/meta-data/iam/security-credentials/role" => {
                http_server::response(200, role.to_string())
            }
            _ => http_server::response(404, ""),
        }))
    };
    http_server::serve(None, reply).await
}

#[tokio::test]
#[ignore = "needs servers"]
async fn listing_continues_after_page_without_images() {
    let container = TestContainer::new(GATEWAY, Driver::S3).await;
    send(container.request(Method::PUT, "")).await;
    let for_all = async |method: Method| {
        let names = (0..1000).map(|number| format!("/a&b+c {number}"));
        let requests = names.chain(["/image".to_owned()]).map(|name| {
            send(
                container
                    .request(method.clone(), &name)
                    .header("content-length", 0),
            )
        });
        stream::iter(requests).buffer_unordered(16).count().await
    };
    for_all(Method::PUT).await;
    let listed = list(&*container.store()).await;
    assert_eq!(Vec::from_iter(listed.iter().map(|one| &one.key)), ["image"]);
    for_all(Method::DELETE).await;
    container.assert_empty_and_remove().await;
}
