//! Tests the `http` driver as a node configures it, against nginx and against every simulated server fault.

use std::{fs::File, os::unix::fs::FileExt as _};

use futures_util::{TryStreamExt as _, future::join_all};
use glimpse_store::testing::{collect, read_only, sample};
use glimpse_tests::{Origin, free_port};

use super::*;

const MIB: usize = 1 << 20;
const SIZE: usize = 100_000;
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
const UNREACHABLE: &str = "Err(Unavailable";

/// Each row has a fault of `Origin::faulty`, the expected result of a full or range download, and the expected number
/// of requests.
const FAULTS: &[(&str, &str, usize)] = &[
    ("chunked", "Ok", 1),
    ("nolength", "Ok", 1),
    ("ignorerange", "Ok", 1),
    ("script", "Ok", 1),
    ("close:60000", "Ok", 2),
    ("cutchunk:60000", "Ok", 2),
    ("once:409", "Ok", 2),
    ("once:429", "Ok", 2),
    ("once:500", "Ok", 2),
    ("once:503", "Ok", 2),
    ("close", UNREACHABLE, 2),
    ("script:60000", UNREACHABLE, 2),
    ("cutchunk", UNREACHABLE, 2),
    ("badchunk", UNREACHABLE, 2),
    ("changing:60000", UNREACHABLE, 2),
    ("expiring:60000", "Err(Denied", 2),
    ("longer", "Err(Damaged", 1),
    ("shorter", "Err(Damaged", 1),
    ("wrongrange", "Err(Damaged", 1),
    ("status:401", "Err(Denied", 1),
    ("status:403", "Err(Denied", 1),
    ("status:404", "Err(NotFound", 1),
    ("status:409", UNREACHABLE, 3),
    ("status:429", UNREACHABLE, 3),
    ("status:500", UNREACHABLE, 3),
    ("status:503", UNREACHABLE, 3),
];

/// Returns a host name whose label is too long, so that resolution fails without a DNS query.
fn unknown_host() -> String {
    format!("{}.invalid", "x".repeat(64))
}

/// Opens a store that makes up to three attempts and resumes a transfer once.
fn store(idle_timeout: Duration) -> Arc<dyn Store> {
    let mut config = Config::default();
    config.import.uri_filter.allowed_ports.clear();
    config.import.uri_filter.allowed_hosts = vec!["127.0.0.1".to_owned(), unknown_host()];
    (config.outbound.idle_timeout, config.outbound.resumes) = (idle_timeout, 1);
    let store = StoreConfig {
        retries: 2,
        retry_delay: Duration::from_millis(1),
        ..StoreConfig::default()
    };
    open(&config, &store)
}

/// Asserts that a full download and a range download both end with `end`, and that all bytes received are correct.
async fn assert_downloads_end(store: &dyn Store, url: &str, end: &str) {
    let data = sample(SIZE, 0);
    for range in [0..SIZE, 30_000..SIZE - 7] {
        let url = format!("{url}?key=hunter2&case={}", range.start);
        let read = async {
            let mut pieces = store
                .get(&url, range.start as u64..range.end as u64)
                .await?;
            let mut rest = &data[range];
            while let Some(piece) = pieces.try_next().await? {
                rest = rest.strip_prefix(&piece[..]).expect("the right bytes");
            }
            assert_eq!(rest.len(), 0, "{url}");
            Ok::<_, StoreError>(())
        };
        let ended = format!("{:?}", read.await);
        assert!(
            ended.starts_with(end) && !ended.contains("hunter2"),
            "{url}: {ended}"
        );
    }
}

#[tokio::test]
async fn faulty_responses_cause_bounded_retries() {
    let store = store(LONG_TIMEOUT);
    let origin = Origin::start().await;
    origin.put("image", sample(SIZE, 0));
    let rows = FAULTS.iter().map(async |(fault, end, _)| {
        assert_downloads_end(&*store, &origin.faulty_url(fault, "image"), end).await;
    });
    join_all(rows).await;
    let seen = origin.request_targets();
    for (fault, _, requests) in FAULTS {
        let its = seen
            .iter()
            .filter(|target| target.starts_with(&format!("/{fault}/")));
        assert_eq!(its.count(), 2 * requests, "{fault}");
    }
}

#[tokio::test]
async fn retry_after_header_is_honored() {
    let store = store(LONG_TIMEOUT);
    let origin = Origin::start().await;
    origin.put("image", "data");
    let url = origin.faulty_url("once:503", "image");
    let began = std::time::Instant::now();
    assert_eq!(collect(&*store, &url, 0..4).await.unwrap(), b"data");
    assert!(began.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn unresponsive_server_is_reported_unavailable() {
    let store = store(Duration::from_millis(50));
    let origin = Origin::start().await;
    origin.put("image", sample(SIZE, 0));
    let urls = [
        origin.faulty_url("stall", "image"),
        origin.faulty_url("reset", "image"),
        format!("http://127.0.0.1:{}/image", free_port()),
        format!("http://{}/image", unknown_host()),
    ];
    join_all(
        urls.iter()
            .map(|url| assert_downloads_end(&*store, url, UNREACHABLE)),
    )
    .await;
}

#[tokio::test]
async fn http_store_conforms_at_every_size() {
    let store = store(LONG_TIMEOUT);
    let origin = Origin::start().await;
    for size in [0, 1, MIB - 1, MIB, MIB + 1, 5 * MIB + 12_345] {
        let name = size.to_string();
        let data = sample(size, 0);
        origin.put(&name, &data);
        read_only(&*store, &origin.url(&name), &origin.url("missing"), &data).await;
    }
    let url = origin.url("sparse");
    let size = 5 << 30;
    let sparse = File::create(origin.path("sparse")).unwrap();
    sparse.write_all_at(b"end", size - 3).unwrap();
    assert_eq!(store.stat(&url).await.unwrap().size, size);
    assert_eq!(
        collect(&*store, &url, size - 4..size).await.unwrap(),
        b"\0end"
    );
}
