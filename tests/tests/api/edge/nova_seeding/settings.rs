//! Tests how an edge reads Nova's configuration and chooses its modes. No mount runs here, so a lazy image is skipped
//! as "not mounted".

use std::{fs, os::unix::fs::PermissionsExt as _};

use glimpse_tests::{Setup, samples, wait_until};
use serde_json::json;

use super::{
    Instances, edge_setup, entry_name, public_attributes, start_upstream, wait_for_problem,
    wait_for_state,
};

fn seeding(setup: Setup) -> Setup {
    let rule: toml::Table = "mode = 'seed'".parse().unwrap();
    setup.set("edge.nova.images", vec![rule])
}

/// Writes `nova.conf`, and returns an edge that takes all of Nova's settings from there.
fn configured_by_nova(nova: &Instances, upstream: &str, text: &str) -> Setup {
    let conf = nova.path("etc/nova.conf");
    fs::create_dir(nova.path("instances")).unwrap();
    fs::set_permissions(nova.path("instances"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(
        &conf,
        format!(
            "[DEFAULT]\nstate_path = {}\n{text}\n",
            nova.0.path().display()
        ),
    )
    .unwrap();
    edge_setup(upstream)
        .set("edge.nova.nova_config", conf.to_str().unwrap())
        .set("edge.nova.poll_interval", "50ms")
        .set("edge.nova.min_free_space", 0)
}

#[tokio::test]
async fn nova_settings_follow_precedence_order() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let attributes = json!({"visibility": "public", "disk_format": "qcow2"});
    let data = samples::qcow2(1 << 20);
    let id = client.create_active(attributes, data.clone()).await;
    let nova = Instances::new();
    let setup = configured_by_nova(&nova, &url, "host = a\nforce_raw_images = true");
    for (file, text) in [
        (
            "nova-compute.conf",
            "[DEFAULT]\nforce_raw_images = No\nhost = b",
        ),
        (
            "nova.conf.d/1.conf",
            "[image_cache]\nsubdirectory_name = wrong\n[DEFAULT]\nhost = c",
        ),
        (
            "nova.conf.d/2.conf",
            "[DEFAULT]\nimage_cache_subdirectory_name = base-${host}",
        ),
        ("nova.conf.d/3.conf.old", "not a configuration"),
        (
            "nova-compute.conf.d/1.conf",
            "[LIBVIRT]\nimages_type = 'flat'",
        ),
    ] {
        fs::write(nova.path(&format!("etc/{file}")), text).unwrap();
    }
    let cached =
        |base: &str| fs::read(nova.path(&format!("instances/{base}/{}", entry_name(&id)))).unwrap();
    let mut edge = seeding(setup).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    assert!(cached("base-c") == data);

    edge.stop().await;
    edge.configure("edge.nova.base_directory", "_base");
    edge.restart().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    assert!(cached("_base") == data);
}

#[tokio::test]
async fn only_images_that_nova_cannot_clone_are_seeded_with_ceph() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let raw = client.create_active(public_attributes(), "data").await;
    let attributes = json!({"visibility": "public", "disk_format": "qcow2"});
    let qcow2 = client
        .create_active(attributes, samples::qcow2(1 << 20))
        .await;
    let nova = Instances::new();
    let text = "force_raw_images = false\n[libvirt]\nimages_type = rbd";
    let edge = seeding(configured_by_nova(&nova, &url, text)).start().await;

    wait_for_state(&edge, &raw, "skipped", "instead of cloning").await;
    wait_for_state(&edge, &qcow2, "seeded", "").await;
    let found = edge.command(&["doctor", "-o", "json"]).await.stdout;
    assert!(!found.contains("remove [edge.nova]"), "{found}");
}

#[tokio::test]
async fn incompatible_nova_settings_disable_lazy_mode() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    for (group, name, value) in [
        ("libvirt", "images_type", "flat"),
        ("libvirt", "images_type", "lvm"),
        ("DEFAULT", "use_cow_images", "false"),
        ("DEFAULT", "preallocate_images", "space"),
        ("libvirt", "remote_filesystem_transport", "rsync"),
        ("libvirt", "images_type", "rbd"),
        ("glance", "verify_glance_signatures", "true"),
    ] {
        let nova = Instances::new();
        let edge = configured_by_nova(&nova, &url, "").start().await;
        wait_for_state(&edge, &id, "skipped", "not mounted").await;
        fs::write(
            nova.path("etc/nova-compute.conf"),
            format!("[{group}]\n{name} = {value}\n"),
        )
        .unwrap();
        wait_for_state(&edge, &id, "skipped", name).await;
        let found = edge.command(&["doctor", "-o", "json"]).await.stdout;
        assert!(
            found.contains(name) && !found.contains("not mounted"),
            "{found}"
        );
    }
}

#[tokio::test]
async fn no_rule_overrides_novas_signature_check() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let unsigned = client.create_active(public_attributes(), "data").await;
    let signed = client.create_active(public_attributes(), "data").await;
    let signature = json!([{"op": "add", "path": "/img_signature", "value": "c2lnbmVk"}]);
    client.patch(&signed, signature).await.expect(200);

    for (mode, state, reason) in [("seed", "seeded", ""), ("lazy", "skipped", "not mounted")] {
        let nova = Instances::new();
        let rule: toml::Table = format!("mode = '{mode}'\nsigned = true").parse().unwrap();
        let setup = configured_by_nova(&nova, &url, "").set("edge.nova.images", vec![rule]);
        let edge = setup.start().await;
        for id in [&unsigned, &signed] {
            wait_for_state(&edge, id, state, reason).await;
        }

        let setting = "[glance]\nverify_glance_signatures = true\n";
        fs::write(nova.path("etc/nova-compute.conf"), setting).unwrap();
        for id in [&unsigned, &signed] {
            wait_for_state(&edge, id, "skipped", "verify_glance_signatures").await;
            let entry = nova.path(&format!("instances/_base/{}", entry_name(id)));
            wait_until("Nova's cache has no entry", async || {
                entry.symlink_metadata().is_err()
            })
            .await;
        }
        let found = edge.command(&["doctor", "-o", "json"]).await.stdout;
        assert!(found.contains("leave all images to Nova"), "{found}");
    }
}

#[tokio::test]
async fn signature_check_applies_while_the_images_cannot_be_listed() {
    let (mut upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let edge = seeding(configured_by_nova(&nova, &url, "")).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    let entry = nova.path(&format!("instances/_base/{}", entry_name(&id)));

    upstream.node.stop().await;
    wait_for_problem(&edge, "cannot list the images").await;
    assert!(entry.exists());
    let setting = "[glance]\nverify_glance_signatures = true\n";
    fs::write(nova.path("etc/nova-compute.conf"), setting).unwrap();
    wait_until("the image is withdrawn", async || !entry.exists()).await;
}

#[tokio::test]
async fn upstream_without_holds_gets_seeds_but_no_lazy_images() {
    for setup in [
        Setup::new().set("api.chunks", false),
        Setup::new().set("api.hold_ttl", "0s"),
    ] {
        let (_upstream, client, url) = start_upstream(setup).await;
        let named = |name: &str| json!({"name": name, "visibility": "public"});
        let lazy = client.create_active(named("lazy"), "data").await;
        let seeded = client.create_active(named("seeded"), "data").await;
        let nova = Instances::new();
        let rules = "{ name = 'seeded', mode = 'seed' }, { mode = 'lazy' }";
        let mut edge = nova.edge_setup(&url, rules).start().await;

        wait_for_state(&edge, &seeded, "seeded", "").await;
        wait_for_state(&edge, &lazy, "skipped", "lose its disk").await;
        let found = edge.command(&["doctor", "configuration"]).await.stdout;
        assert!(found.contains("allow_guest_data_loss"), "{found}");

        edge.stop().await;
        edge.configure("edge.nova.allow_guest_data_loss", true);
        edge.restart().await;
        wait_for_state(&edge, &lazy, "skipped", "not mounted").await;
    }
}

#[tokio::test]
async fn nothing_is_offered_while_nova_conf_is_unreadable() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let edge = seeding(configured_by_nova(&nova, &url, "")).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    let entry = nova.path(&format!("instances/_base/{}", entry_name(&id)));
    assert!(entry.exists());

    fs::rename(nova.path("etc/nova.conf"), nova.path("moved")).unwrap();
    wait_for_problem(&edge, "Nova's settings are unknown").await;
    wait_until("the image is withdrawn", async || !entry.exists()).await;

    fs::rename(nova.path("moved"), nova.path("etc/nova.conf")).unwrap();
    wait_until("the image is offered again", async || entry.exists()).await;
}

#[tokio::test]
async fn kernels_and_ramdisks_are_left_to_nova() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let kernel = client.create_active(public_attributes(), "kernel").await;
    let ramdisk = client.create_active(public_attributes(), "ramdisk").await;
    let rescue = client.create_active(public_attributes(), "rescue").await;
    let attributes = json!({"visibility": "public", "kernel_id": kernel, "ramdisk_id": ramdisk});
    let root = client.create_active(attributes, "root").await;
    let nova = Instances::new();
    let text = format!("[libvirt]\nrescue_kernel_id = {rescue}");
    let edge = configured_by_nova(&nova, &url, &text).start().await;
    for id in [&kernel, &ramdisk, &rescue] {
        wait_for_state(&edge, id, "skipped", "kernels").await;
    }
    wait_for_state(&edge, &root, "skipped", "not mounted").await;
}

#[tokio::test]
async fn unusable_nova_conf_is_reported_without_its_secrets() {
    let (_upstream, _client, url) = start_upstream(Setup::new()).await;
    for (text, problem) in [
        ("hunter2", "nova.conf: line 3"),
        ("instances_path = $instances_path", "$instances_path"),
    ] {
        let nova = Instances::new();
        let setup =
            configured_by_nova(&nova, &url, text).set("edge.nova.images", vec![toml::Table::new()]);
        let output = setup.start_expecting_failure().await.output;
        assert!(
            output.contains(problem) && !output.contains("hunter2"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn directory_from_nova_conf_is_announced_without_a_warning() {
    let (_upstream, _client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let setup = configured_by_nova(&nova, &url, "").set("log.level", "info");
    let mut edge = setup.start().await;
    edge.wait_for_log("fills Nova's image cache").await;
    let check = edge.command_ok(&["check"]).await;
    let note = format!("image cache in {}", nova.path("instances").display());
    assert!(check.contains(&note), "{check}");
    assert!(!check.contains("warning  edge.nova"), "{check}");

    edge.configure("edge.nova.instances_path", "");
    let check = edge.command_ok(&["check"]).await;
    assert!(!check.contains("edge.nova"), "{check}");
}

#[tokio::test]
async fn invalid_section_without_path_or_rules_is_refused() {
    let (_upstream, _client, url) = start_upstream(Setup::new()).await;
    for (key, value) in [("edge.nova.cloud", "host"), ("edge.nova.budget", "0")] {
        let nova = Instances::new();
        let without_nova = edge_setup(&url).set("edge.nova.nova_config", "");
        for setup in [configured_by_nova(&nova, &url, ""), without_nova] {
            let output = setup.set(key, value).start_expecting_failure().await.output;
            assert!(output.contains(key), "{output}");
        }
        assert!(!nova.path("instances/.glimpse").exists());
    }
}
