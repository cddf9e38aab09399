//! Tests of a store that spans several directories, on simulated disks of limited size.

use super::*;

/// Creates a store over the directories `/0`, `/1`, ... with the given weights.
fn spread_store(disks: &[(i64, &SimDisk)]) -> SpreadStore {
    let directories = disks.iter().enumerate().map(|(number, (weight, disk))| {
        let config = Config::new(format!("/{number}"));
        let files = FileStore::with_disk(config, Arc::new((*disk).clone()));
        (*weight, files)
    });
    SpreadStore::new(directories.collect())
}

/// Puts an object and returns the directory that it was stored in.
async fn put_and_locate(store: &SpreadStore, key: &str, declared: Option<u64>) -> Result<String> {
    let data = Bytes::from(vec![1; MIB]);
    let url = put(store, key, declared, &data, MIB).await?.url;
    assert!(store.urls(key)?.contains(&url));
    assert_eq!(collect(store, &url, 0..MIB as u64).await?, data);
    let directory = url.strip_prefix("file:///").unwrap();
    Ok(directory.split_once('/').unwrap().0.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spread_store_passes_conformance_suite() {
    let disks = [SimDisk::new(), SimDisk::new()];
    conformance(&spread_store(&[(1, &disks[0]), (2, &disks[1])]), MIB).await;
}

#[tokio::test]
async fn upload_prefers_highest_weight_with_space() {
    let [low, high, higher] = [SimDisk::new(), SimDisk::new(), SimDisk::new()];
    let store = spread_store(&[(1, &low), (7, &high), (7, &higher)]);
    let mib = MIB as u64;
    for (rooms, declared, directory) in [
        // Among the directories with the highest weight, the one with the most free space wins.
        ([90, 5, 9], None, Some("2")),
        ([90, 9, 5], None, Some("1")),
        ([90, 0, 0], Some(mib), Some("0")),
        ([0, 0, 3], Some(mib), Some("2")),
        ([0, 0, 0], Some(mib), None),
    ] {
        for (disk, room) in [&low, &high, &higher].into_iter().zip(rooms) {
            disk.set_capacity(Some(room * mib));
        }
        match (put_and_locate(&store, "a", declared).await, directory) {
            (Ok(found), Some(expected)) => assert_eq!(found, expected, "{rooms:?}"),
            (Err(StoreError::Full), None) => {}
            other => panic!("{rooms:?}: {other:?}"),
        }
        for url in store.urls("a").unwrap() {
            store.delete(&url).await.ok();
        }
    }
}

#[tokio::test]
async fn key_is_unique_across_directories() {
    let disks = [SimDisk::new(), SimDisk::new()];
    let store = spread_store(&[(2, &disks[0]), (1, &disks[1])]);
    assert_eq!(put_and_locate(&store, "a", None).await.unwrap(), "0");
    disks[0].set_capacity(Some(0));
    let again = put_and_locate(&store, "a", None).await;
    assert!(matches!(again, Err(StoreError::Exists)), "{again:?}");
}

#[tokio::test]
async fn missing_directory_does_not_block_others() {
    let root = tempfile::tempdir().unwrap();
    let owner = Owner {
        cluster: "c".to_owned(),
        store: "s".to_owned(),
    };
    let directories = [("first", 2), ("second", 1)].map(|(name, weight)| {
        let path = root.path().join(name);
        owner.claim(&path, false).unwrap();
        let config = Config {
            owner: Some(owner.clone()),
            ..Config::new(path)
        };
        (weight, FileStore::open(config).unwrap())
    });
    let store = SpreadStore::new(directories.into());
    let data = Bytes::from_static(b"data");
    let first = put(&store, "a", None, &data, 4).await.unwrap().url;
    assert!(first.ends_with("/first/a") && store.problem().is_none());
    let moved_path = root.path().join("away");
    fs::rename(root.path().join("first"), &moved_path).unwrap();
    assert!(store.problem().unwrap().contains("first"));
    let second = put(&store, "b", None, &data, 4).await.unwrap().url;
    assert!(second.ends_with("/second/b"), "{second}");
    assert_eq!(collect(&store, &second, 0..4).await.unwrap(), data);
    // Objects in the missing directory are reported as unavailable, not as missing.
    let stat = store.stat(&first).await;
    assert!(matches!(stat, Err(StoreError::Unavailable(_))), "{stat:?}");
    assert!(store.list().await.is_err());
    fs::rename(&moved_path, root.path().join("first")).unwrap();
    assert_eq!(store.stat(&first).await.unwrap().size, 4);
}

#[tokio::test]
async fn upload_avoids_slow_directory() {
    let [slow, healthy] = ["/slow", "/healthy"]
        .map(|path| FileStore::with_disk(Config::new(path), Arc::new(SimDisk::new())));
    let health = slow.health();
    let store = SpreadStore::new(vec![(2, slow), (1, healthy)]);

    *health.fault.lock() = Some(crate::file::health::DirectoryFault::Slow);
    assert_eq!(put_and_locate(&store, "a", None).await.unwrap(), "healthy");
    *health.fault.lock() = None;
    assert_eq!(put_and_locate(&store, "b", None).await.unwrap(), "slow");
}
