//! Tests for `glimpse store check`, with full and with insufficient permissions.

use glimpse_tests::Output;
use tempfile::NamedTempFile;

use crate::{
    backend::{Server, TestBackend, run, run_tool, server_variable},
    helpers::{setup, wait_for_store_state},
};

async fn run_store_check(backend: &TestBackend) -> Output {
    let node = setup([backend]).prepare();
    node.command(&["store", "check", backend.kind]).await
}

/// Switches the store to read-only credentials. `file` is used where the credentials need a file.
async fn use_read_only_credentials(backend: &mut TestBackend, file: &str) {
    let name = backend.name.clone();
    match &backend.server {
        Server::Rbd => {
            let user = format!("client.{name}");
            let args = [
                "auth",
                "get-or-create",
                &user,
                "mon",
                "profile rbd",
                "osd",
                "profile rbd-read-only",
            ];
            let key = run("ceph", &args).await;
            let usual = std::fs::read_to_string(backend.key("ceph_conf")).unwrap();
            std::fs::write(file, format!("{usual}{key}\n")).unwrap();
            backend.set_key("ceph_conf", file);
            backend.set_key("user", &name);
        }
        Server::S3 => {
            let keys = format!(
                "--key-type=s3 --access-key={name} --secret-key={}",
                backend.key("secret_key")
            );
            let user = format!("--uid=image --subuser={name} --access=read");
            run_tool(&format!("radosgw-admin subuser create {user} {keys}")).await;
            backend.set_key("access_key", &name);
        }
        Server::Swift(account) => {
            let guest = server_variable("SWIFT_GUEST");
            let allow = account.call("POST", &format!("/{name}"));
            allow
                .header("x-container-read", &guest)
                .send()
                .await
                .expect(204);
            backend.set_key("user", &guest);
        }
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn store_check_names_missing_permission() {
    let file = NamedTempFile::new().unwrap();
    let needed = [
        "osd 'profile rbd pool=",
        "s3:PutObject",
        "X-Container-Write",
    ];
    for (mut backend, needed) in TestBackend::create_all().await.into_iter().zip(needed) {
        let output = run_store_check(&backend).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        backend.wait_until_empty().await;

        use_read_only_credentials(&mut backend, file.path().to_str().unwrap()).await;
        let output = run_store_check(&backend).await;
        assert_eq!(output.code, Some(1), "{output:?}");
        assert!(output.stdout.contains(needed), "{output:?}");
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn missing_bucket_makes_store_unavailable() {
    let (mut s3, mut swift) = tokio::join!(TestBackend::s3(), TestBackend::swift());
    s3.set_key("bucket", "misspelled");
    swift.set_key("container", "misspelled");
    let node = setup([&s3, &swift]).start().await;
    wait_for_store_state(&node, "s3", false).await;
    wait_for_store_state(&node, "swift", false).await;
    node.wait_for_log("the bucket or container does not exist")
        .await;
}
