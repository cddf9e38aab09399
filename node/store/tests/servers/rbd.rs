//! Interoperability of the `rbd` driver with Ceph's own tools: each must handle the images that the other creates.

use std::fs;

use bytes::Bytes;
use glimpse_store::{
    StoreError,
    testing::{list, sample},
};
use glimpse_tests::eventually;

use crate::{MIB, assert_object_contains, pool::Pool, unique_name, upload};

#[tokio::test]
#[ignore = "needs servers"]
async fn rados_objects_follow_provisioning_settings() {
    let mut pool = Pool::new().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    // Exceed the first growth step of an image of unknown size.
    let mut data = vec![0; 65 * MIB + 3];
    (data[5], data[64 * MIB]) = (1, 2);
    let data = Bytes::from(data);
    for (thin, object_size, objects) in [(false, 16 << 20, 5), (true, 1 << 20, 2)] {
        (pool.settings.thin_provisioning, pool.settings.part_size) = (thin, object_size);
        let key = unique_name();
        upload(&*pool.store(), &key, &data).await.unwrap();
        let info = pool
            .run_json_command(&format!("rbd info $POOL/{key}@snap"))
            .await;
        assert_eq!(info["object_size"], object_size);
        assert_eq!(info["protected"], "true");
        let prefix = info["block_name_prefix"].as_str().unwrap();
        assert_eq!(
            pool.run("rados -p $POOL ls").await.matches(prefix).count(),
            objects
        );
        pool.run(&format!(
            "rbd export $POOL/{key}@snap - > {:?}",
            file.path()
        ))
        .await;
        assert!(fs::read(&file).unwrap() == data);
    }
}

async fn clone_image(pool: &Pool, name: &str, format: u8) {
    let clone =
        format!("rbd clone $POOL/image@snap $POOL/{name} --rbd-default-clone-format {format}");
    pool.run(&clone).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn format_2_clones_survive_image_deletion() {
    let pool = Pool::new().await;
    let store = pool.store();
    let data = sample(MIB, 0);
    let url = upload(&*store, "image", &data).await.unwrap();
    clone_image(&pool, "disk", 2).await;
    assert!(store.has_clones(&url).await.unwrap());
    assert!(!store.clones_prevent_deletion(&url).await.unwrap());

    store.delete(&url).await.unwrap();
    fails!(store.stat(&url), StoreError::NotFound);
    assert_eq!(store.attempts(Some("image")).await.unwrap(), []);
    upload(&*store, "image", &sample(9, 0)).await.unwrap();
    store.delete(&url).await.unwrap();
    assert_object_contains(&*store, "rbd://disk", &data).await;

    pool.run("rbd rm $POOL/disk").await;
    pool.assert_empty().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn deleted_image_is_freed_after_its_read_only_user_removes_the_clone() {
    let pool = Pool::new().await;
    let store = pool.store();
    let url = upload(&*store, "image", &sample(MIB, 0)).await.unwrap();
    pool.run("rbd create -s 1 $POOL/kept; rbd trash mv $POOL/kept; rbd namespace create $POOL/vms")
        .await;
    clone_image(&pool, "vms/disk", 2).await;
    store.delete(&url).await.unwrap();

    pool.run(
        "ceph auth add client.$POOL mon 'profile rbd' \
           osd \"profile rbd-read-only pool=$POOL, profile rbd pool=$POOL namespace=vms\"
         rbd --id $POOL --key $(ceph auth get-key client.$POOL) --keyring /dev/null rm $POOL/vms/disk
         ceph auth rm client.$POOL",
    )
    .await;
    assert!(pool.run("rbd trash ls --all $POOL").await.contains("image"));

    store.remove_unfinished().await.unwrap();
    let trash = eventually("the image is freed", async || {
        let trash = pool.run("rbd trash ls --all $POOL").await;
        (!trash.contains("image")).then_some(trash)
    })
    .await;
    assert!(trash.contains("kept"), "{trash}");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn removed_parent_stays_in_the_trash_while_it_has_a_clone() {
    let pool = Pool::new().await;
    let store = pool.store();
    let data = sample(MIB, 0);
    let url = upload(&*store, "image", &data).await.unwrap();
    clone_image(&pool, "disk", 2).await;
    store.delete(&url).await.unwrap();

    // The attempts to free the image run in the background, beside these checks.
    for _ in 0..5 {
        store.remove_unfinished().await.unwrap();
        assert!(pool.run("rbd trash ls --all $POOL").await.contains("image"));
    }
    assert_object_contains(&*store, "rbd://disk", &data).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn only_format_1_clones_prevent_deletion() {
    let pool = Pool::new().await;
    let store = pool.store();
    let data = sample(MIB, 0);
    let url = upload(&*store, "image", &data).await.unwrap();
    let fsid = pool.run("ceph fsid").await;
    assert_eq!(
        url,
        format!("rbd://{}/{}/image/snap", fsid.trim(), pool.name)
    );
    fails!(
        store.delete(&url.replace(fsid.trim(), "other")),
        StoreError::BadLocation
    );
    assert!(!store.has_clones(&url).await.unwrap());
    clone_image(&pool, "disk", 1).await;
    assert!(store.has_clones(&url).await.unwrap());
    assert!(store.clones_prevent_deletion(&url).await.unwrap());
    fails!(store.delete(&url), StoreError::InUse);
    clone_image(&pool, "newer", 2).await;
    fails!(store.delete(&url), StoreError::InUse);
    assert_object_contains(&*store, &url, &data).await;
    // A clone inherits the metadata of our upload and has no snapshot, but must not be taken for an unfinished upload.
    assert_eq!(store.attempts(None).await.unwrap(), []);
    pool.run("rbd rm $POOL/newer").await;
    assert!(store.clones_prevent_deletion(&url).await.unwrap());
    pool.run("rbd rm $POOL/disk").await;
    assert!(!store.has_clones(&url).await.unwrap());
    pool.run("rbd snap create $POOL/image@backup").await;
    store.delete(&url).await.unwrap();
    assert_eq!(pool.run("rbd ls $POOL").await, "");
    assert_eq!(
        pool.run_json_command("rbd trash ls $POOL").await[0]["name"],
        "image"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn legacy_rbd_url_works_without_snapshot() {
    let pool = Pool::new().await;
    pool.run("printf 'of old' | rbd import - $POOL/old").await;
    let store = pool.store();
    assert_object_contains(&*store, "rbd://old", b"of old").await;
    assert!(store.stat("rbd://old").await.unwrap().foreign);
    assert!(!store.has_clones("rbd://old").await.unwrap());
    assert_eq!(list(&*store).await, []);
    assert_eq!(store.attempts(None).await.unwrap(), []);
    store.delete("rbd://old").await.unwrap();
    pool.assert_empty().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn data_goes_to_erasure_coded_pool() {
    let mut pool = Pool::new().await;
    pool.config.data_pool = format!("{}-data", pool.name);
    let store = pool.store();
    let data = sample(9 * MIB + 1, 0);
    let error = upload(&*store, "image", &data).await.unwrap_err();
    assert!(error.to_string().contains("data_pool"), "{error}");
    pool.run(ERASURE_CODED).await;
    let url = upload(&*store, "image", &data).await.unwrap();
    assert_object_contains(&*store, &url, &data).await;
    let objects = async || {
        pool.run("rados -p $POOL-data ls")
            .await
            .matches("rbd_data")
            .count()
    };
    assert_eq!(objects().await, 2);
    store.delete(&url).await.unwrap();
    assert_eq!(objects().await, 0);
}

/// A script that creates an erasure-coded pool, with a CRUSH rule that puts all three shards on the single OSD.
const ERASURE_CODED: &str = r#"
    folder=$(mktemp -d); cd "$folder"
    if ! ceph osd crush rule ls | grep -q one-osd; then
        ceph osd getcrushmap -o map; crushtool -d map -o text
        shard='step take default step choose indep 1 type osd step emit'
        echo "rule one-osd { id 9 type erasure min_size 1 max_size 3 $shard $shard $shard }" >> text
        crushtool -c text -o map; ceph osd setcrushmap -i map
        ceph osd erasure-code-profile set small k=2 m=1
    fi
    cd; rm -r "$folder"
    ceph osd pool create $POOL-data 1 1 erasure small one-osd
    ceph osd pool set $POOL-data allow_ec_overwrites true
"#;

#[tokio::test]
#[ignore = "needs servers"]
async fn capacity_follows_the_pool_and_its_quota() {
    let pool = Pool::new().await;
    let store = pool.store();
    let unlimited = eventually("Ceph has statistics", async || store.capacity().await).await;
    assert!(unlimited.free > 16 << 20, "{unlimited:?}");
    pool.run("ceph osd pool set-quota $POOL max_bytes 16777216")
        .await;
    upload(&*store, "image", &sample(2 * MIB, 0)).await.unwrap();
    eventually("the quota and the image count", async || {
        let capacity = store.capacity().await?;
        (capacity.total == 16 << 20 && capacity.free < 15 << 20).then_some(())
    })
    .await;
}
