//! Tests `glimpse replicate` and the `site-replicator` worker against Glance.
//!
//! The `differential` stage installs Glance and sets `GLIMPSE_REFERENCE` to its Python environment. `GLIMPSE_IMAGES`
//! sets the number of images.

use std::{path::Path, process::Command};

use glimpse_tests::{
    Client, Fault, FaultProxy, Node, Script, Setup,
    sites::{MixedImages, comparable_image, replicate, to_site, wait_for_backlog},
};

async fn start_glance(folder: &Path) -> (Script, String) {
    let venv = std::env::var("GLIMPSE_REFERENCE").expect("GLIMPSE_REFERENCE is set");
    let mut serve = Command::new("python3");
    serve
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("differential/serve.py"))
        .arg(venv)
        .arg(folder)
        .args(["", "anonymous"]);
    Script::start(&mut serve).await
}

#[tokio::test]
#[ignore = "needs the reference: cargo xtask test --stage differential"]
async fn replication_from_and_to_glance_survives_interruptions() {
    let count = std::env::var("GLIMPSE_IMAGES").map_or(20, |count| count.parse().unwrap());
    let node = Node::start().await;
    let folders = ["first", "second"].map(|name| node.folder().join(name));
    let ((_first, first), (_second, second)) =
        tokio::join!(start_glance(&folders[0]), start_glance(&folders[1]));
    let origin = Client::new(&first);
    let ours = format!("http://{}", node.address());
    let images = MixedImages::create(&origin, count).await;

    images.copy_interrupted(&first, node.address(), 10).await;
    images.assert_replicated(&origin, &node.client()).await;
    images
        .copy_interrupted(&ours, second.replace("http://", ""), 10)
        .await;
    images
        .assert_replicated(&origin, &Client::new(&second))
        .await;
    replicate(&["compare", &ours, &first, "--members"], 0).await;

    // An interrupted download from Glance resumes at the exact byte.
    let cuts = FaultProxy::start(first.replace("http://", ""), Fault::Cut, 1 << 20, 1).await;
    let dump = node.folder().join("dump");
    let (large, data) = &images.0[10];
    let report = replicate(
        &[
            "dump",
            &cuts.url(),
            dump.to_str().unwrap(),
            "--image",
            large,
        ],
        0,
    )
    .await;
    assert_eq!(cuts.faults_remaining(), 0);
    assert_eq!(report["bytes_moved"], data.as_ref().unwrap().len());

    // Later changes are replicated too, including to Glance.
    let changes = serde_json::json!([
        {"op": "remove", "path": "/a~1b~0c d"},
        {"op": "replace", "path": "/name", "value": null},
        {"op": "replace", "path": "/tags", "value": ["new"]},
        {"op": "replace", "path": "/owner", "value": "another"},
        {"op": "add", "path": "/os_distro", "value": "fedora"},
    ]);
    let client = node.client();
    let id = |number: usize| &images.0[number].0;
    client.patch(id(0), changes).await.expect(200);
    client
        .delete(&format!("/v2/images/{}/members/accepted", id(1)))
        .await
        .expect(204);
    client.post_action(id(8), "reactivate").await.expect(204);
    let report = replicate(&["livecopy", &ours, &first, "--members"], 0).await;
    assert_eq!(
        (&report["counts"]["updated"], &report["bytes_moved"]),
        (&3.into(), &0.into())
    );
    for number in [0, 1, 8] {
        assert_eq!(
            comparable_image(&origin, id(number)).await,
            comparable_image(&client, id(number)).await
        );
    }

    check_site_replicator(&second).await;
}

/// Checks the worker against a running Glance. This is part of the test above because Glance is slow to start.
async fn check_site_replicator(reference: &str) {
    let setup = to_site(Setup::new(), reference, ", unchecked_signatures = true");
    // The worker must not use a resumable upload even at this threshold, because Glance would mistake the empty first
    // request for the whole image.
    let setup = setup.set("workers.site_replicator.resumable_size", "1B");
    let node = setup.start().await;
    let here = node.client();
    let there = Client::new(reference);
    let mut images = MixedImages::create(&here, 10).await;
    let (queued, _) = images.0.remove(3);
    wait_for_backlog(&node, 0).await;
    images.assert_replicated(&here, &there).await;
    there.show(&queued).await.expect(404);

    let (protected, _) = images.0.remove(1);
    let unprotected = here.replace(&protected, "protected", false.into()).await;
    unprotected.expect(200);
    here.remove(&protected).await.expect(204);
    let renamed = here.replace(&images.0[0].0, "name", "new".into()).await;
    renamed.expect(200);
    wait_for_backlog(&node, 0).await;
    there.show(&protected).await.expect(404);
    images.assert_replicated(&here, &there).await;
}
