//! Nova's image cache manager, with its default ages, on a cache that the edge fills.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use glimpse_tests::{eventually, random_bytes};

use crate::host::{Host, MIB};

/// Nova removes an unused image of this age.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// Makes the entries look unused for two days. `touch` follows links, and with `--no-create` it opens nothing.
fn backdate<'a>(entries: impl IntoIterator<Item = &'a PathBuf>) {
    let mut touch = Command::new("touch");
    touch
        .args(["--no-create", "--date=2 days ago"])
        .args(entries);
    assert!(touch.status().unwrap().success());
}

fn is_recent(entry: &Path) -> bool {
    let modified = fs::metadata(entry).unwrap().modified().unwrap();
    modified.elapsed().unwrap_or_default() < MAX_AGE
}

async fn wait_until_withdrawn(host: &Host, id: &str) {
    eventually("the image is withdrawn", async || {
        let status = host.edge.admin().get("/status").await.json();
        let images = status["edge"]["nova"]["images"].as_array()?;
        let image = images.iter().find(|image| image["id"] == id)?;
        (image["state"] == "withdrawn").then_some(())
    })
    .await;
}

/// Counts the files that the edge keeps for an image.
fn own_files(host: &Host, id: &str) -> usize {
    let directories =
        ["images", "seeds"].map(|name| fs::read_dir(host.own_directory(name)).unwrap());
    let files = directories.into_iter().flatten().flatten();
    files
        .filter(|file| file.file_name().to_string_lossy().starts_with(id))
        .count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova and FUSE: cargo xtask test --stage nova"]
async fn nova_cache_manager_removes_only_unused_deleted_images() {
    let mut host = Host::start(true).await;
    let data = random_bytes(2 * MIB, 1);
    let mut offered = BTreeSet::new();
    let mut withdrawn = BTreeSet::new();
    let mut instances = Vec::new();
    for name in ["lazy", "seeded"] {
        let unused = host.upload_to_nova_cache(name, "raw", &data).await;
        assert!(host.nova_finds(&unused).await);
        offered.insert(host.nova.entry(&unused));

        let used = host.upload_to_nova_cache(name, "raw", &data).await;
        let disk = host.nova.make_disk(&host.upstream, &used).await;
        assert!(!disk.was_downloaded);
        host.complete(&used, &data).await;
        host.upstream.client().remove(&used).await.expect(204);
        wait_until_withdrawn(&host, &used).await;
        withdrawn.insert(host.nova.entry(&used));
        instances.push((used, disk));
    }

    // The edge keeps offered images recent, and Nova does that for the images of its instances.
    backdate(offered.iter().chain(&withdrawn));
    eventually("the edge refreshes the offered images", async || {
        offered.iter().all(|entry| is_recent(entry)).then_some(())
    })
    .await;
    assert_eq!(host.nova.manage_cache().await, BTreeSet::new());
    assert!(
        withdrawn
            .iter()
            .all(|entry| fs::read(entry).unwrap() == data)
    );

    // A running edge would remove the unused entries itself, before Nova ages them.
    host.edge.kill();
    for (id, disk) in &instances {
        assert!(own_files(&host, id) > 0);
        disk.delete_instance();
    }
    backdate(&withdrawn);
    assert_eq!(host.nova.manage_cache().await, withdrawn);
    host.edge.restart().await;
    eventually("the edge deletes its own copies", async || {
        instances
            .iter()
            .all(|(id, _)| own_files(&host, id) == 0)
            .then_some(())
    })
    .await;
    assert!(withdrawn.iter().all(|entry| !entry.exists()));
    assert!(offered.iter().all(|entry| fs::read(entry).unwrap() == data));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova and FUSE: cargo xtask test --stage nova"]
async fn nova_downloads_and_expires_images_matching_no_rule() {
    let host = Host::start(true).await;
    let data = random_bytes(2 * MIB, 2);
    let id = host.upload("other", "raw", &data).await;
    // Once a later image is offered, the edge has seen this one too.
    host.upload_to_nova_cache("lazy", "raw", &data).await;
    let disk = host.nova.make_disk(&host.edge, &id).await;
    assert!(disk.was_downloaded);
    assert!(fs::read(&disk.backing_file).unwrap() == data);

    disk.delete_instance();
    backdate([&disk.backing_file]);
    host.upload_to_nova_cache("seeded", "raw", &data).await;
    assert_eq!(
        host.nova.manage_cache().await,
        BTreeSet::from([disk.backing_file])
    );
}
