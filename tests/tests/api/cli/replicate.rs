//! Tests for `glimpse replicate` between two nodes. `tests/replicate.rs` covers replication to and from Glance.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use glimpse_tests::{
    Client, Fault, FaultProxy, Node, Setup, TestCertificate, assert_contains, command, eventually,
    free_port, glimpse, random_bytes, samples,
    sites::{MixedImages, comparable_image, replicate},
    wait_until,
};
use serde_json::{Value, json};
use tokio::time::timeout;

const MIB: usize = 1 << 20;

async fn start_two_nodes() -> (Node, Node) {
    tokio::join!(Node::start(), Node::start())
}

/// Returns an image's entry in a report, formatted as `result: detail`.
fn report_entry(report: &Value, id: &str) -> String {
    let mut lines = report["images"].as_array().unwrap().iter();
    let line = lines
        .find(|line| line["id"] == id)
        .unwrap_or_else(|| panic!("no {id} in {report}"));
    format!(
        "{}: {}",
        line["result"].as_str().unwrap(),
        line["detail"].as_str().unwrap()
    )
}

#[tokio::test]
async fn replication_converges_despite_kills() {
    let (a, b) = start_two_nodes().await;
    let images = MixedImages::create(&a.client(), 20).await;
    images.copy_interrupted(&a.url(), b.address(), 5).await;
    images.assert_replicated(&a.client(), &b.client()).await;
    let size = replicate(&["size", &b.url()], 0).await;
    assert_eq!(size, json!({"images": 20, "bytes": images.bytes()}));
}

#[tokio::test]
async fn replication_transfers_only_missing_chunks() {
    let (a, b) = start_two_nodes().await;
    let base = random_bytes(3 * MIB, 0);
    let data = |seed| [&base[..], &vec![0; MIB], &random_bytes(1000, seed)].concat();
    let from = FaultProxy::start(a.address(), Fault::Cut, 0, 0).await;
    let to = FaultProxy::start(b.address(), Fault::Cut, 0, 0).await;
    // Within one run, images that share chunks wait for each other. A later run finds the chunks already at the
    // target.
    for seeds in [1..5, 5..6] {
        let mut images = MixedImages(Vec::new());
        for data in seeds.map(data) {
            let id = a.client().create_active(json!({}), data.clone()).await;
            images.0.push((id, Some(data.into())));
        }
        replicate(&["livecopy", &from.url(), &to.url()], 0).await;
        images.assert_replicated(&a.client(), &b.client()).await;
    }
    for line in [from, to] {
        assert_eq!(line.bytes_forwarded() / MIB as u64, 3);
    }
}

#[tokio::test]
async fn livecopy_reads_few_manifests_but_those_of_related_images() {
    let (a, b) = start_two_nodes().await;
    let (same, base) = (random_bytes(MIB, 1), random_bytes(MIB, 2));
    b.client().create_active(json!({}), same.clone()).await;
    b.client()
        .create_active(json!({"name": "debian-12"}), base.clone())
        .await;
    // The records of the older images are large, so that listing them would show.
    for seed in 0..110 {
        let notes = if seed < 10 {
            "x".repeat(60_000)
        } else {
            String::new()
        };
        b.client()
            .create_active(
                json!({"name": "filler", "notes": notes}),
                random_bytes(10, seed),
            )
            .await;
    }
    let proxy = FaultProxy::start(b.address(), Fault::Cut, 0, 0).await;

    let rebuilt = [&base[..], b"more"].concat();
    for (name, data) in [("other", same.to_vec()), ("debian-13", rebuilt)] {
        a.client().create_active(json!({"name": name}), data).await;
        let before = b.metric("http_requests_total").await;
        let report = replicate(&["livecopy", &a.url(), &proxy.url()], 0).await;
        assert!(report["bytes_moved"].as_u64().unwrap() < 1000, "{report}");
        let requests = b.metric("http_requests_total").await - before;
        assert!((1.0..40.0).contains(&requests), "{requests}");
    }
    let bytes = proxy.bytes_forwarded();
    assert!(bytes < 600_000, "{bytes}");
}

#[tokio::test]
async fn livecopy_fixes_reported_differences() {
    let (a, b) = start_two_nodes().await;
    let source = a.client();
    let target = b.client();
    let from = a.url();
    let to = b.url();
    let id = source.create_active(json!({"old": "1"}), "data").await;
    source.share(&id, "leaves").await.expect(200);
    replicate(&["livecopy", &from, &to], 0).await;
    assert_eq!(comparable_image(&target, &id).await["members"], json!({}));
    replicate(&["livecopy", &from, &to, "--members"], 0).await;
    replicate(&["compare", &from, &to, "--members"], 0).await;

    source
        .patch(&id, json!([{"op": "remove", "path": "/old"}]))
        .await
        .expect(200);
    source
        .delete(&format!("/v2/images/{id}/members/leaves"))
        .await
        .expect(204);
    source.post_action(&id, "deactivate").await.expect(204);
    let new = source.create_active(json!({}), "new").await;
    let extra = target.create_active(json!({}), "extra").await;
    replicate(&["livecopy", &from, &to, "--members", "--dry-run"], 0).await;
    let report = replicate(&["compare", &from, &to, "--members"], 1).await;
    assert_eq!(
        report_entry(&report, &id),
        "differs: deactivate, set /old, members"
    );
    assert_eq!(report_entry(&report, &new), "missing: create, data");
    assert_eq!(report_entry(&report, &extra), "extra: ");

    let output = glimpse(
        a.folder(),
        &["replicate", "livecopy", &from, &to, "--members"],
        &[],
    )
    .await;
    assert!(
        output.stdout.ends_with("1 copied, 1 updated, 3 B moved\n"),
        "{output:?}"
    );
    assert_eq!(
        comparable_image(&target, &id).await,
        comparable_image(&source, &id).await
    );
    target.download(&extra).await.expect(200);
}

#[tokio::test]
async fn filters_select_images_to_replicate() {
    let node = Node::start().await;
    let client = node.client();
    let site = node.url();
    let id = client
        .create_active(json!({"owner": "p", "os_hidden": true}), "1")
        .await;
    client
        .create_active(json!({"visibility": "community", "k": "v"}), "22")
        .await;
    client
        .create_active(json!({"owner": "q", "k": "w"}), "4444")
        .await;
    for (args, bytes) in [
        (&["--image", &id][..], 1),
        (&["--project", "p", "--project", "q"], 5),
        (&["--property", "k=v"], 2),
        (&["--visibility", "shared", "--min-size", "2B"], 4),
        (&["--max-size", "2B"], 3),
        (&["--min-age", "1d"], 0),
        (&["--max-age", "1d"], 7),
    ] {
        let reported = replicate(&[&["size", &site], args].concat(), 0).await;
        assert_eq!(reported["bytes"], bytes, "{args:?}");
    }
}

#[tokio::test]
async fn replication_conflicts_do_not_block_other_images() {
    let (a, b) = start_two_nodes().await;
    let source = a.client();
    let target = b.client();
    let from = a.url();
    let to = b.url();
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.push(source.create_active(json!({}), "ours").await);
    }
    let [other, squatted, deleted, saving, sound] = &ids[..] else {
        unreachable!()
    };
    target
        .create_active(json!({"id": other, "name": "theirs"}), "else")
        .await;
    target
        .create_queued(json!({"id": squatted, "owner": "squatter"}))
        .await;
    for id in [deleted, saving] {
        target.create_queued(json!({"id": id})).await;
    }
    target.remove(deleted).await.expect(204);
    let stalled = b.stalled_upload(saving, 100).await;
    target.wait_for_status(saving, "saving").await;

    let report = replicate(&["livecopy", &from, &to, "--retry-for", "0"], 1).await;
    for (id, begins) in [
        (
            other,
            "conflict: the target has an image with this ID and different data",
        ),
        (
            squatted,
            "conflict: the target has an image with this ID that another project owns",
        ),
        (deleted, "failed: the ID is in use"),
        (saving, "failed: the image is saving"),
        (sound, "copied"),
    ] {
        assert!(report_entry(&report, id).starts_with(begins), "{report}");
    }
    assert_eq!(target.download(other).await.text(), "else");
    assert_eq!(target.show(other).await.field("name"), "theirs");
    target.download(squatted).await.expect(204);

    drop(stalled);
    replicate(&["livecopy", &from, &to, "--image", saving], 0).await;
    assert_eq!(target.download(saving).await.text(), "ours");
}

#[tokio::test]
async fn link_faults_never_create_corrupt_image() {
    let (a, b) = start_two_nodes().await;
    let (id, data) = a.client().create_random(2 * MIB, 1).await;
    let flips = FaultProxy::start(a.address(), Fault::Flip, MIB as u64, 1).await;
    let report = replicate(&["livecopy", &flips.url(), &b.url(), "--retry-for", "0"], 1).await;
    assert!(
        report_entry(&report, &id).contains("does not match its digest"),
        "{report}"
    );
    b.client().wait_for_status(&id, "queued").await;

    let cuts = FaultProxy::start(b.address(), Fault::Cut, MIB as u64, 2).await;
    replicate(&["livecopy", &a.url(), &cuts.url()], 0).await;
    assert_eq!(cuts.faults_remaining(), 0);
    assert!(b.client().download(&id).await.body == data);
}

/// Runs `glimpse replicate` over a connection that is cut after `after` bytes, so that the command fails.
async fn replicate_interrupted(args: &[&str], target: &Node, after: usize) {
    let proxy = FaultProxy::start(target.address(), Fault::Cut, after as u64, 1).await;
    replicate(&[args, &[&proxy.url(), "--retry-for", "0"]].concat(), 1).await;
}

/// Waits until the node has more than `minimum` bytes of a resumable upload, and returns the upload's offset.
async fn wait_for_offset(node: &Node, id: &str, minimum: usize) -> usize {
    let staged = || {
        Vec::from_iter(
            node.staged_files()
                .into_iter()
                .filter(|file| file.ends_with(id)),
        )
    };
    let has_them = || {
        fs::metadata(staged().first()?)
            .ok()
            .filter(|file| file.len() > minimum as u64)
    };
    eventually("parts", async || has_them()).await;
    let upload = format!("/v2/images/{id}/uploads/current");
    let response = node.client().get(&upload).await.expect(204);
    response.header("upload-offset").unwrap().parse().unwrap()
}

#[tokio::test]
async fn interrupted_upload_resumes_through_any_node() {
    let ports = [free_port(), free_port(), free_port()];
    let member = |number| {
        crate::cluster::with_long_election_timeout(Setup::new())
            .member(&ports, number)
            .start()
    };
    let (a, b, other, _third) = tokio::join!(Node::start(), member(0), member(1), member(2));
    let (own, common) = (random_bytes(3 * MIB, 1), random_bytes(MIB + 5, 2));
    b.client().create_active(json!({}), common.clone()).await;
    let data = [&own[..], &vec![0; MIB], &common].concat();
    let id = a.client().create_active(json!({}), data.clone()).await;
    let args = ["livecopy", "--resumable-size", "3MiB", &a.url()];
    replicate_interrupted(&args, &b, 3 * MIB / 2).await;
    let kept = wait_for_offset(&b, &id, MIB).await;
    a.client()
        .replace(&id, "name", json!("new"))
        .await
        .expect(200);
    let report = replicate(&[&args[..], &[&other.url()]].concat(), 0).await;
    assert_eq!(report_entry(&report, &id), "copied: set /name, data");
    assert_eq!(report["bytes_moved"], own.len() - kept);
    assert!(b.client().download(&id).await.body == data);
}

#[tokio::test]
async fn images_of_earlier_releases_move_with_both_waivers() {
    let source = Setup::new().with_both_waivers().start().await;
    let mut images = Vec::new();
    for (disk, container, data) in [
        ("qcow2", "bare", Vec::new()),
        ("iso", "bare", samples::iso()[..60_000].to_vec()),
        ("qcow2", "ovf", samples::luks(2)),
    ] {
        let formats = json!({"disk_format": disk, "container_format": container});
        let id = source.client().create_active(formats, data.clone()).await;
        images.push((id, data));
    }
    let from = source.url();
    let dump = source.folder().join("dump");
    let dump = dump.to_str().unwrap();
    replicate(&["dump", &from, dump], 0).await;

    let strict = Node::start().await;
    for (action, from) in [("load", dump), ("livecopy", from.as_str())] {
        let refused = replicate(&[action, from, &strict.url()], 1).await;
        let target = Setup::new().with_both_waivers().start().await;
        replicate(&[action, from, &target.url()], 0).await;
        for (id, data) in &images {
            let entry = report_entry(&refused, id);
            assert!(entry.contains("require_image_format_match"), "{entry}");
            assert_eq!(target.client().show(id).await.field("status"), "active");
            assert!(target.client().download(id).await.body == *data);
        }
    }
}

#[tokio::test]
async fn dump_loads_over_unreliable_link() {
    let (a, b) = start_two_nodes().await;
    let data = random_bytes(3 * MIB, 1);
    let dump = a.folder().join("dump");
    let id = a.client().create_active(json!({}), data.clone()).await;
    let dump = dump.to_str().unwrap();
    replicate(&["dump", &a.url(), dump], 0).await;
    b.client().create_queued(json!({"id": id})).await;
    let forged = b
        .client()
        .upload_request(&id)
        .header("upload-complete", "?0");
    let forged = forged.header("upload-length", &data.len().to_string());
    forged.body("other bytes").send().await.expect(201);

    let proxy = FaultProxy::start(b.address(), Fault::Cut, 2 * MIB as u64, usize::MAX).await;
    let args = [
        "replicate",
        "load",
        dump,
        &proxy.url(),
        "--resumable-size",
        "1MiB",
    ];
    let output = glimpse(a.folder(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    let reason = format!(
        "image {id}: 400 Bad Request: the data does not match the supplied hashes; retrying"
    );
    assert_contains(&output.stderr, &reason);
    assert!(b.client().download(&id).await.body == data);
}

#[tokio::test]
async fn replication_adapts_to_target_upload_size_limits() {
    let bounded = Setup::new()
        .set("limits.resumable_max_append", "1MiB")
        .set("import.staging_size", "2MiB");
    let (a, b) = tokio::join!(Node::start(), bounded.start());
    let mut images = MixedImages(Vec::new());
    for data in [random_bytes(3 * MIB / 2, 1), random_bytes(3 * MIB, 2)] {
        let id = a.client().create_active(json!({}), data.clone()).await;
        images.0.push((id, Some(data)));
    }
    let args = ["livecopy", &a.url(), &b.url(), "--resumable-size", "1B"];
    replicate(&args, 0).await;
    images.assert_replicated(&a.client(), &b.client()).await;
}

#[tokio::test]
async fn invalid_site_or_dump_fails_immediately() {
    let node = Node::start().await;
    let closed = Setup::trusted().start().await;
    fs::create_dir(node.folder().join("empty")).unwrap();
    let site = node.url();
    let address = node.address();
    for (args, code, reason) in [
        (&["size", "http://127.0.0.1:1"][..], 1, "refused"),
        (
            &["size", &format!("{site}/other")],
            1,
            "does not respond like an Image API",
        ),
        (&["compare", &site, &closed.url()], 1, "401"),
        (&["size", &address], 2, "a URL begins with http://"),
        (
            &["load", "empty", &site],
            1,
            "empty: the directory is not a dump",
        ),
        (&["load", ".", &site], 1, "the directory is not a dump"),
    ] {
        // With such a long retry period, the command ends only if it treats the error as permanent.
        let args = [&["replicate"], args, &["--retry-for", "86400"]].concat();
        let reported = timeout(Duration::from_secs(60), glimpse(node.folder(), &args, &[]));
        let reported = reported.await.expect("an end");
        assert!(
            reported.code == Some(code) && reported.stderr.contains(reason),
            "{reported:?}"
        );
    }
}

#[tokio::test]
async fn replication_survives_interrupted_source_or_corrupt_base() {
    let (a, b) = start_two_nodes().await;
    let data = random_bytes(3 * MIB, 1);
    b.client().create_active(json!({}), data.clone()).await;
    fs::write(&b.stored_files()[0], vec![7; data.len()]).unwrap();
    let id = a.client().create_active(json!({}), data.clone()).await;
    let cuts = FaultProxy::start(a.address(), Fault::Cut, MIB as u64, 2).await;
    let report = replicate(&["livecopy", &cuts.url(), &b.url()], 0).await;
    assert_eq!(
        (cuts.faults_remaining(), &report["bytes_moved"]),
        (0, &data.len().into())
    );
    assert!(b.client().download(&id).await.body == data);
}

#[tokio::test]
async fn killed_image_dump_resumes_on_rerun() {
    let (a, b) = start_two_nodes().await;
    let dump = a.folder().join("dump");
    let from = a.url();
    let to = b.url();
    let folder = dump.to_str().unwrap();
    let file = |id: &str, kind: &str| dump.join(format!("{id}.{kind}"));
    let mut images = MixedImages::create(&a.client(), 10).await;
    let large = images.0[0].0.clone();
    let proxy = FaultProxy::start(a.address(), Fault::Stall, MIB as u64 / 2, 1).await;
    let args = ["replicate", "dump", &proxy.url(), folder, "--image", &large];
    let mut running = command(a.folder(), &args, &[]).spawn().unwrap();
    let written = || fs::metadata(file(&large, "part")).map_or(0, |part| part.len());
    wait_until("a part", async || written() > 0).await;
    running.kill().await.unwrap();
    let report = replicate(&["load", folder, &to], 1).await;
    assert_eq!(
        report_entry(&report, &large),
        "failed: the dump of this image is incomplete; run the dump again"
    );

    let left = images.bytes() - written();
    let args = ["dump", &from, folder, "--members"];
    assert_eq!(replicate(&args, 0).await["bytes_moved"], left);
    assert_eq!(replicate(&args, 0).await["counts"], json!({"equal": 10}));

    let (corrupt, data) = images.0.remove(2);
    let data = data.unwrap();
    fs::write(file(&corrupt, "data"), vec![7; data.len()]).unwrap();
    let report = replicate(
        &["load", folder, &to, "--members", "--unchecked-signatures"],
        1,
    )
    .await;
    assert_eq!(report["counts"], json!({"copied": 9, "failed": 1}));
    assert!(
        report_entry(&report, &corrupt).contains("the sha512 of the data is"),
        "{report}"
    );
    b.client().wait_for_status(&corrupt, "queued").await;
    images.assert_replicated(&a.client(), &b.client()).await;

    let hasty = replicate(&[&args[..], &["--size-only"]].concat(), 0).await;
    assert_eq!(hasty["counts"], json!({"equal": 10}));
    let report = replicate(&args, 0).await;
    assert_eq!(
        report_entry(&report, &corrupt),
        "copied: its data in the dump was missing or corrupt"
    );
    assert_eq!(report["bytes_moved"], data.len());
    assert!(fs::read(file(&corrupt, "data")).unwrap() == data);
    for kind in ["data", "json"] {
        let mode = fs::metadata(file(&corrupt, kind))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o077, 0);
    }
}

#[tokio::test]
async fn corrupt_dump_is_kept_until_replaced() {
    let a = Node::start().await;
    let dump = a.folder().join("dump");
    let from = a.url();
    let id = a.client().create_active(json!({}), "data").await;
    let args = ["dump", &from, dump.to_str().unwrap(), "--retry-for", "0"];
    replicate(&args, 0).await;
    let [data, damaged] = ["data", "damaged"].map(|kind| dump.join(format!("{id}.{kind}")));
    fs::write(&data, "dada").unwrap();
    fs::remove_file(a.store_dir().join(&id)).unwrap();
    a.client()
        .call("DELETE", "/v2/cache")
        .send()
        .await
        .expect(204);
    replicate(&args, 1).await;
    assert_eq!(fs::read(&damaged).unwrap(), b"dada");

    fs::write(a.store_dir().join(&id), "data").unwrap();
    replicate(&args, 0).await;
    assert!(fs::read(&data).unwrap() == b"data" && !damaged.exists());
}

#[tokio::test]
async fn unreadable_record_keeps_its_data_in_the_dump() {
    let a = Node::start().await;
    let dump = a.folder().join("dump");
    let from = a.url();
    let id = a.client().create_active(json!({}), "data").await;
    let args = ["dump", &from, dump.to_str().unwrap(), "--retry-for", "0"];
    replicate(&args, 0).await;

    let [data, record] = ["data", "json"].map(|kind| dump.join(format!("{id}.{kind}")));
    fs::write(&data, "from another site").unwrap();
    fs::remove_file(&record).unwrap();
    // A link to itself cannot be read, even by root.
    std::os::unix::fs::symlink(&record, &record).unwrap();
    replicate(&args, 1).await;
    assert_eq!(fs::read(&data).unwrap(), b"from another site");
}

#[tokio::test]
async fn replicated_image_omits_key_deletion_policy() {
    let (a, b) = start_two_nodes().await;
    let key = "cinder_encryption_key_id";
    let policy = "cinder_encryption_key_deletion_policy";
    let secret = "3f0e1f2a-7b1c-4d5e-8f90-123456789abc";
    let id = a
        .client()
        .create_active(json!({key: secret, policy: "on_image_deletion"}), "data")
        .await;
    replicate(&["livecopy", &a.url(), &b.url()], 0).await;
    let copy = b.client().record(&id).await;
    assert!(copy[key] == secret && copy[policy].is_null(), "{copy}");
    replicate(&["compare", &a.url(), &b.url()], 0).await;
}

#[tokio::test]
async fn replicated_luks_image_omits_key_deletion_policy() {
    let (a, b) = start_two_nodes().await;
    let key = "3f0e1f2a-7b1c-4d5e-8f90-123456789abc";
    let record = json!({
        "container_format": "luks", "visibility": "private", "os_encrypt_format": "LUKSv1",
        "os_encrypt_key_id": key, "os_encrypt_key_deletion_policy": "on_image_deletion",
    });
    let id = a
        .client()
        .create_active(record, glimpse_tests::samples::luks(1))
        .await;
    replicate(&["livecopy", &a.url(), &b.url()], 0).await;
    let copy = b.client().record(&id).await;
    assert!(
        copy["status"] == "active" && copy["os_encrypt_key_id"] == key,
        "{copy}"
    );
    assert_eq!(copy.get("os_encrypt_key_deletion_policy"), None);
    replicate(&["compare", &a.url(), &b.url()], 0).await;
}

#[tokio::test]
async fn replication_uses_ca_certificate_configured_per_cloud() {
    let a = Node::start().await;
    let certificate = TestCertificate::generate();
    let (cert, key) = certificate.write(a.folder());
    let setup = Setup::new().set("api.tls.cert", cert.to_str().unwrap());
    let b = setup
        .set("api.tls.key", key.to_str().unwrap())
        .start()
        .await;
    let id = a.client().create_active(json!({}), "data").await;
    let to = format!("https://{}", b.address());
    let clouds = json!({"clouds": {
        "here": {"auth_type": "none", "endpoint": a.url()},
        "there": {"auth_type": "none", "endpoint": to, "cacert": cert},
        "unproved": {"auth_type": "none", "endpoint": to},
    }});
    fs::write(a.folder().join("clouds.yaml"), clouds.to_string()).unwrap();
    for (target, code) in [("unknown", 2), ("unproved", 1), ("there", 0)] {
        let args = [
            "replicate",
            "livecopy",
            "here",
            target,
            "--retry-for",
            "0",
            "--owner",
            "p",
        ];
        let output = glimpse(a.folder(), &args, &[]).await;
        assert_eq!(output.code, Some(code), "{output:?}");
    }
    let copy = Client::with_tls(&to, &certificate, None).show(&id).await;
    assert_eq!([copy.field("status"), copy.field("owner")], ["active", "p"]);
}
