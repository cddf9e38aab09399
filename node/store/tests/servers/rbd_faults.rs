//! Tests of the `rbd` driver with a cluster that is full, denies access, is unreachable or hangs, and of the store's
//! recovery afterwards.

use std::{fs, path::Path, time::Duration};

use futures_util::{TryStreamExt as _, future::join_all};
use glimpse_store::{
    Store, StoreError, discard_attempts,
    testing::{collect, sample},
};
use glimpse_tests::{eventually, free_port};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    MIB, ROUND_TRIP_KEY, assert_object_contains, env,
    pool::{PIECE, Pool},
    round_trip, upload,
};

/// Gives the pool its own Ceph configuration file, which is the usual one with `line` appended.
fn configure(pool: &mut Pool, folder: &TempDir, line: &str) {
    let usual = fs::read_to_string(env("RBD_STORE_CEPH_CONF")).unwrap();
    pool.config.ceph_conf = format!("{}/ceph.conf", folder.path().display());
    fs::write(&pool.config.ceph_conf, format!("{usual}[client]\n{line}\n")).unwrap();
}

async fn assert_recovers(store: &dyn Store) {
    eventually("the store works again", || async {
        // Remove the leftovers of earlier attempts, which would occupy the key.
        for url in store.urls(ROUND_TRIP_KEY).unwrap_or_default() {
            store.delete(&url).await.ok();
        }
        discard_attempts(store, ROUND_TRIP_KEY).await.ok();
        round_trip(store).await.ok()
    })
    .await;
}

async fn assert_unavailable(store: &dyn Store, url: &str) {
    tokio::join!(
        async { fails!(collect(store, url, 0..9), StoreError::Unavailable(_)) },
        async { fails!(store.stat(url), StoreError::Unavailable(_)) },
        async { fails!(store.list(), StoreError::Unavailable(_)) },
        async { fails!(store.delete(url), StoreError::Unavailable(_)) },
        async { fails!(store.put("new", None), StoreError::Unavailable(_)) },
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn full_pool_rejects_uploads_but_allows_deletes() {
    let pool = Pool::new().await;
    let store = pool.store();
    let data = sample(MIB, 0);
    let url = upload(&*store, "before", &data).await.unwrap();
    let mut write = store.put("during", None).await.unwrap();
    write.write(sample(PIECE + MIB, 0)).await.unwrap();
    pool.run("ceph osd pool set-quota $POOL max_bytes 1").await;
    let is_full = || async {
        let text = pool.run("ceph osd pool ls detail | grep $POOL").await;
        text.contains("full").then_some(())
    };
    eventually("the cluster has noticed", is_full).await;
    fails!(upload(&*store, "after", &data), StoreError::Full);
    fails!(write.finish(), StoreError::Full);
    assert_object_contains(&*store, &url, &data).await;
    store.delete(&url).await.unwrap();
    pool.assert_empty().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn rbd_store_picks_up_rotated_ceph_key() {
    let mut pool = Pool::new().await;
    let folder = TempDir::new().unwrap();
    let data = sample(9, 0);
    let url = upload(&*pool.store(), "image", &data).await.unwrap();
    let keyring = folder.path().join("keyring").display().to_string();
    configure(&mut pool, &folder, &format!("keyring = {keyring}"));
    pool.config.user = pool.name.clone();
    let user = "ceph auth get-or-create client.$POOL mon 'profile rbd' osd";
    pool.run(&format!("{user} 'profile rbd-read-only' -o {keyring}"))
        .await;
    let store = pool.store();
    assert_object_contains(&*store, &url, &data).await;
    fails!(store.put("other", None), StoreError::Denied(_));
    fails!(store.delete(&url), StoreError::Denied(_));

    let new = pool
        .run(&format!("ceph auth rm client.$POOL; {user} 'profile rbd'"))
        .await;
    fails!(pool.store().stat(&url), StoreError::Denied(_));
    fs::write(&keyring, new).unwrap();
    assert_recovers(&*store).await;
    assert_object_contains(&*store, &url, &data).await;
    pool.run("ceph auth rm client.$POOL").await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn connection_errors_never_report_missing_image() {
    let mut pool = Pool::new().await;
    let folder = TempDir::new().unwrap();
    let url = "rbd://image";
    pool.config.pool = "missing".to_owned();
    assert_unavailable(&*pool.store(), url).await;
    pool.config.pool = pool.name.clone();
    pool.config.ceph_conf = "/missing".to_owned();
    assert_unavailable(&*pool.store(), url).await;
    // The name is too long for a DNS label, so the resolver fails without sending a query.
    let unknown = format!("mon host = {}.invalid", "x".repeat(64));
    configure(&mut pool, &folder, &unknown);
    assert_unavailable(&*pool.store(), url).await;

    configure(
        &mut pool,
        &folder,
        &format!("mon host = 127.0.0.1:{}", free_port()),
    );
    (pool.settings.timeout, pool.settings.retry.retries) = (Duration::from_secs(1), 0);
    let store = pool.store();
    assert_unavailable(&*store, url).await;
    configure(&mut pool, &folder, "");
    eventually("the monitor is found", || async {
        store.attempts(None).await.ok()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn blocklisted_writer_reconnects_after_failure() {
    let pool = Pool::new().await;
    let store = pool.store();
    let mut write = store.put("image", None).await.unwrap();
    write.write(sample(PIECE + 1, 0)).await.unwrap();
    pool.evict_writer("image").await;
    fails!(write.finish(), StoreError::Unavailable(_));
    assert_recovers(&*store).await;
    // A writer tries once to remove its image. If that fails, the image must be reported as an unfinished upload,
    // which the reaper discards.
    eventually("nothing is left of it", || async {
        discard_attempts(&*store, "image").await.ok()
    })
    .await;
    pool.assert_empty().await;
}

/// A guard that keeps the OSD process suspended until dropped.
struct SuspendGuard(Pid);

impl SuspendGuard {
    fn suspend_osd() -> Self {
        let file = Path::new(&env("CEPH_ADMIN_CONF")).with_file_name("run/osd.pid");
        let text = fs::read_to_string(file).unwrap();
        let pid = Pid::from_raw(text.split(' ').next().unwrap().parse().unwrap()).unwrap();
        kill_process(pid, Signal::STOP).unwrap();
        Self(pid)
    }
}

impl Drop for SuspendGuard {
    fn drop(&mut self) {
        kill_process(self.0, Signal::CONT).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn cancelled_delete_removes_nothing() {
    let mut pool = Pool::new().await;
    // With one thread, the read below starts only after the delete has ended.
    pool.settings.threads = 1;
    let store = pool.store();
    let data = sample(MIB, 0);
    let url = upload(&*store, "image", &data).await.unwrap();
    let _servers_lock = pool.lock_servers().await;

    let stopped = SuspendGuard::suspend_osd();
    let lease = Duration::from_millis(500);
    assert!(
        tokio::time::timeout(lease, store.delete(&url))
            .await
            .is_err()
    );
    drop(stopped);
    assert_eq!(store.stat(&url).await.unwrap().size, data.len() as u64);
    assert_object_contains(&*store, &url, &data).await;
}

#[test]
#[ignore = "needs servers"]
fn hung_osd_blocks_only_its_store_threads() {
    const THREADS: usize = 4;
    // One thread for all async work, and one more blocking thread than the store may use.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime
        .enable_all()
        .max_blocking_threads(THREADS + 1)
        .build();
    runtime.unwrap().block_on(async {
        let mut pool = Pool::new().await;
        (pool.settings.threads, pool.settings.retry.retries) = (THREADS, 0);
        let patient = pool.store();
        let data = sample(MIB, 0);
        let url = upload(&*patient, "image", &data).await.unwrap();
        let _servers_lock = pool.lock_servers().await;

        let stopped = SuspendGuard::suspend_osd();
        let mut waiting = Box::pin(join_all((0..3 * THREADS).map(|_| patient.stat(&url))));
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("it has answered"),
            _ = async { tokio::task::spawn_blocking(|| ()).await } => drop(stopped),
        }
        // The store's calls must all succeed. Had they starved the unrelated blocking task, they would have timed out.
        assert!(waiting.await.iter().all(Result::is_ok));

        pool.settings.timeout = Duration::from_secs(2);
        let store = pool.store();
        // Retry, because the 2-second timeout can also expire on a busy machine.
        let read = || async {
            let size = store.stat(&url).await.ok()?.size;
            collect(&*store, &url, 0..size).await.ok()
        };
        let begin = || async {
            discard_attempts(&*patient, "begun").await.ok()?;
            let mut write = store.put("begun", None).await.ok()?;
            write.write(sample(PIECE + 1, 0)).await.ok()?;
            Some(write)
        };
        assert!(eventually("it is read", read).await == data);
        let write = eventually("a write is begun", begin).await;
        let stopped = SuspendGuard::suspend_osd();
        let finish = async { fails!(write.finish(), StoreError::Unavailable(_)) };
        tokio::join!(assert_unavailable(&*store, &url), finish);
        drop(stopped);

        assert_recovers(&*store).await;
        assert!(eventually("it is read again", read).await == data);
        patient.delete(&url).await.unwrap();
        for key in ["begun", "new"] {
            let discard = || async { discard_attempts(&*patient, key).await.ok() };
            eventually("what was begun is discarded", discard).await;
        }
        pool.assert_empty().await;
    });
}

#[tokio::test]
#[ignore = "needs servers"]
async fn rbd_requests_are_pipelined() {
    let mut pool = Pool::new().await;
    let folder = TempDir::new().unwrap();
    let socket = folder.path().join("socket").display().to_string();
    // Disable the object map. With it, librbd delays a write until the map has recorded its object.
    let lines = format!("admin socket = {socket}\nrbd default features = layering");
    configure(&mut pool, &folder, &lines);
    let store = pool.store();
    let data = sample(4 * PIECE, 0);
    let url = upload(&*store, "read", &data).await.unwrap();
    let _servers_lock = pool.lock_servers().await;

    // Open both images and set their sizes before stopping the OSD.
    let size = data.len() as u64;
    let mut write = store.put("written", Some(size)).await.unwrap();
    write.write(data.slice(..PIECE + 1)).await.unwrap();
    let pieces = store.get(&url, 0..size).await.unwrap();
    let stopped = SuspendGuard::suspend_osd();
    let watch = async {
        eventually("several of each are on their way", || async {
            let query = format!("ceph daemon {socket} objecter_requests");
            let calls = pool.run_json_command(&query).await["ops"].to_string();
            let several = |call| calls.matches(call).count() >= 3;
            (several("read ") && several("write ")).then_some(())
        })
        .await;
        drop(stopped);
    };
    let writing = write.write(data.slice(PIECE + 1..));
    let (read, written, ()) = tokio::join!(pieces.try_collect::<Vec<_>>(), writing, watch);
    assert!(read.unwrap().concat() == data);
    written.unwrap();
    assert_object_contains(&*store, &write.finish().await.unwrap().url, &data).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn half_created_image_can_be_discarded() {
    let pool = Pool::new().await;
    let store = pool.store();
    // Ceph creates an image in three steps: it reserves the name, adds it to the directory, and creates the header.
    for missing in ["rbd_header", "rbd_header|rbd_directory"] {
        let remove = format!("rados -p $POOL ls | grep -E '{missing}' | xargs rados -p $POOL rm");
        pool.run(&format!(
            "rbd create --size 0 --image-feature layering $POOL/image; {remove}"
        ))
        .await;
        fails!(upload(&*store, "image", &sample(9, 0)), StoreError::Exists);
        discard_attempts(&*store, "image").await.unwrap();
        pool.assert_empty().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn unsupported_ceph_key_type_is_reported() {
    let mut pool = Pool::new().await;
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("secret").display().to_string();
    let key = format!("AgAAAAAAAAAAACAA{}=", "A".repeat(43));
    let keyring = format!("[client.{}]\nkey = {key}\n", pool.config.user);
    for (line, content) in [
        (format!("keyring = {file}.absent,{file}"), keyring.as_str()),
        (format!("keyfile = {file}"), key.as_str()),
        (format!("key = {key}"), ""),
    ] {
        fs::write(&file, content).unwrap();
        configure(&mut pool, &folder, &line);
        let error = round_trip(&*pool.store()).await.unwrap_err().to_string();
        assert!(
            error.contains("aes256k") && error.contains("19.2.6"),
            "{line}: {error}"
        );
        assert!(!error.contains(&key), "{error}");
    }
    fs::write(&file, keyring.replace(&key, "damaged")).unwrap();
    configure(&mut pool, &folder, &format!("keyring = {file}"));
    let error = round_trip(&*pool.store()).await.unwrap_err().to_string();
    assert!(error.contains("with the keyring"), "{error}");
}
