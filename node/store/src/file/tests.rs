//! The `file` driver on real and on simulated disks.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
};

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use std::sync::atomic::Ordering;

use self::slow_disk::{HangingCall, SlowDisk};
use super::*;
use crate::testing::{SimDisk, collect, conformance, put};

mod slow_disk;
mod spread;

const MIB: usize = 1 << 20;

fn open_store(config: Config) -> Arc<dyn Store> {
    Arc::new(FileStore::open(config).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_driver_passes_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    for thin_provisioning in [false, true] {
        let store = open_store(Config {
            thin_provisioning,
            ..Config::new(dir.path().join(format!("thin {thin_provisioning}")))
        });
        conformance(&*store, MIB).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_disk_passes_conformance_suite() {
    let disk = Arc::new(SimDisk::new());
    conformance(&FileStore::with_disk(Config::new("/images"), disk), MIB).await;
}

#[tokio::test]
async fn only_thin_provisioning_creates_holes() {
    let dir = tempfile::tempdir().unwrap();
    let mut data = vec![0; 8 * MIB];
    data[5 * MIB] = 1;
    let data = Bytes::from(data);
    for thin_provisioning in [false, true] {
        let path = dir.path().join(thin_provisioning.to_string());
        let store = open_store(Config {
            thin_provisioning,
            ..Config::new(&path)
        });
        assert_eq!(store.capabilities().thin, thin_provisioning);
        put(&*store, "zeros", Some(data.len() as u64), &data, MIB)
            .await
            .unwrap();
        let allocated = fs::metadata(path.join("zeros")).unwrap().blocks() * 512;
        let thin = allocated < MIB as u64;
        assert_eq!(thin, thin_provisioning, "{allocated} bytes allocated");
    }
}

#[tokio::test]
async fn files_get_configured_mode() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(Config {
        file_mode: Some(0o604),
        ..Config::new(dir.path())
    });
    put(&*store, "moded", None, &Bytes::from_static(b"x"), 1)
        .await
        .unwrap();
    let mode = fs::metadata(dir.path().join("moded"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o604);
}

#[tokio::test]
async fn non_regular_files_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    let store = open_store(Config::new(&root));
    fs::write(dir.path().join("secret"), "secret").unwrap();
    symlink(dir.path().join("secret"), root.join("link")).unwrap();
    fs::create_dir(root.join("folder")).unwrap();
    let fifo = root.join("fifo");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &fifo,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RWXU,
        0,
    )
    .unwrap();
    for name in ["link", "folder", "fifo"] {
        let url = format!("file://{}", root.join(name).display());
        let got = collect(&*store, &url, 0..1).await;
        assert!(
            matches!(got, Err(StoreError::BadLocation)),
            "{name}: {got:?}"
        );
    }
    let listed = store.list().await.unwrap().count().await;
    assert_eq!(listed, 0);
    fs::remove_file(dir.path().join("secret")).unwrap();
    for name in ["link", "folder", "fifo"] {
        let taken = store.put(name, None).await.map(drop);
        assert!(
            matches!(taken, Err(StoreError::Exists)),
            "{name}: {taken:?}"
        );
    }
    let url = store.urls("folder").unwrap().remove(0);
    let deletion = store.delete(&url).await;
    assert!(
        matches!(deletion, Err(StoreError::BadLocation)),
        "{deletion:?}"
    );
    assert!(root.join("folder").is_dir());
}

#[tokio::test]
async fn upload_preallocates_in_steps_not_whole_declared_size() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(Config::new(dir.path()));
    let announced = 130 * MIB as u64;
    let mut write = store.put("k", Some(announced)).await.unwrap();
    let mib = Bytes::from(vec![1; MIB]);
    let taken = || {
        let mut entries = fs::read_dir(dir.path()).unwrap();
        entries
            .next()
            .unwrap()
            .unwrap()
            .metadata()
            .unwrap()
            .blocks()
            * 512
    };
    for _ in 0..3 {
        write.write(mib.clone()).await.unwrap();
    }
    wait_until("a first step", || taken() > 0).await;
    assert!(taken() < 70 * MIB as u64, "{} bytes are taken", taken());
    for _ in 3..130 {
        write.write(mib.clone()).await.unwrap();
    }
    write.finish().await.unwrap();
    assert_eq!(fs::metadata(dir.path().join("k")).unwrap().len(), announced);
}

#[tokio::test]
async fn reserved_space_error_differs_from_full_disk() {
    let disk = SimDisk::new();
    let config = Config {
        keep_free: 1000,
        ..Config::new("/images")
    };
    let store = FileStore::with_disk(config, Arc::new(disk.clone()));
    for (room, kept) in [(1, false), (99, false), (100, true), (1099, true)] {
        disk.set_capacity(Some(room));
        let full = store.put("k", Some(100)).await.map(drop);
        match full {
            Err(StoreError::KeptFree) if kept => {}
            Err(StoreError::Full) if !kept => {}
            other => panic!("{room}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn unmounted_store_is_unavailable_until_mounted() {
    let dir = tempfile::tempdir().unwrap();
    let (path, aside) = (dir.path().join("images"), dir.path().join("aside"));
    let owner = Owner {
        cluster: "c".to_owned(),
        store: "s".to_owned(),
    };
    owner.claim(&path, false).unwrap();
    let config = Config {
        owner: Some(owner),
        ..Config::new(&path)
    };
    let x = Bytes::from_static(b"x");
    let open_now = open_store(config.clone());
    let url = put(&*open_now, "k", None, &x, 1).await.unwrap().url;
    assert!(!open_now.stat(&url).await.unwrap().foreign);
    assert_eq!(open_now.problem(), None);
    fs::rename(&path, &aside).unwrap();
    // An unmounted store looks like a missing directory, or like a directory with unrelated files that the mount used
    // to hide. Test each case with a store that was already open and with a newly opened one.
    for has_hidden_files in [false, true] {
        if has_hidden_files {
            fs::create_dir(&path).unwrap();
            fs::write(path.join("k"), "below").unwrap();
            fs::write(path.join(".upload-k-1"), "below").unwrap();
        }
        for store in [&open_now, &open_store(config.clone())] {
            let problem = store.problem().unwrap();
            assert!(problem.contains(&path.display().to_string()), "{problem}");
            let calls = [
                put(&**store, "l", None, &x, 1).await.map(drop),
                store.stat(&url).await.map(drop),
                store.delete(&url).await,
                store.list().await.map(drop),
                store.remove_unfinished().await.map(drop),
            ];
            for call in calls {
                assert!(matches!(call, Err(StoreError::Unavailable(_))), "{call:?}");
            }
        }
    }
    assert_eq!(fs::read_dir(&path).unwrap().count(), 2);
    let late = open_store(config);
    fs::remove_dir_all(&path).unwrap();
    fs::rename(&aside, &path).unwrap();
    for store in [open_now, late] {
        assert_eq!(store.problem(), None);
        assert_eq!(collect(&*store, &url, 0..1).await.unwrap(), b"x");
    }
}

#[tokio::test]
async fn symlinked_root_accepts_both_paths() {
    let dir = tempfile::tempdir().unwrap();
    let real = dir.path().join("real");
    fs::create_dir(&real).unwrap();
    symlink(&real, dir.path().join("link")).unwrap();
    let store = open_store(Config::new(dir.path().join("link")));
    let stored = put(&*store, "k", None, &Bytes::from_static(b"x"), 1)
        .await
        .unwrap();
    assert_eq!(
        stored.url,
        format!("file://{}/link/k", dir.path().display())
    );
    let real = real.canonicalize().unwrap();
    let other = format!("file://{}/k", real.display());
    assert_eq!(store.stat(&other).await.unwrap().size, 1);
}

#[tokio::test]
async fn moved_store_resolves_old_locations() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let link = dir.path().join("link");
    fs::create_dir(&old).unwrap();
    symlink(&old, &link).unwrap();
    let mut config = Config::new(&link);
    let mut urls = Vec::new();
    {
        let store = FileStore::open(config.clone()).unwrap();
        urls.push(
            put(&store, "k", None, &Bytes::from_static(b"moved"), 9)
                .await
                .unwrap()
                .url,
        );
        urls.push(format!(
            "file://{}/k",
            old.canonicalize().unwrap().display()
        ));
        config.earlier_roots.extend_from_slice(store.roots());
    }
    fs::remove_file(&link).unwrap();
    fs::rename(&old, &new).unwrap();
    // Files that appear at the old path do not belong to the store.
    fs::create_dir(&old).unwrap();
    fs::write(old.join("k"), "other").unwrap();
    fs::write(old.join("stranger"), "other").unwrap();
    config.path = new;
    let store = open_store(config.clone());
    for url in &urls {
        assert_eq!(
            collect(&*store, url, 0..5).await.unwrap(),
            b"moved",
            "{url}"
        );
    }
    let foreign_url = format!("file://{}/stranger", link.display());
    assert!(matches!(
        store.stat(&foreign_url).await,
        Err(StoreError::NotFound)
    ));
    store.delete(&urls[0]).await.unwrap();
    assert_eq!(fs::read(old.join("k")).unwrap(), b"other");
    config.earlier_roots.clear();
    let without = open_store(config).stat(&urls[1]).await;
    assert!(
        matches!(without, Err(StoreError::BadLocation)),
        "{without:?}"
    );
}

#[tokio::test]
async fn cleanup_removes_only_abandoned_uploads() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(".upload-dead-1"), "x").unwrap();
    fs::write(dir.path().join("README.txt"), "of the operator").unwrap();
    let ours = open_store(Config::new(dir.path()));
    let theirs = open_store(Config::new(dir.path()));
    let mut write = theirs.put("alive", None).await.unwrap();
    write.write(Bytes::from_static(b"alive")).await.unwrap();
    assert_eq!(ours.remove_unfinished().await.unwrap(), 1);
    let url = write.finish().await.unwrap().url;
    assert_eq!(collect(&*ours, &url, 0..5).await.unwrap(), b"alive");
    assert!(dir.path().join("README.txt").exists());
}

#[tokio::test]
async fn temp_file_locked_by_cleanup_is_recreated() {
    let disk = SimDisk::new();
    let store = FileStore::with_disk(Config::new("/images"), Arc::new(disk.clone()));
    disk.race_cleanup(2);
    let url = put(&store, "k", None, &Bytes::from_static(b"x"), 1)
        .await
        .unwrap()
        .url;
    assert_eq!(collect(&store, &url, 0..1).await.unwrap(), b"x");
    disk.race_cleanup(u32::MAX);
    let refused = put(&store, "l", None, &Bytes::from_static(b"x"), 1).await;
    assert!(
        matches!(refused, Err(StoreError::Unavailable(_))),
        "{refused:?}"
    );
}

#[tokio::test]
async fn cleanup_without_locks_keeps_active_uploads() {
    let disk = SimDisk::new();
    disk.remove_locks();
    let store = FileStore::with_disk(Config::new("/images"), Arc::new(disk.clone()));
    let write = start_upload(&store, b"alive").await;
    assert_eq!(store.remove_unfinished().await.unwrap(), 0);
    let url = write.finish().await.unwrap().url;
    assert_eq!(collect(&store, &url, 0..5).await.unwrap(), b"alive");
}

/// The cleanup of unfinished uploads can run between a file's creation and its locking. The writer must notice that.
#[test]
fn concurrent_cleanup_never_removes_new_uploads() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let cleaner = scope.spawn(|| {
            let mut removed = 0;
            while !done.load(Ordering::SeqCst) {
                removed += remove_abandoned_uploads(&disk).unwrap();
            }
            removed
        });
        let lost = (0..3000).find(|number| {
            let name = format!("{TEMP_PREFIX}{number}");
            let Ok(_file) = disk.create(&name, false) else {
                return false;
            };
            disk.remove(&name).is_err()
        });
        done.store(true, Ordering::SeqCst);
        println!("{} were taken before", cleaner.join().unwrap());
        assert_eq!(lost, None);
    });
}

#[tokio::test]
async fn cancelled_finish_leaves_no_partial_object() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(Config::new(dir.path()));
    let size = 2 * MIB as u64;
    for round in 0..20_u32 {
        let mut write = store.put("cancelled", None).await.unwrap();
        write.write(Bytes::from(vec![1; 2 * MIB])).await.unwrap();
        let finish = write.finish();
        let timeout = std::time::Duration::from_micros(u64::from(round) * 100);
        let _ = tokio::time::timeout(timeout, finish).await;
        wait_until("no temporary file is left", || {
            let mut entries = fs::read_dir(dir.path()).unwrap();
            entries.all(|entry| entry.unwrap().file_name() == "cancelled")
        })
        .await;
        match fs::metadata(dir.path().join("cancelled")) {
            Ok(found) => {
                assert_eq!(found.len(), size);
                fs::remove_file(dir.path().join("cancelled")).unwrap();
            }
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::NotFound),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_out_finish_never_publishes_object() {
    let disk = SlowDisk::new(HangingCall::FileSync);
    let store = slow_store(&disk);
    let write = start_upload(&store, b"first").await;
    assert!(matches!(
        write.finish().await,
        Err(StoreError::Unavailable(_))
    ));
    disk.release();
    wait_until("no temporary file is left", || {
        disk.inner.list().unwrap().next().is_none()
    })
    .await;
    assert_eq!(disk.renames.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_out_upload_never_removes_newer_object() {
    let disk = SlowDisk::new(HangingCall::DirectorySync);
    let store = slow_store(&disk);
    let write = start_upload(&store, b"first").await;
    assert!(matches!(
        write.finish().await,
        Err(StoreError::Unavailable(_))
    ));
    assert_eq!(disk.renames.load(Ordering::SeqCst), 1);
    // The key's owner removes the object that became visible, and the next upload does not hang.
    disk.inner.remove("k").unwrap();
    let quick = FileStore::with_disk(Config::new("/images"), Arc::new(disk.inner.clone()));
    let url = put(&quick, "k", None, &Bytes::from_static(b"second"), 6)
        .await
        .unwrap()
        .url;
    disk.release();
    drop(store);
    wait_until("the first has ended", || Arc::strong_count(&disk) == 1).await;
    assert_eq!(collect(&quick, &url, 0..6).await.unwrap(), b"second");
}

fn slow_store(disk: &Arc<SlowDisk>) -> FileStore {
    let config = Config {
        timeout: Some(std::time::Duration::from_millis(100)),
        ..Config::new("/images")
    };
    FileStore::with_disk(config, Arc::clone(disk) as Arc<dyn Disk>)
}

async fn start_upload(store: &FileStore, data: &'static [u8]) -> Box<dyn Write> {
    let mut write = store.put("k", None).await.unwrap();
    write.write(Bytes::from_static(data)).await.unwrap();
    write
}

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
    while !holds() {
        assert!(std::time::Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn upload_to_full_disk_leaves_nothing() {
    let disk = SimDisk::new();
    let store = FileStore::with_disk(Config::new("/images"), Arc::new(disk.clone()));
    let data = Bytes::from(vec![1; 4 * MIB + 9]);
    let len = data.len() as u64;
    for room in [0, 1, MIB as u64, 3 * MIB as u64 + 1, len - 1] {
        for declared in [None, Some(len)] {
            disk.set_capacity(Some(room));
            let full = put(&store, "big", declared, &data, 70_000).await;
            assert!(
                matches!(full, Err(StoreError::Full)),
                "{room} {declared:?}: {full:?}"
            );
            assert_eq!(disk.list().unwrap().count(), 0);
        }
    }
    disk.set_capacity(Some(len));
    put(&store, "big", Some(len), &data, 70_000).await.unwrap();
}

#[tokio::test]
async fn uploads_cannot_use_reserved_disk_space() {
    let keep_free = 2 * MIB as u64;
    for thin_provisioning in [false, true] {
        let disk = SimDisk::new();
        let config = Config {
            keep_free,
            thin_provisioning,
            ..Config::new("/images")
        };
        let store = FileStore::with_disk(config, Arc::new(disk.clone()));
        let data = Bytes::from(vec![1; 3 * MIB + 9]);
        let len = data.len() as u64;
        for declared in [None, Some(len)] {
            for room in [0, keep_free - 1, keep_free, keep_free + len - 1] {
                disk.set_capacity(Some(room));
                let full = put(&store, "big", declared, &data, 70_000).await;
                assert!(
                    matches!(full, Err(StoreError::Full | StoreError::KeptFree)),
                    "{room} {declared:?}: {full:?}"
                );
                assert_eq!(disk.list().unwrap().count(), 0);
            }
            disk.set_capacity(Some(keep_free + len));
            let url = put(&store, "big", declared, &data, 70_000)
                .await
                .unwrap()
                .url;
            store.delete(&url).await.unwrap();
        }
    }
}

#[test]
fn unwritable_directory_denies_uploads() {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o500)).unwrap();
    let path = dir.path().to_owned();
    // Root can write anywhere, so drop that capability in one thread. Threads that it starts inherit this.
    let unprivileged = std::thread::spawn(move || {
        let mut rights = capabilities(None).unwrap();
        rights.effective.remove(CapabilitySet::DAC_OVERRIDE);
        set_capabilities(None, rights).unwrap();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        runtime.block_on(async {
            let store = open_store(Config::new(path));
            store.put("k", None).await.map(drop)
        })
    });
    let denied = unprivileged.join().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    assert!(matches!(denied, Err(StoreError::Denied(_))), "{denied:?}");
}

#[tokio::test]
async fn read_error_is_not_reported_as_damage() {
    let disk = SimDisk::new();
    let store = FileStore::with_disk(Config::new("/images"), Arc::new(disk.clone()));
    let mut writer = store.put("key", None).await.unwrap();
    writer.write(vec![1; 100].into()).await.unwrap();
    let url = writer.finish().await.unwrap().url;
    disk.break_sector(50);
    let read = async |range| store.get(&url, range).await.unwrap().next().await.unwrap();
    assert_eq!(read(0..50).await.unwrap().len(), 50);
    let error = read(0..100).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
    assert!(error.is_failed_disk_read());
}

/// Simulates a power failure at random points in a sequence of puts and deletes. Afterwards every object must be absent
/// or complete: present if its put was acknowledged, and absent if its delete was.
#[tokio::test]
async fn power_cut_leaves_no_partial_object() {
    let points: u64 = match std::env::var("GLIMPSE_CRASH_POINTS") {
        Ok(text) => text.parse().expect("GLIMPSE_CRASH_POINTS is a number"),
        Err(_) => 100,
    };
    let seed: u64 = match std::env::var("GLIMPSE_SEED") {
        Ok(text) => text.parse().expect("GLIMPSE_SEED is a number"),
        Err(_) => rand::random(),
    };
    println!("GLIMPSE_SEED={seed} GLIMPSE_CRASH_POINTS={points}");
    let mut cuts_that_lost = 0;
    for point in 0..points {
        let seed = seed ^ u64::wrapping_mul(point, 0x9e37_79b9_7f4a_7c15);
        let uncut = SimDisk::new();
        run_workload(&uncut, seed).await;
        let disk = SimDisk::new();
        let cut = StdRng::seed_from_u64(!seed).random_range(0..uncut.changes());
        disk.cut_at(cut);
        let done = run_workload(&disk, seed).await;
        let disk = disk.restart(seed);
        let store = FileStore::with_disk(Config::new("/images"), Arc::new(disk.clone()));
        store.remove_unfinished().await.unwrap();
        for object in done {
            let name = format!("{} at seed {seed}, cut {cut}", object.key);
            let url = format!("file:///images/{}", object.key);
            let len = object.data.len() as u64;
            match store.stat(&url).await {
                Ok(stat) => {
                    assert!(!object.deleted, "{name}: came back");
                    assert_eq!(stat.size, len, "{name}");
                    assert!(
                        collect(&store, &url, 0..len).await.unwrap() == object.data,
                        "{name}"
                    );
                }
                Err(StoreError::NotFound) => {
                    assert!(
                        !object.acknowledged || object.may_be_deleted,
                        "{name}: lost"
                    );
                    cuts_that_lost += 1;
                }
                Err(error) => panic!("{name}: {error}"),
            }
        }
        let mut listed = store.list().await.unwrap();
        while let Some(listed) = listed.next().await {
            assert!(
                !listed.unwrap().key.is_empty(),
                "a leftover at seed {seed}, cut {cut}"
            );
        }
    }
    assert!(
        points < 20 || cuts_that_lost > 0,
        "no cut ever hit an object"
    );
}

/// One object of a power failure test: its data, and how far its put and its delete got before the failure.
struct ObjectOutcome {
    key: String,
    data: Bytes,
    acknowledged: bool,
    may_be_deleted: bool,
    deleted: bool,
}

async fn run_workload(disk: &SimDisk, seed: u64) -> Vec<ObjectOutcome> {
    let mut rng = StdRng::seed_from_u64(seed);
    let config = Config {
        thin_provisioning: rng.random(),
        ..Config::new("/images")
    };
    let store = FileStore::with_disk(config, Arc::new(disk.clone()));
    let mut done = Vec::new();
    for number in 0..3 {
        let len = rng.random_range(0..3) * MIB / 2 + rng.random_range(0..100_000);
        let mut data = vec![0; len];
        for part in data.chunks_mut(30_000) {
            if rng.random() {
                part.fill(rng.random());
            }
        }
        let data = Bytes::from(data);
        let declared = rng.random_bool(0.5).then_some(len as u64);
        let key = format!("object-{number}");
        let put = put(&store, &key, declared, &data, MIB).await;
        let mut object = ObjectOutcome {
            key,
            data,
            acknowledged: put.is_ok(),
            may_be_deleted: false,
            deleted: false,
        };
        if let Ok(stored) = put
            && rng.random_bool(0.3)
        {
            object.may_be_deleted = true;
            object.deleted = store.delete(&stored.url).await.is_ok();
        }
        done.push(object);
    }
    done
}

#[test]
fn cleanup_continues_after_unreadable_file() {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
    let dir = tempfile::tempdir().unwrap();
    for (name, mode) in [("a", 0o600), ("b", 0), ("c", 0o600)] {
        let file = fs::File::create(dir.path().join(format!(".upload-{name}"))).unwrap();
        file.set_permissions(fs::Permissions::from_mode(mode))
            .unwrap();
    }
    let path = dir.path().to_owned();
    let unprivileged = std::thread::spawn(move || {
        let mut rights = capabilities(None).unwrap();
        rights.effective.remove(CapabilitySet::DAC_OVERRIDE);
        rights.effective.remove(CapabilitySet::DAC_READ_SEARCH);
        set_capabilities(None, rights).unwrap();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        runtime.block_on(async { open_store(Config::new(path)).remove_unfinished().await })
    });
    assert_eq!(unprivileged.join().unwrap().unwrap(), 2);
    assert!(dir.path().join(".upload-b").exists());
}
