//! The conformance suite that every driver must pass. The store is emptied after each case.

use std::{fmt::Debug, ops::Range, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, TryStreamExt as _, future::join_all};
use tokio::time::Instant;

use crate::{Listed, Result, Store, StoreError, Stored};

const MIB: usize = 1 << 20;
/// Timeout when waiting for background work to take effect.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Writes `data` in pieces of `piece` bytes.
pub async fn put(
    store: &dyn Store,
    key: &str,
    declared: Option<u64>,
    data: &Bytes,
    piece: usize,
) -> Result<Stored> {
    let mut write = store.put(key, declared).await?;
    let mut rest = data.clone();
    while !rest.is_empty() {
        let next = rest.split_to(piece.clamp(1, rest.len()));
        if let Err(error) = write.write(next).await {
            write.abort().await?;
            return Err(error);
        }
    }
    write.finish().await
}

/// Reads a whole range into memory.
pub async fn collect(store: &dyn Store, url: &str, range: Range<u64>) -> Result<Vec<u8>> {
    let pieces = store.get(url, range).await?;
    pieces
        .try_fold(Vec::new(), |mut all, piece| {
            all.extend_from_slice(&piece);
            std::future::ready(Ok(all))
        })
        .await
}

/// Lists everything in the store, sorted by key.
pub async fn list(store: &dyn Store) -> Vec<Listed> {
    let mut all: Vec<Listed> = store.list().await.unwrap().try_collect().await.unwrap();
    all.sort_by(|a, b| a.key.cmp(&b.key));
    all
}

/// Returns test data in which a shifted or swapped piece is detectable.
pub fn sample(len: usize, salt: u64) -> Bytes {
    // Repeating a pattern is fast even in debug builds. Its period is a prime number of words, so no two pieces are
    // equal.
    let words = (0..8191).map(|at| (at ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let period: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
    let mut data = period.repeat(len.div_ceil(period.len()));
    data.truncate(len);
    data.into()
}

/// Runs the suite on an empty store and leaves it empty. `part` is the number of bytes that the driver sends at a time.
pub async fn conformance(store: &dyn Store, part: usize) {
    for case in [
        check_invalid_key_is_rejected(store).boxed_local(),
        put_then_get_round_trips(store, part).boxed_local(),
        zeros_come_back_as_zeros(store).boxed_local(),
        check_exact_ranges(store, part).boxed_local(),
        check_missing_object(store).boxed_local(),
        check_duplicate_key_is_rejected(store).boxed_local(),
        check_later_writer_fails(store, part).boxed_local(),
        one_concurrent_writer_wins(store).boxed_local(),
        nothing_is_visible_before_finish(store, part).boxed_local(),
        check_aborted_write_leaves_nothing(store, part).boxed_local(),
        check_size_mismatch_is_rejected(store, part).boxed_local(),
        check_read_past_end_fails(store).boxed_local(),
        check_replaced_object_is_not_read(store, part).boxed_local(),
        check_foreign_url_is_rejected(store).boxed_local(),
    ] {
        case.await;
        let delete = async |listed: Listed| store.delete(&listed.url).await.unwrap();
        join_all(list(store).await.into_iter().map(delete)).await;
        assert_empty(store).await;
    }
}

/// Runs the suite for a read-only driver. `url` must refer to an object that contains `data`, and `missing` to one that
/// does not exist.
pub async fn read_only(store: &dyn Store, url: &str, missing: &str, data: &Bytes) {
    let len = data.len() as u64;
    assert!(!store.capabilities().writable);
    assert_eq!(store.stat(url).await.unwrap().size, len);
    let (second, last) = (len.min(1)..len.min(2), len.saturating_sub(1)..len);
    for range in [0..0, 0..len, second, len / 3..len / 2, last] {
        let from = usize::try_from(range.start).unwrap();
        let to = usize::try_from(range.end).unwrap();
        let got = collect(store, url, range.clone()).await.unwrap();
        assert!(got == data[from..to], "{range:?}");
    }
    for range in [0..len + 1, len..len + 1, len + 5..len + 6] {
        let got = collect(store, url, range.clone()).await;
        assert!(matches!(got, Err(StoreError::Damaged(_))), "{range:?}");
    }
    assert!(matches!(
        store.stat(missing).await,
        Err(StoreError::NotFound)
    ));
    let got = collect(store, missing, 0..1).await;
    assert!(matches!(got, Err(StoreError::NotFound)), "{got:?}");
    let put = store.put("key", None).await.map(drop);
    assert!(matches!(put, Err(StoreError::Unsupported(_))), "{put:?}");
    let deleted = store.delete(url).await;
    assert!(matches!(deleted, Err(StoreError::Unsupported(_))));
    assert_eq!(list(store).await, []);
    assert_eq!(store.remove_unfinished().await.unwrap(), 0);
    for url in ["", "nothing", "unknown://a/b", "file:///etc/passwd"] {
        let stat = store.stat(url).await;
        assert!(matches!(stat, Err(StoreError::BadLocation)), "{url}");
        let deleted = store.delete(url).await;
        assert!(matches!(deleted, Err(StoreError::BadLocation)), "{url}");
        let got = collect(store, url, 0..1).await;
        assert!(matches!(got, Err(StoreError::BadLocation)), "{url}");
    }
}

async fn put_then_get_round_trips(store: &dyn Store, part: usize) {
    let mut sizes = vec![0, 1, 4095, 4096, 4097, MIB - 1, MIB, MIB + 1];
    sizes.extend([part - 1, part, part + 1, (2 * part).max(5 * MIB) + 12_345]);
    sizes.sort_unstable();
    sizes.dedup();
    let one = async |size: usize, declared: Option<u64>, piece| {
        let key = format!("object-{size}-{}", declared.is_some());
        let data = sample(size, size as u64);
        let Stored { url, size } = put(store, &key, declared, &data, piece).await.unwrap();
        assert!(store.urls(&key).unwrap().contains(&url));
        assert!(
            collect(store, &url, 0..size).await.unwrap() == data,
            "{key}"
        );
        let stat = store.stat(&url).await.unwrap();
        assert_eq!((stat.size, stat.foreign), (size, false));
        Listed { key, url, size }
    };
    let both = |size| [one(size, None, MIB), one(size, Some(size as u64), 65_537)];
    let mut expected = join_all(sizes.into_iter().flat_map(both)).await;
    expected.sort_by(|a, b| a.key.cmp(&b.key));
    assert_eq!(list(store).await, expected);
    assert_eq!(store.attempts(None).await.unwrap(), []);
}

async fn zeros_come_back_as_zeros(store: &dyn Store) {
    let mut data = vec![0; 6 * MIB + 77];
    for at in [0, 3 * MIB - 1, 3 * MIB + 200_000] {
        data[at] = 1;
    }
    let data = Bytes::from(data);
    let stored = put(store, "sparse", None, &data, 100_000).await.unwrap();
    assert_eq!(stored.size, data.len() as u64);
    let got = collect(store, &stored.url, 0..stored.size).await.unwrap();
    assert!(got == data);
}

async fn check_exact_ranges(store: &dyn Store, part: usize) {
    if !store.capabilities().random_access {
        return;
    }
    let data = sample(part + 2 * MIB + 17, 9);
    let len = data.len() as u64;
    let url = put(store, "ranged", None, &data, MIB).await.unwrap().url;
    let mib = MIB as u64;
    let part = part as u64;
    for range in [
        0..0,
        5..5,
        0..1,
        1..2,
        mib - 1..mib + 1,
        7..2 * mib + 9,
        part - 1..part,
        part - 2..part + 2,
        part..part + 3,
        len - 1..len,
        0..len,
    ] {
        let got = collect(store, &url, range.clone()).await.unwrap();
        let from = usize::try_from(range.start).unwrap();
        let to = usize::try_from(range.end).unwrap();
        assert!(got == data[from..to], "{range:?}");
    }
}

async fn check_missing_object(store: &dyn Store) {
    let data = sample(10, 0);
    let url = put(store, "gone", Some(10), &data, 10).await.unwrap().url;
    store.delete(&url).await.unwrap();
    assert!(matches!(
        store.delete(&url).await,
        Err(StoreError::NotFound)
    ));
    assert!(matches!(store.stat(&url).await, Err(StoreError::NotFound)));
    let got = collect(store, &url, 0..1).await;
    assert!(matches!(got, Err(StoreError::NotFound)));
    // The key is free again.
    put(store, "gone", Some(10), &data, 10).await.unwrap();
}

async fn check_duplicate_key_is_rejected(store: &dyn Store) {
    let data = sample(MIB, 1);
    let url = put(store, "taken", None, &data, MIB).await.unwrap().url;
    let again = put(store, "taken", None, &sample(5, 2), MIB).await;
    assert!(matches!(again, Err(StoreError::Exists)), "{again:?}");
    assert!(collect(store, &url, 0..data.len() as u64).await.unwrap() == data);
    assert_eq!(list(store).await.len(), 1);
}

async fn check_later_writer_fails(store: &dyn Store, part: usize) {
    let data = sample(part + 1, 1);
    let mut first = store.put("twice", None).await.unwrap();
    first.write(data.clone()).await.unwrap();
    let mut second = store.put("twice", None).await;
    if let Ok(write) = &mut second {
        write.write(sample(part + 1, 2)).await.unwrap();
    }
    let stored = first.finish().await.unwrap();
    let lost = async { second?.finish().await }.await;
    assert!(matches!(lost, Err(StoreError::Exists)), "{lost:?}");
    wait_for_keys(store, &["twice"]).await;
    assert!(collect(store, &stored.url, 0..stored.size).await.unwrap() == data);
}

async fn one_concurrent_writer_wins(store: &dyn Store) {
    // Skip the race of concurrent writers for remote stores, because not every server can detect which finished first.
    if store.capabilities().one_server {
        return;
    }
    let mut begun = Vec::new();
    for salt in 0..8 {
        let mut write = store.put("contended", None).await.unwrap();
        let data = sample(MIB + 100, salt);
        write.write(data.clone()).await.unwrap();
        begun.push((data, write));
    }
    let writers = begun
        .into_iter()
        .map(|(data, write)| tokio::spawn(async move { (data, write.finish().await) }));
    let mut winner = None;
    for ended in join_all(writers).await {
        match ended.unwrap() {
            (data, Ok(stored)) => {
                assert!(winner.replace((data, stored)).is_none(), "two won");
            }
            (_, Err(error)) => assert!(matches!(error, StoreError::Exists), "{error}"),
        }
    }
    let (data, stored) = winner.expect("one wins");
    let got = collect(store, &stored.url, 0..stored.size).await.unwrap();
    assert!(got == data);
    wait_for_keys(store, &["contended"]).await;
}

async fn nothing_is_visible_before_finish(store: &dyn Store, part: usize) {
    let mut write = store.put("hidden", None).await.unwrap();
    let size = part + 2 * MIB;
    write.write(sample(size, 0)).await.unwrap();
    for url in store.urls("hidden").unwrap() {
        assert!(matches!(store.stat(&url).await, Err(StoreError::NotFound)));
    }
    let visible = list(store).await;
    assert!(
        visible.iter().all(|listed| listed.key.is_empty()),
        "{visible:?}"
    );
    // A concurrent cleanup must not remove the active upload.
    store.remove_unfinished().await.unwrap();
    let stored = write.finish().await.unwrap();
    assert_eq!(store.stat(&stored.url).await.unwrap().size, size as u64);
}

async fn check_aborted_write_leaves_nothing(store: &dyn Store, part: usize) {
    for size in [0, MIB, part + 2 * MIB] {
        let mut write = store.put("early", None).await.unwrap();
        write.write(sample(size, 0)).await.unwrap();
        write.abort().await.unwrap();
        assert_empty(store).await;

        let mut write = store.put("early", None).await.unwrap();
        write.write(sample(size, 0)).await.unwrap();
        // Wait until the server has a part. Otherwise the store could look clean only because nothing has arrived yet.
        if store.capabilities().one_server && size > part {
            wait_until(|| async { store.attempts(None).await.unwrap().len() }, 1).await;
        }
        drop(write);
        wait_for_keys(store, &[]).await;
    }
    put(store, "early", None, &sample(3, 0), 3).await.unwrap();
}

async fn check_size_mismatch_is_rejected(store: &dyn Store, part: usize) {
    let data = sample(part + MIB, 4);
    for declared in [0, 1, data.len() as u64 - 1, data.len() as u64 + 1] {
        let refused = put(store, "odd", Some(declared), &data, 100_000).await;
        assert!(
            matches!(refused, Err(StoreError::Damaged(_))),
            "{refused:?}"
        );
        wait_for_keys(store, &[]).await;
    }
}

async fn check_read_past_end_fails(store: &dyn Store) {
    let data = sample(2 * MIB + 5, 5);
    let len = data.len() as u64;
    let url = put(store, "short", None, &data, MIB).await.unwrap().url;
    for range in [
        0..len + 1,
        len - 1..len + 1,
        len..len + 1,
        len + 5..len + 6,
        0..2 * len,
    ] {
        let got = collect(store, &url, range.clone()).await;
        assert!(matches!(got, Err(StoreError::Damaged(_))), "{range:?}");
    }
}

async fn check_replaced_object_is_not_read(store: &dyn Store, part: usize) {
    let mut before: Option<String> = None;
    for salt in 0..2 {
        let data = sample(part + 1, salt);
        let url = put(store, "named", None, &data, MIB).await.unwrap().url;
        let Some(name) = store.stat(&url).await.unwrap().parts else {
            return;
        };
        let pieces = store.get_part(&url, 3..99, &name).await.unwrap();
        let pieces: Vec<_> = pieces.try_collect().await.unwrap();
        assert_eq!(pieces.concat(), data[3..99]);
        if let Some(before) = before.replace(name) {
            let got = store.get_part(&url, 3..99, &before).await.map(drop);
            assert!(matches!(got, Err(StoreError::Damaged(_))), "{got:?}");
        }
        store.delete(&url).await.unwrap();
    }
}

async fn check_foreign_url_is_rejected(store: &dyn Store) {
    let url = put(store, "mine", None, &sample(5, 6), 5)
        .await
        .unwrap()
        .url;
    let (parent, _) = url.rsplit_once('/').unwrap();
    for url in [
        "",
        "nothing",
        "unknown://a/b",
        &format!("{parent}/../mine"),
        &format!("{parent}/%2e%2e/mine"),
        &format!("{parent}/mine/"),
    ] {
        let stat = store.stat(url).await;
        assert!(
            matches!(stat, Err(StoreError::BadLocation)),
            "{url}: {stat:?}"
        );
        let deleted = store.delete(url).await;
        assert!(
            matches!(deleted, Err(StoreError::BadLocation)),
            "{url}: {deleted:?}"
        );
        let got = collect(store, url, 0..1).await;
        assert!(matches!(got, Err(StoreError::BadLocation)), "{url}");
    }
    assert_eq!(list(store).await.len(), 1);
}

async fn check_invalid_key_is_rejected(store: &dyn Store) {
    for key in [
        "",
        ".",
        "..",
        "a/b",
        "../a",
        ".upload-a",
        "a\0b",
        "a b",
        "é",
        &"k".repeat(300),
    ] {
        let url = store.urls(key);
        assert!(
            matches!(url, Err(StoreError::BadLocation)),
            "{key:?}: {url:?}"
        );
        let refused = store.put(key, None).await.map(drop);
        assert!(
            matches!(refused, Err(StoreError::BadLocation)),
            "{key:?}: {refused:?}"
        );
    }
    assert_eq!(list(store).await, []);
}

async fn assert_empty(store: &dyn Store) {
    assert_eq!(list(store).await, []);
    assert_eq!(store.attempts(None).await.unwrap(), []);
}

/// Waits until the store holds exactly these keys.
async fn wait_for_keys(store: &dyn Store, keys: &[&str]) {
    wait_until(|| async { store.attempts(None).await.unwrap() }, []).await;
    let held = || async { Vec::from_iter(list(store).await.into_iter().map(|one| one.key)) };
    wait_until(held, keys).await;
}

async fn wait_until<T: PartialEq<E> + Debug, E, F: Future<Output = T>>(
    observe: impl Fn() -> F,
    expected: E,
) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = observe().await;
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "it stays at {found:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
