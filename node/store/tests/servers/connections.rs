//! Tests of failures that occur before a request reaches the object store, and of requests that the store itself
//! rejects.

use futures_util::TryStreamExt as _;
use glimpse_base::Secret;
use glimpse_store::{StoreError, testing::sample};
use glimpse_tests::{TestCertificate, free_port};
use http::Method;

use crate::{
    MIB,
    http_server::{self, Reply},
    round_trip,
    test_container::{Driver, GATEWAY, SWIFT, Server, TestContainer, send},
    upload,
};

const SERVERS_AND_DRIVERS: [(Server, Driver); 2] = [(GATEWAY, Driver::S3), (SWIFT, Driver::Swift)];

/// Asserts that every call fails with an error that contains all of `words`. No call may report a missing object or an
/// empty listing.
async fn assert_all_calls_fail(container: &TestContainer, words: &[&str]) {
    let store = container.store();
    let url = store.urls("any").unwrap().remove(0);
    for ended in [
        store.put("any", None).await.map(drop),
        store.stat(&url).await.map(drop),
        store.get(&url, 1..2).await.map(drop),
        store.delete(&url).await,
        store.attempts(None).await.map(drop),
        async { store.list().await?.try_next().await.map(drop) }.await,
    ] {
        let message = ended.unwrap_err().to_string();
        assert!(words.iter().all(|word| message.contains(word)), "{message}");
        container.assert_no_secret_in(&message);
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn unreachable_server_is_unavailable() {
    for (server, driver) in SERVERS_AND_DRIVERS {
        let container = TestContainer::new(server, driver).await;
        let closed = format!("http://127.0.0.1:{}", free_port());
        assert_all_calls_fail(&container.with_origin(&closed), &["unavailable", "refused"]).await;
        // The name is too long for a DNS label, so the resolver fails without sending a query.
        let unknown = format!("http://{}.invalid", "x".repeat(64));
        assert_all_calls_fail(&container.with_origin(&unknown), &["unavailable", "lookup"]).await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn untrusted_certificate_needs_insecure_option() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = TestCertificate::generate();
    for (server, driver) in SERVERS_AND_DRIVERS {
        let plain = TestContainer::new(server, driver).await;
        let origin = plain.origin();
        let forward =
            |request| async move { Reply::Close(http_server::forward(&origin, request).await) };
        let mut container =
            plain.with_origin(&http_server::serve(Some(&certificate), forward).await);
        assert_all_calls_fail(&container, &["unavailable", "certificate"]).await;
        container.settings.ca_file = Some(TestCertificate::generate().write(folder.path()).0);
        assert_all_calls_fail(&container, &["unavailable", "certificate"]).await;

        certificate.write(folder.path());
        round_trip(&*container.store()).await.unwrap();
        (container.settings.ca_file, container.settings.insecure) = (None, true);
        round_trip(&*container.store()).await.unwrap();
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn wrong_key_is_denied_without_leaking() {
    for (server, driver) in SERVERS_AND_DRIVERS {
        let mut container = TestContainer::new(server, driver).await;
        container.s3.secret_key = Secret::new("hunter2");
        container.swift.key = Secret::new("hunter2");
        assert_all_calls_fail(&container, &["denied access"]).await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn missing_container_is_created_only_if_configured() {
    for (server, driver) in SERVERS_AND_DRIVERS.into_iter().chain([(SWIFT, Driver::S3)]) {
        for more in [0, 1] {
            let mut container = TestContainer::new(server, driver).await;
            let making = container.store();
            let data = sample(container.part_size() + more, 0);
            (container.s3.create_bucket, container.swift.create_container) = (false, false);
            let error = upload(&*container.store(), "first", &data)
                .await
                .unwrap_err();
            assert!(
                error.to_string().contains("set create_"),
                "{server:?}: {error}"
            );
            let url = upload(&*making, "first", &data).await.unwrap();
            making.delete(&url).await.unwrap();
            container.assert_empty_and_remove().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn upload_over_quota_reports_full_store() {
    for (server, driver) in SERVERS_AND_DRIVERS {
        let mut place = TestContainer::new(server, driver).await;
        // Use parts larger than the socket buffers, so that the rejection arrives while data is still being sent.
        place.settings.part_size = 16 << 20;
        let container = place.request(Method::PUT, "").header("content-length", 0);
        send(container.header("x-container-meta-quota-bytes", 50_000)).await;
        let store = place.store();
        for size in [100_000, 16 * MIB, 17 * MIB] {
            fails!(upload(&*store, "large", &sample(size, 0)), StoreError::Full);
        }
        round_trip(&*store).await.unwrap();
        place.assert_empty_and_remove().await;
    }
}
