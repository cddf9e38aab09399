//! Tests for `glimpse doctor clones` on the hosts of nova-compute and cinder-volume.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use glimpse_tests::{Output, assert_contains, glimpse, samples};
use serde_json::{Value, json};
use tempfile::TempDir;

const NOVA: &str = "--nova-config etc/nova/nova.conf";
const CINDER: &str = "--cinder-config etc/cinder/cinder.conf";
const OLD_IMAGE: &str = "0a4d55a8d778e5022fab701977c5d840bbc486d0";
const BACKING_IMAGE: &str = "7c4a8d09ca3762af61e59520943dc26494f8941b";

const EAST: &str = "4b5c8c0a-ff60-454b-a1b4-9747aa737d19";
const WEST: &str = "9f1e6a52-07c3-4d88-b2aa-31d0c5e47f60";

const AUTHTOKEN: &str = "
[keystone_authtoken]
auth_url = https://keystone.example:5000/
auth_type = password
project_domain_name = Default
user_domain_name = Default
project_name = services
username = storage
password = s3cret
";

/// A compute host from packages, which once had local disks.
const NOVA_CONF: &str = "[DEFAULT]
#state_path = $pybasedir
state_path = var/lib/nova
transport_url = rabbit://openstack:s3cret@controller

[glance]
api_servers = http://10.0.0.11:9292/, http://10.0.0.12:9292/v2
#verify_glance_signatures = false

[libvirt]
images_type = qcow2
";
const NOVA_COMPUTE_CONF: &str =
    "[DEFAULT]\ncompute_driver=libvirt.LibvirtDriver\n[libvirt]\nvirt_type=kvm\n";
const NOVA_ON_CEPH: &str = "[libvirt]\nimages_type = rbd\nimages_rbd_pool = vms\n";

const CINDER_CONF: &str = "[DEFAULT]
enabled_backends = Ceph-SSD, ceph-hdd

[backend_defaults]
volume_driver = cinder.volume.drivers.rbd.RBDDriver

[Ceph-SSD]
rbd_pool = ssd

[ceph-hdd]
rbd_pool = hdd

[lvm]
volume_driver = cinder.volume.drivers.lvm.LVMVolumeDriver

[Mirrored]
rbd_pool = mirrored
replication_device = backend_id:secondary,conf:/etc/ceph/secondary.conf,user:cinder
";

/// The files of a host, below a temporary directory.
struct Host(TempDir);

impl Host {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn with_nova() -> Self {
        let host = Self::new();
        host.write("etc/nova/nova.conf", format!("{NOVA_CONF}{AUTHTOKEN}"));
        host.write("etc/nova/nova-compute.conf", NOVA_COMPUTE_CONF);
        host.write("etc/nova/nova.conf.d/10-ceph.conf", NOVA_ON_CEPH);
        host.fill_instances("var/lib/nova/instances");
        host
    }

    fn with_cinder() -> Self {
        let host = Self::new();
        host.write(
            "etc/cinder/cinder.conf",
            format!("{CINDER_CONF}{AUTHTOKEN}"),
        );
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, data: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), data).unwrap();
    }

    /// Makes a server in Ceph, one with a local disk that is being resized, and the cache that they leave.
    fn fill_instances(&self, instances: &str) {
        let partial = format!("{OLD_IMAGE}.part");
        for name in [
            OLD_IMAGE,
            BACKING_IMAGE,
            partial.as_str(),
            "swap_512",
            "ephemeral_1_0706d66",
        ] {
            self.write(&format!("{instances}/_base/{name}"), "data");
        }
        self.write(&format!("{instances}/in-ceph/console.log"), "");

        let backing = format!("/var/lib/nova/instances/_base/{BACKING_IMAGE}");
        let mut disk = samples::qcow2_with_backing_file();
        disk[16..20].copy_from_slice(&(backing.len() as u32).to_be_bytes());
        disk[1024..1024 + backing.len()].copy_from_slice(backing.as_bytes());
        self.write(&format!("{instances}/local_resize/disk"), disk);
    }

    /// Adds the files of two Ceph clusters, and puts Nova and the backend `ceph-hdd` into the second.
    fn add_clusters(&self) {
        self.write(
            "east.conf",
            format!("[global]\n\tfsid = {EAST} # minimal\n"),
        );
        self.write(
            "west.conf",
            format!("[global]\n# fsid = {EAST}\nfsid={WEST}\n"),
        );
        self.write(
            "etc/cinder/cinder.conf.d/ceph.conf",
            "[DEFAULT]\nglance_api_servers = http://a/raw\n[glance]\nauth_type = password\n\
             [backend_defaults]\nrbd_ceph_conf = east.conf\n[ceph-hdd]\nrbd_ceph_conf = west.conf",
        );
        self.write(
            "etc/nova/nova.conf.d/20-more.conf",
            "[glance]\napi_servers = http://a/raw\n[libvirt]\nimages_rbd_ceph_conf = west.conf",
        );
    }

    /// Writes a node's configuration with an RBD store for each of Ceph's `files`. `GLIMPSE_CONFIG` then names it.
    fn add_node(&self, files: &[&str]) {
        let mut config = String::new();
        for (index, file) in files.iter().enumerate() {
            config += &format!(
                "[[stores]]\nname = 'ceph{index}'\ntype = 'rbd'\ndefault = {}\nrbd.ceph_conf = '{}'\n",
                index == 0,
                self.path(file).display()
            );
        }
        self.write("node.toml", config);
    }

    async fn run(&self, options: &str) -> Output {
        let line = format!("doctor clones {options}");
        let has_node = self.path("node.toml").exists();
        let environment = Vec::from_iter(has_node.then_some(("GLIMPSE_CONFIG", "node.toml")));
        let output = glimpse(
            self.0.path(),
            &Vec::from_iter(line.split(' ')),
            &environment,
        )
        .await;
        assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
        output
    }

    async fn advice(&self, options: &str, code: i32) -> Value {
        let output = self.run(&format!("{options} -o json")).await;
        assert_eq!(output.code, Some(code), "{output:?}");
        let report = output.json();
        assert_eq!(report["well"], code == 0);
        report["services"][0].clone()
    }

    /// Pastes the lines that the command prints into a file, and returns them.
    async fn paste_lines(&self, options: &str, file: &str) -> String {
        let text = self.run(options).await.stdout;
        let (_, rest) = text.split_once("restart it:\n\n").expect(&text);
        let lines = rest.split("\n\n").next().unwrap();
        self.write(file, lines);
        lines.to_owned()
    }
}

fn obstacles(advice: &Value) -> String {
    advice["obstacles"].to_string()
}

#[tokio::test]
async fn following_the_advice_for_nova_leaves_nothing_in_the_way() {
    let host = Host::with_nova();
    let old_file = format!("var/lib/nova/instances/_base/{OLD_IMAGE}");

    let text = host.run(NOVA).await.stdout;
    let parts = [
        "/raw is safe here only if",
        "In the way",
        "api_servers =",
        old_file.as_str(),
    ];
    assert!(
        parts.map(|part| text.find(part).expect(&text)).is_sorted(),
        "{text}"
    );
    let advice = host.advice(NOVA, 0).await;
    assert_eq!(advice["files_to_remove"], json!([old_file]));

    let lines = host
        .paste_lines(NOVA, "etc/nova/nova-compute.conf.d/raw.conf")
        .await;
    for line in [
        "api_servers = http://10.0.0.11:9292/raw,http://10.0.0.12:9292/raw",
        "send_service_user_token = true",
        "username = storage",
        "user_domain_name = Default",
        "password = PASSWORD",
    ] {
        assert!(lines.lines().any(|found| found == line), "{line}: {lines}");
    }
    // This fails if the command has removed the file itself.
    fs::remove_file(host.path(&old_file)).unwrap();

    let text = host.run(NOVA).await.stdout;
    assert!(text.contains("nothing stands in the way"), "{text}");
    assert!(text.contains("that local disks need: 1"), "{text}");
    assert!(!text.contains("Set these lines"), "{text}");
}

#[tokio::test]
async fn nova_gets_only_the_lines_that_it_lacks() {
    let token = "[service_user]\nsend_service_user_token = True\nauth_section = keystone_authtoken\n[glance]\n";
    for (settings, lines) in [
        (
            format!("{token}api_servers ="),
            json!(["[glance]", "endpoint_override = IMAGE_API_URL/raw"]),
        ),
        (
            format!("{token}api_servers =\nendpoint_override = http://raw"),
            json!(["[glance]", "endpoint_override = http://raw/raw"]),
        ),
        (
            format!("{token}api_servers =\nendpoint_override = https://cloud/image/raw/v2/"),
            json!([]),
        ),
        (
            format!("{token}api_servers = http://a/raw,http://b\nendpoint_override = http://c/raw"),
            json!(["[glance]", "api_servers = http://a/raw,http://b/raw"]),
        ),
        (
            "[service_user]\nauth_type = password\n[glance]\napi_servers = http://a/raw".to_owned(),
            json!(["[service_user]", "send_service_user_token = true"]),
        ),
    ] {
        let host = Host::with_nova();
        host.write("etc/nova/nova.conf.d/20-more.conf", &settings);
        assert_eq!(host.advice(NOVA, 0).await["lines"], lines, "{settings}");
    }
}

#[tokio::test]
async fn raw_is_not_safe_where_nova_verifies_images_or_has_no_disks_in_ceph() {
    for (settings, reason) in [
        ("[glance]\nverify_glance_signatures = True", "unsigned"),
        (
            "[glance]\nenable_certificate_validation = yes\ndefault_trusted_certificate_ids = a,b",
            "unsigned",
        ),
        ("[libvirt]\nimages_type = default", "images_type is qcow2"),
        (
            "[DEFAULT]\ncompute_driver = ironic.IronicDriver",
            "compute_driver",
        ),
    ] {
        let host = Host::with_nova();
        host.write("etc/nova/nova.conf.d/20-more.conf", settings);
        let advice = host.advice(NOVA, 0).await;
        assert!(obstacles(&advice).contains(reason), "{advice}");
        assert_eq!(
            json!([advice["safe"], advice["lines"], advice["files_to_remove"]]),
            json!([false, [], []])
        );

        let file = "etc/nova/nova.conf.d/30-raw.conf";
        host.write(file, "[glance]\napi_servers = http://a:9292/raw");
        host.advice(NOVA, 1).await;
        host.paste_lines(NOVA, file).await;
        assert_eq!(host.advice(NOVA, 0).await["uses_raw"], false);
    }
}

#[tokio::test]
async fn no_cached_file_is_named_unless_all_disks_are_known() {
    let host = Host::with_nova();
    // A link to itself cannot be read, even by root.
    symlink("disk", host.path("var/lib/nova/instances/in-ceph/disk")).unwrap();
    host.fill_instances("elsewhere");

    for (options, reason) in [
        ("", "in-ceph/disk"),
        (" --instances-path missing", "--instances-path"),
    ] {
        let advice = host.advice(&format!("{NOVA}{options}"), 0).await;
        assert_eq!(advice["files_to_remove"], json!([]));
        assert!(obstacles(&advice).contains(reason), "{advice}");
    }

    let elsewhere = format!("{NOVA} --instances-path elsewhere");
    let advice = host.advice(&elsewhere, 0).await;
    assert_eq!(
        advice["files_to_remove"],
        json!([format!("elsewhere/_base/{OLD_IMAGE}")])
    );

    host.write(
        "etc/nova/nova.conf.d/20-more.conf",
        "[image_cache]\nsubdirectory_name = _base_$my_ip",
    );
    let advice = host.advice(&elsewhere, 0).await;
    assert!(obstacles(&advice).contains("no file sets"), "{advice}");
}

#[tokio::test]
async fn edge_that_fills_the_cache_is_in_the_way_until_it_has_left() {
    let host = Host::with_nova();
    for (file, is_in_the_way) in [("edge.lock", true), ("left", false)] {
        host.write(&format!("var/lib/nova/instances/.glimpse/{file}"), "");
        let advice = host.advice(NOVA, 0).await;
        assert_eq!(
            obstacles(&advice).contains("glimpse edge leave"),
            is_in_the_way,
            "{advice}"
        );
    }
}

#[tokio::test]
async fn following_the_advice_for_cinder_leaves_nothing_in_the_way() {
    let host = Host::with_cinder();
    let lines = host
        .paste_lines(CINDER, "etc/cinder/cinder-volume.conf")
        .await;
    assert!(
        lines.starts_with("[DEFAULT]\nglance_api_servers = IMAGE_API_URL/raw\n")
            && lines.contains(
                "[glance]\nauth_type = password\nauth_url = https://keystone.example:5000/\n"
            ),
        "{lines}"
    );

    let text = host.run(CINDER).await.stdout;
    assert!(text.contains("nothing stands in the way"), "{text}");
    assert!(
        text.contains("/var/lib/cinder/conversion") && text.contains("GiB are free"),
        "{text}"
    );

    // Releases before 2025.2 have only the service token.
    let settings = "[DEFAULT]\nglance_api_servers = a:9292/raw\n\
                    [service_user]\nsend_service_user_token = true\nauth_type = password";
    host.write("etc/cinder/cinder-volume.conf", settings);
    assert_eq!(host.advice(CINDER, 0).await["obstacles"], json!([]));
}

#[tokio::test]
async fn raw_is_not_safe_for_a_backend_that_is_replicated_or_not_ceph() {
    for (settings, reason) in [
        ("enabled_backends = lvm", "lvm is not Ceph"),
        (
            "enabled_backends = Mirrored",
            "Mirrored has a replication_device",
        ),
        (
            "[backend_defaults]\nreplication_device = backend_id:b",
            "ceph-hdd has a replication_device",
        ),
        ("enabled_backends =", "no enabled_backends"),
    ] {
        let host = Host::with_cinder();
        let settings = format!("[DEFAULT]\nglance_api_servers = http://a/raw\n{settings}");
        host.write("etc/cinder/cinder.conf.d/more.conf", settings);
        let advice = host.advice(CINDER, 1).await;
        assert!(obstacles(&advice).contains(reason), "{advice}");
        assert!(
            !obstacles(&advice).contains("second cinder-volume"),
            "{advice}"
        );
        assert_eq!(
            advice["lines"],
            json!(["[DEFAULT]", "glance_api_servers = http://a"])
        );
    }
}

#[tokio::test]
async fn mixed_backends_are_split_between_two_services() {
    let host = Host::with_cinder();
    host.write(
        "etc/cinder/cinder-volume.conf",
        "[DEFAULT]\nenabled_backends = lvm,Ceph-SSD,Mirrored,",
    );
    let advice = host.advice(CINDER, 0).await;
    assert_eq!(json!([advice["safe"], advice["lines"]]), json!([false, []]));
    let text = obstacles(&advice);
    let settings = Vec::from_iter(text.split('`').skip(1).step_by(2));
    assert_eq!(
        settings,
        [
            "enabled_backends = lvm,Mirrored",
            "enabled_backends = Ceph-SSD"
        ]
    );

    host.write(
        "second/backends.conf",
        format!("[DEFAULT]\n{}", settings[1]),
    );
    let advice = host
        .advice(&format!("{CINDER} --cinder-config second"), 0)
        .await;
    assert_eq!(advice["safe"], true);
    assert_eq!(
        advice["configuration"],
        json!(["etc/cinder/cinder.conf", "second/backends.conf"])
    );
}

#[tokio::test]
async fn raw_is_not_safe_in_a_cluster_without_a_store() {
    for (host, options) in [(Host::with_cinder(), CINDER), (Host::with_nova(), NOVA)] {
        host.add_clusters();
        host.add_node(&["east.conf"]);
        let advice = host.advice(options, 1).await;
        let reasons = obstacles(&advice);
        assert!(
            reasons.contains(WEST) && !reasons.contains(EAST),
            "{advice}"
        );

        host.add_node(&["east.conf", "west.conf"]);
        let advice = host.advice(options, 0).await;
        assert_eq!(
            json!([advice["safe"], advice["unconfirmed_clusters"]]),
            json!([true, []])
        );
        let text = host.run(options).await.stdout;
        assert!(
            text.contains("/raw is safe here") && !text.contains("only if"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn cluster_is_unconfirmed_unless_the_files_show_its_store() {
    let host = Host::with_cinder();
    host.add_clusters();
    let east = format!("Ceph-SSD: east.conf, fsid {EAST}");
    let west = format!("ceph-hdd: west.conf, fsid {WEST}");
    let advice = host.advice(CINDER, 0).await;
    assert_eq!(advice["unconfirmed_clusters"], json!([east, west]));
    let text = host.run(CINDER).await.stdout;
    assert!(
        text.contains("safe here only if") && text.contains(&west),
        "{text}"
    );

    // The store whose file cannot be read may be in the second cluster.
    host.add_node(&["east.conf", "missing.conf"]);
    let advice = host.advice(CINDER, 0).await;
    assert_eq!(advice["unconfirmed_clusters"], json!([west]));

    // Kolla has the container's /etc/ceph beside the service's files.
    host.write("etc/cinder/config.json", "{}");
    host.write("etc/cinder/ceph/second.conf", format!("fsid = {WEST}"));
    host.write(
        "etc/cinder/cinder.conf.d/more.conf",
        "[ceph-hdd]\nrbd_ceph_conf =\nrbd_cluster_name = second",
    );
    host.add_node(&["east.conf", "west.conf"]);
    let advice = host.advice(CINDER, 0).await;
    assert_eq!(advice["unconfirmed_clusters"], json!([]));
}

#[tokio::test]
async fn wrong_files_and_options_are_refused() {
    let host = Host::with_cinder();
    host.write("broken.conf", "[DEFAULT]\npassword s3cret\n");
    for (options, reason) in [
        ("--nova-config missing.conf".to_owned(), "missing.conf"),
        (
            "--cinder-config broken.conf".to_owned(),
            "broken.conf: line 2",
        ),
        (
            format!("{CINDER} --cinder-config missing.conf"),
            "missing.conf",
        ),
        (format!("copies {CINDER}"), "only for `doctor clones`"),
        (
            format!("{CINDER} --config glimpse.toml"),
            "only for `doctor clones`",
        ),
    ] {
        let output = host.run(&options).await;
        assert_eq!(
            (output.code, output.stdout.as_str()),
            (Some(2), ""),
            "{output:?}"
        );
        assert_contains(&output.stderr, reason);
    }
}

mod with_tools {
    use std::path::Path;

    use glimpse_tests::{Node, Setup, command_with_binary};

    use super::*;

    async fn start_node_with_rbd_store() -> Node {
        let setup = Setup::new()
            .add_file_store("ceph")
            .last_store("type", "rbd");
        let rbd = toml::toml! { ceph_conf = "/nonexistent" };
        setup.last_store("rbd", rbd).start().await
    }

    /// Runs the command without options, with the host's files as `/etc` and `/var/lib`.
    async fn run_on(host: &Host, node: &Node) -> (Option<i32>, String) {
        run_with(host, node, "", "").await
    }

    /// Also sets `GLIMPSE_CONFIG` to `config`, and passes `options`.
    async fn run_with(
        host: &Host,
        node: &Node,
        config: &str,
        options: &str,
    ) -> (Option<i32>, String) {
        let script = format!(
            "mkdir -p var/lib; mount --bind var/lib /var/lib; mount --bind etc /etc; \
             exec \"$0\" doctor clones {options}"
        );
        let binary = std::env::var("GLIMPSE_BIN").unwrap();
        let (address, data) = (node.admin_address(), node.folder().join("data"));
        let environment = [
            ("GLIMPSE_CONFIG", config),
            ("GLIMPSE_ADMIN__LISTEN", address.as_str()),
            ("GLIMPSE_NODE__DATA_DIR", data.to_str().unwrap()),
        ];
        let args = ["-rm", "sh", "-ec", &script, binary.as_str()];
        let mut command =
            command_with_binary(Path::new("unshare"), host.0.path(), &args, &environment);
        let output = command.output().await.unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    }

    #[tokio::test]
    #[ignore = "needs unshare and mount: cargo xtask test --stage tools"]
    async fn files_of_kolla_are_found_without_a_node() {
        let mut node = Node::start().await;
        node.kill();
        for volumes in [
            "var/lib/docker/volumes",
            "var/lib/containers/storage/volumes",
        ] {
            let host = Host::new();
            host.write("etc/nova/nova.conf", "[conductor]\nworkers = 2\n");
            let (code, text) = run_on(&host, &node).await;
            assert!(code == Some(1) && text.contains("--nova-config"), "{text}");

            let nova = format!("{NOVA_COMPUTE_CONF}{NOVA_ON_CEPH}");
            host.write("etc/kolla/nova-compute/nova.conf", nova);
            host.write("etc/kolla/nova-compute/config.json", "{}");
            host.write("etc/kolla/cinder-volume/cinder.conf", CINDER_CONF);
            host.write("etc/kolla/cinder-volume/config.json", "{}");
            host.write(&format!("{volumes}/cinder/_data/tmp/lock"), "");
            host.fill_instances(&format!("{volumes}/nova_compute/_data/instances"));

            let (code, text) = run_on(&host, &node).await;
            assert_eq!(
                (code, text.matches("Kolla-Ansible rewrites").count()),
                (Some(0), 2),
                "{text}"
            );
            assert!(
                text.contains(&format!(
                    "\n/{volumes}/nova_compute/_data/instances/_base/{OLD_IMAGE}\n"
                )),
                "{text}"
            );
            assert!(
                text.contains(&format!("/{volumes}/cinder/_data/conversion")),
                "{text}"
            );
            assert!(
                !text.contains(BACKING_IMAGE) && !text.contains("/etc/nova"),
                "{text}"
            );
        }
    }

    #[tokio::test]
    #[ignore = "needs unshare and mount: cargo xtask test --stage tools"]
    async fn controller_reports_both_its_node_and_its_cinder() {
        let node = start_node_with_rbd_store().await;
        let host = Host::with_cinder();

        let (code, text) = run_on(&host, &node).await;
        assert_eq!(code, Some(0), "{text}");
        assert!(
            text.starts_with("clones: OK\n\ncinder-volume: /raw is safe here only if"),
            "{text}"
        );

        host.write("etc/cinder/cinder.conf", "broken");
        let (code, text) = run_on(&host, &node).await;
        assert_eq!(code, Some(0), "{text}");
        assert!(
            text.starts_with("clones: OK\n") && text.contains("cannot check /etc/cinder"),
            "{text}"
        );
    }

    #[tokio::test]
    #[ignore = "needs unshare and mount: cargo xtask test --stage tools"]
    async fn choosing_a_node_never_skips_the_host_silently() {
        let mut node = start_node_with_rbd_store().await;
        let host = Host::with_cinder();
        host.write("node.toml", "");
        host.write(
            "etc/cinder/cinder-volume.conf",
            "[DEFAULT]\nglance_api_servers = http://a/raw\nenabled_backends = lvm",
        );

        let (code, text) = run_with(&host, &node, "node.toml", "").await;
        assert_eq!(code, Some(1), "{text}");
        assert!(
            text.starts_with("clones: OK\n\ncinder-volume: /raw is NOT safe here"),
            "{text}"
        );

        let (code, text) = run_with(&host, &node, "", "--config node.toml").await;
        assert_eq!(code, Some(0), "{text}");
        assert!(text.contains("Cinder are not checked"), "{text}");

        node.kill();
        let (code, text) = run_with(&host, &node, "node.toml", "").await;
        assert_eq!(code, Some(1), "{text}");
        assert!(
            text.contains("NOT safe") && text.contains("GLIMPSE_CONFIG is not checked"),
            "{text}"
        );
    }
}
