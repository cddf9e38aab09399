//! Tests that use a mock for responses that AWS gives but the test servers do not. They need no servers.

use std::{sync::Arc, time::Duration};

use glimpse_base::Secret;
use glimpse_store::{
    Result, Store,
    remote::Settings,
    s3::{self, S3Store},
    swift::{self, SwiftStore},
    testing::sample,
};
use glimpse_tests::md5_hex;
use parking_lot::Mutex;

use crate::{
    MIB, advance_clock,
    http_server::{self, Reply, Request, Response},
    settings, upload, upload_slowly, with_node_layers, write_slowly,
};

/// Size of the object that [`Mock::upload`] sends in two parts.
const SIZE: usize = MIB + 300;

#[derive(Default)]
struct State {
    /// Method and target of each request.
    requests: Vec<String>,
    /// Whether each request for a part had a checksum.
    part_checksums: Vec<bool>,
    mark: Option<String>,
    is_complete: bool,
}

/// A mock bucket that accepts one multipart upload.
struct Mock {
    origin: String,
    state: Arc<Mutex<State>>,
}

/// A hook that may override the mock's response, given a request and the requests before it.
type ResponseHook = fn(&Request, &[String]) -> Option<Response>;

impl Mock {
    async fn start(hook: ResponseHook) -> Self {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let reply = move |request: Request| async move {
            let state = &mut *shared.lock();
            let special = hook(&request, &state.requests);
            let mut response = special.unwrap_or_else(|| respond_to(&request, state));
            if request.method() == "HEAD" {
                response.body_mut().clear();
            }
            let line = format!("{} {}", request.method(), request.uri());
            if line.contains("partNumber") {
                state.part_checksums.push(has_checksum(&request));
            }
            state.requests.push(line);
            Reply::Close(Some(response))
        };
        let origin = http_server::serve(None, reply).await;
        Self { origin, state }
    }

    async fn upload(&self, endpoint: &str, settings: Settings) -> Result<String> {
        upload(
            &*open_store(endpoint, &settings)?,
            "image",
            &sample(SIZE, 0),
        )
        .await
    }

    /// Opens a store that sends one part after the other.
    fn open_serial_store(&self, checksums: bool) -> Arc<dyn Store> {
        let settings = Settings {
            parallel_parts: 1,
            checksums,
            ..settings(MIB)
        };
        open_store(&self.origin, &settings).unwrap()
    }

    /// Empties the bucket and uploads slowly. Returns whether each request for a part had a checksum.
    async fn upload_slowly(&self, store: &dyn Store) -> Vec<bool> {
        *self.state.lock() = State::default();
        upload_slowly(store, "image", &sample(SIZE, 0))
            .await
            .unwrap();
        self.state.lock().part_checksums.clone()
    }

    fn requests(&self) -> Vec<String> {
        self.state.lock().requests.clone()
    }
}

fn open_store(endpoint: &str, settings: &Settings) -> Result<Arc<dyn Store>> {
    let config = s3::Config {
        endpoint: endpoint.to_owned(),
        bucket: "images".to_owned(),
        create_bucket: true,
        access_key: Secret::new("key"),
        secret_key: Secret::new("secret"),
        ..s3::Config::default()
    };
    let driver = S3Store::open(config, settings.clone())?;
    Ok(with_node_layers(driver, settings))
}

fn has_checksum(request: &Request) -> bool {
    header(request, "x-amz-content-sha256") != "UNSIGNED-PAYLOAD"
}

fn respond_with_md5(request: &Request, _: &[String]) -> Option<Response> {
    let stored = http_server::response(200, "");
    (request.method() == "PUT").then(|| with_header(stored, "etag", &md5_hex(request.body())))
}

fn respond_to(request: &Request, state: &mut State) -> Response {
    const MARK: &str = "x-amz-meta-glimpse-put";
    let query = request.uri().query().unwrap_or_default();
    match request.method().as_str() {
        _ if request.uri().path() == "/images" => {
            http_server::response(200, "<Result><IsTruncated>false</IsTruncated></Result>")
        }
        "HEAD" if state.is_complete => {
            let found = with_header(
                http_server::response(200, ""),
                MARK,
                state.mark.as_ref().unwrap(),
            );
            with_header(found, "content-length", &SIZE.to_string())
        }
        "HEAD" => http_server::response(404, ""),
        "POST" if query.starts_with("uploads") => {
            state.mark = Some(header(request, MARK).to_owned());
            http_server::response(200, "<Result><UploadId>u</UploadId></Result>")
        }
        "POST" => {
            state.is_complete = true;
            http_server::response(200, "<Result/>")
        }
        _ => with_header(http_server::response(200, ""), "etag", "part"),
    }
}

fn with_header(mut response: Response, name: &'static str, value: &str) -> Response {
    response.headers_mut().insert(name, value.parse().unwrap());
    response
}

fn header<'a>(request: &'a Request, name: &str) -> &'a str {
    let value = request.headers().get(name);
    value.map_or("", |value| value.to_str().unwrap())
}

fn error_response(status: u16, code: &str) -> Response {
    http_server::response(status, format!("<Error><Code>{code}</Code></Error>"))
}

fn count_matching_requests(requests: &[String], words: &str) -> usize {
    requests.iter().filter(|line| line.contains(words)).count()
}

fn is_signed_for_ireland(request: &Request) -> bool {
    header(request, "authorization").contains("/eu-west-1/s3/")
}

#[tokio::test]
async fn requests_follow_region_redirects() {
    let hooks: [ResponseHook; 2] = [
        |request, _| {
            let moved = error_response(301, "PermanentRedirect");
            (!is_signed_for_ireland(request))
                .then(|| with_header(moved, "x-amz-bucket-region", "eu-west-1"))
        },
        |request, _| {
            let body = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>";
            (!is_signed_for_ireland(request)).then(|| http_server::response(400, body))
        },
    ];
    for hook in hooks {
        let mock = Mock::start(hook).await;
        mock.upload(&mock.origin, settings(MIB)).await.unwrap();
        // The region is remembered, so no part is sent twice.
        assert_eq!(count_matching_requests(&mock.requests(), "partNumber"), 2);
    }
}

#[tokio::test]
async fn repeated_region_redirects_fail() {
    let mock = Mock::start(|_, before| {
        let region = format!("region-{}", before.len());
        Some(with_header(
            error_response(301, "PermanentRedirect"),
            "x-amz-bucket-region",
            &region,
        ))
    });
    let mock = mock.await;
    let error = mock.upload(&mock.origin, settings(MIB)).await.unwrap_err();
    assert!(error.to_string().contains("301"), "{error}");
    // There are two attempts, and each follows one redirect.
    assert_eq!(mock.requests().len(), 4);
}

#[tokio::test]
async fn throttled_uploads_get_double_retries() {
    fn fail_twice(request: &Request, before: &[String], status: u16) -> Option<Response> {
        let line = format!("{} {}", request.method(), request.uri());
        let earlier = before.iter().filter(|earlier| **earlier == line).count();
        (earlier < 2).then(|| error_response(status, "SlowDown"))
    }
    // The settings allow one retry.
    let mock = Mock::start(|request, before| fail_twice(request, before, 503)).await;
    mock.upload(&mock.origin, settings(MIB)).await.unwrap();
    let mock = Mock::start(|request, before| fail_twice(request, before, 500)).await;
    mock.upload(&mock.origin, settings(MIB)).await.unwrap_err();
}

#[tokio::test]
async fn slow_down_in_200_counts_as_throttling() {
    let mock = Mock::start(|request, before| {
        let is_join = request.method() == "POST" && request.uri().query() == Some("uploadId=u");
        let earlier = count_matching_requests(before, "POST /images/image?uploadId=u");
        (is_join && earlier < 2).then(|| error_response(200, "SlowDown"))
    });
    let mock = mock.await;
    mock.upload(&mock.origin, settings(MIB)).await.unwrap();
    assert_eq!(
        count_matching_requests(&mock.requests(), "POST /images/image?uploadId=u"),
        3
    );
}

#[tokio::test]
async fn aborted_upload_does_not_create_bucket() {
    let hooks: [ResponseHook; 2] = [
        |request, _| {
            let is_part = request.uri().to_string().contains("partNumber=2");
            is_part.then(|| error_response(404, "NoSuchUpload"))
        },
        |request, _| {
            let is_join = request.method() == "POST" && request.uri().query() == Some("uploadId=u");
            is_join.then(|| error_response(404, "NoSuchUpload"))
        },
    ];
    for hook in hooks {
        let mock = Mock::start(hook).await;
        let error = mock.upload(&mock.origin, settings(MIB)).await.unwrap_err();
        assert!(
            error.to_string().contains("no longer has the upload"),
            "{error}"
        );
        assert!(!mock.requests().contains(&"PUT /images".to_owned()));
    }
}

/// Responds like a bucket in which the object `image` has the versions 1 and 3, with a delete marker between them.
fn respond_with_versions(request: &Request, _: &[String]) -> Option<Response> {
    const LISTING: &str = "<ListVersionsResult><IsTruncated>false</IsTruncated>\
        <Version><Key>image</Key><VersionId>3</VersionId></Version>\
        <DeleteMarker><Key>image</Key><VersionId>2</VersionId></DeleteMarker>\
        <Version><Key>image</Key><VersionId>1</VersionId></Version>\
        <Version><Key>image-other</Key><VersionId>9</VersionId></Version>\
        </ListVersionsResult>";
    let empty = http_server::response(200, "");
    Some(match request.method().as_str() {
        "GET" => http_server::response(200, LISTING),
        "HEAD" => with_header(empty, "x-amz-version-id", "3"),
        _ => {
            let marker = with_header(empty, "x-amz-delete-marker", "true");
            with_header(marker, "x-amz-version-id", "4")
        }
    })
}

/// Deletes the object `image`. Returns the result, and the query of each DELETE request.
async fn delete_image(hook: ResponseHook) -> (Result<()>, Vec<String>) {
    let mock = Mock::start(hook).await;
    let store = mock.open_serial_store(true);
    let result = store.delete(&store.urls("image").unwrap()[0]).await;
    let requests = mock.requests();
    let deletes = requests
        .iter()
        .filter_map(|line| line.strip_prefix("DELETE /images/image"));
    (result, deletes.map(str::to_owned).collect())
}

#[tokio::test]
async fn deletion_removes_every_version_of_only_its_object() {
    let (result, deletes) = delete_image(respond_with_versions).await;
    result.unwrap();
    assert_eq!(deletes, ["?versionId=1", "?versionId=2", "?versionId=3"]);
}

#[tokio::test]
async fn deletion_removes_an_object_from_before_versioning() {
    let (result, deletes) = delete_image(|request, before| match request.method().as_str() {
        "HEAD" => Some(http_server::response(200, "")),
        _ => respond_with_versions(request, before),
    })
    .await;
    result.unwrap();
    assert_eq!(
        deletes.concat(),
        "?versionId=3?versionId=1?versionId=2?versionId=4"
    );
}

/// Responds like [`respond_with_versions`], but fails the listing with `STATUS`.
fn fail_listing<const STATUS: u16>(request: &Request, before: &[String]) -> Option<Response> {
    match request.method().as_str() {
        "GET" => Some(error_response(STATUS, "Failure")),
        _ => respond_with_versions(request, before),
    }
}

#[tokio::test]
async fn deletion_fails_while_the_listing_of_versions_is_unavailable() {
    let (result, deletes) = delete_image(fail_listing::<500>).await;
    result.unwrap_err();
    // A delete marker would hide the data from the next attempt.
    assert_eq!(deletes, [""; 0]);
}

#[tokio::test]
async fn deletion_works_if_the_server_refuses_to_list_versions() {
    let hooks: [ResponseHook; 4] = [
        fail_listing::<400>,
        fail_listing::<403>,
        fail_listing::<404>,
        fail_listing::<501>,
    ];
    for hook in hooks {
        let (result, deletes) = delete_image(hook).await;
        result.unwrap();
        assert_eq!(deletes, [""]);
    }
}

#[tokio::test]
async fn deletion_works_if_versions_are_protected() {
    let (result, mut deletes) = delete_image(|request, before| {
        if request.method() == "DELETE" && request.uri().query().is_some() {
            return Some(error_response(403, "AccessDenied"));
        }
        respond_with_versions(request, before)
    })
    .await;
    result.unwrap();
    // A denied request is repeated with reloaded credentials.
    deletes.dedup();
    assert_eq!(deletes, ["?versionId=1", ""]);
}

#[tokio::test]
async fn slow_parts_are_streamed_once() {
    let mock = Mock::start(respond_with_md5).await;
    let store = mock.open_serial_store(true);
    assert_eq!(mock.upload_slowly(&*store).await, [false, false]);
}

#[tokio::test]
async fn etag_that_is_no_md5_pauses_streaming() {
    let mock = Mock::start(|_, _| None).await;
    let store = mock.open_serial_store(true);
    assert_eq!(mock.upload_slowly(&*store).await, [false, true, true]);
    assert_eq!(mock.upload_slowly(&*store).await, [true, true]);

    advance_clock(Duration::from_hours(1)).await;
    assert_eq!(mock.upload_slowly(&*store).await, [false, true, true]);
}

#[tokio::test]
async fn etag_is_not_compared_without_checksums() {
    let mock = Mock::start(|_, _| None).await;
    let store = mock.open_serial_store(false);
    assert_eq!(mock.upload_slowly(&*store).await, [false, false]);
}

#[tokio::test]
async fn refused_streamed_part_is_sent_with_its_checksum() {
    let mock = Mock::start(|request, _| {
        let is_refused = request.method() == "PUT" && !has_checksum(request);
        is_refused.then(|| error_response(400, "InvalidRequest"))
    });
    let mock = mock.await;
    let store = mock.open_serial_store(true);
    assert_eq!(mock.upload_slowly(&*store).await, [false, true, true]);
}

#[tokio::test]
async fn stalled_client_ends_streaming_only_for_its_own_upload() {
    let mock = Mock::start(respond_with_md5).await;
    let store = mock.open_serial_store(true);
    let data = sample(SIZE, 0);

    let mut write = store.put("image", Some(SIZE as u64)).await.unwrap();
    write_slowly(&mut *write, &data[..MIB / 2]).await.unwrap();
    advance_clock(2 * settings(MIB).timeout).await;
    write_slowly(&mut *write, &data[MIB / 2..]).await.unwrap();
    write.finish().await.unwrap();
    assert_eq!(mock.state.lock().part_checksums, [true, true]);

    assert_eq!(mock.upload_slowly(&*store).await, [false, false]);
}

#[tokio::test]
async fn object_stores_use_configured_proxy() {
    let proxy = Mock::start(|request, _| {
        let has_password = header(request, "proxy-authorization") == "Basic dXNlcjpwYXNz";
        (!has_password).then(|| http_server::response(407, ""))
    });
    let proxy = proxy.await;
    let target = Mock::start(|_, _| None).await;
    let settings = Settings {
        proxy: Secret::new(proxy.origin.replace("://", "://user:pass@")),
        ..settings(MIB)
    };
    proxy
        .upload(&target.origin, settings.clone())
        .await
        .unwrap();

    let config = swift::Config {
        auth_url: format!("{}/auth/v1.0", target.origin),
        auth_version: 1,
        user: "project:user".to_owned(),
        key: Secret::new("key"),
        ..swift::Config::default()
    };
    let swift = SwiftStore::open(config, settings).unwrap();
    // The call fails because the mock issues no token.
    swift
        .stat(&swift.urls("image").unwrap()[0])
        .await
        .unwrap_err();
    assert_ne!(count_matching_requests(&proxy.requests(), "/auth/v1.0"), 0);
    assert_eq!(target.requests(), [""; 0]);
}
