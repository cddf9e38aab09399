//! Tests for a node that starts directly from Glance's files, and for `glimpse glance-manage`.

mod retention;
mod variables;

use std::{fs, path::PathBuf};

use glimpse_tests::{
    Client, MARKER, TestCertificate, WebPage, WebServer, command, eventually, free_port, glimpse,
    mock_s3, wait_until,
};
use jiff::Timestamp;
use serde_json::json;
use tempfile::TempDir;
use tokio::process::Child;

const CONFIG: [(&str, &str); 1] = [("GLIMPSE_CONFIG", "glance-api.conf")];

/// A host with files like those that Kolla-Ansible writes with backend TLS, on SQLite and without Keystone.
struct Host {
    folder: TempDir,
    client: Client,
}

impl Host {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let certificate = TestCertificate::generate();
        certificate.write(folder.path());
        let (port, admin) = (free_port(), free_port());
        let url = format!("https://127.0.0.1:{port}");
        let host = Self {
            folder,
            client: Client::with_tls(&url, &certificate, None),
        };

        let root = host.folder.path().display();
        host.write(
            "glance-api-uwsgi.ini",
            &format!("[uwsgi]\nhttps = 127.0.0.1:{port},cert.pem,key.pem\n"),
        );
        host.write("glance-api.conf", &format!(
            "[DEFAULT]\nbind_host = 127.0.0.1\nlog_file = {root}/glance-api.log\nworker_self_reference_url = {url}\n\
             enabled_backends = file:file, cinder:cinder\nmetadata_encryption_key = 0123456789abcdef\n\
             [database]\nconnection = sqlite:///{root}/glance.db\n\
             [glance_store]\ndefault_backend = \"file\"\n\
             [file]\nfilesystem_store_datadir = {root}/images/\n\
             [os_glance_staging_store]\nfilesystem_store_datadir = {root}/staging\n\
             [glimpse]\nadmin.listen = 127.0.0.1:{admin}\ncache.size = 32MiB\nlimits.max_scheduling_delay = 0s\n"
        ));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn set_overrides(&self, text: &str) {
        self.write("glance.conf.d/overrides.conf", text);
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("glance-api.log")).unwrap_or_default()
    }

    /// Runs a command, and checks its exit code and a part of its output.
    async fn expect(&self, line: &str, code: i32, text: &str) {
        let output = glimpse(
            self.folder.path(),
            &Vec::from_iter(line.split(' ')),
            &CONFIG,
        )
        .await;
        assert_eq!(output.code, Some(code), "{line}: {output:?}");
        assert!(
            output.stdout.contains(text) || output.stderr.contains(text),
            "{line} lacks {text}: {output:?}"
        );
    }

    async fn expect_refusal(&self, text: &str) {
        self.expect("check", 2, text).await;
        self.expect("serve", 2, text).await;
    }

    async fn sync(&self) {
        self.expect("glance-manage db_sync", 0, "").await;
    }

    async fn start(&self) -> Child {
        self.start_with(&[]).await
    }

    async fn start_with(&self, variables: &[(&str, &str)]) -> Child {
        let mut node = command(self.folder.path(), &["serve"], &CONFIG)
            .envs(variables.iter().copied())
            .spawn()
            .unwrap();
        eventually("the node serves", || {
            assert_eq!(node.try_wait().unwrap(), None, "{}", self.log());
            let request = self.client.call("GET", "/v2/images");
            async move {
                request
                    .try_send()
                    .await
                    .ok()
                    .filter(|response| response.status == 200)
            }
        })
        .await;
        node
    }

    /// Leaves one image and no trace of Glimpse in the store, as Glance would. Returns the image's ID.
    async fn add_glance_image(&self) -> String {
        self.sync().await;
        let mut node = self.start().await;
        let id = self.client.create_active(json!({}), "data").await;
        node.kill().await.unwrap();
        fs::remove_file(self.path("images").join(MARKER)).unwrap();
        fs::remove_dir_all(self.path("staging")).unwrap();
        id
    }
}

#[tokio::test]
async fn first_s3_location_gets_no_keys() {
    let (url, _) = mock_s3().await;
    let host = Host::new();
    host.set_overrides(&format!(
        "[DEFAULT]\nenabled_backends = file:file, s3:s3\n[s3]\ns3_store_host = {url}\ns3_store_bucket = b\n\
         s3_store_bucket_url_format = path\ns3_store_access_key = access\ns3_store_secret_key = secret\n"
    ));
    host.sync().await;
    let _node = host.start().await;

    let client = host.client.with_header("x-image-meta-store", "s3");
    client.create_active(json!({}), "data").await;

    // The rows are encrypted, so only the report can tell what they hold.
    host.expect("registry unmigrate -o json", 2, "s3_keys_unknown")
        .await;
}

#[tokio::test]
async fn node_serves_and_reloads_glance_files() {
    let host = Host::new();
    host.write("staging/of-glance", "staged");
    host.set_overrides(
        "[glimpse]\nstores.file.description = fast\napi.show_image_direct_url = True\n",
    );
    host.expect("serve", 1, "db_sync").await;
    host.sync().await;
    let _node = host.start().await;

    let id = host.client.create_active(json!({}), "data").await;
    assert!(host.client.show(&id).await.text().contains("direct_url"));
    assert!(
        host.client
            .get("/v2/info/stores")
            .await
            .text()
            .contains("fast")
    );
    assert!(host.path("staging/of-glance").exists());
    let line = " INFO glimpse::access [-] request ";
    wait_until(line, async || host.log().contains(line)).await;

    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert!(
        host.path(&format!("staging/glimpse-{}/staging", name.trim()))
            .is_dir()
    );
    host.expect("status", 0, name.trim()).await;
    host.expect("check -o json", 0, "https://127.0.0.1").await;
    for line in [
        "doctor",
        "usage",
        "worker list",
        "store list",
        "policy list",
        "registry check",
        "backup saved",
    ] {
        host.expect(line, 0, "").await;
    }

    host.set_overrides("[DEFAULT]\nca_file = ca.pem\n");
    host.expect("reload", 2, "ca_file").await;
    host.expect("status", 0, "").await;
    assert!(host.client.show(&id).await.text().contains("direct_url"));
    host.set_overrides("");
    host.expect("reload", 0, "api.show_image_direct_url").await;
    assert!(!host.client.show(&id).await.text().contains("direct_url"));
}

#[tokio::test]
async fn node_uses_the_timeouts_in_the_uwsgi_file() {
    let host = Host::new();
    let uwsgi = fs::read_to_string(host.path("glance-api-uwsgi.ini")).unwrap();
    host.sync().await;
    let _node = host.start().await;

    let raised = format!("{uwsgi}http-timeout = 900\nsocket-timeout = 900\nharakiri = 3600\n");
    host.write("glance-api-uwsgi.ini", &raised);
    host.expect("check", 0, "[uwsgi] harakiri").await;
    host.expect("reload", 0, "limits.upload_idle_timeout").await;
    for (overrides, idle_timeout) in [
        ("", "15m"),
        ("[glimpse]\nlimits.upload_idle_timeout = 2m\n", "2m"),
    ] {
        host.set_overrides(overrides);
        let output = glimpse(host.folder.path(), &["check", "-o", "json"], &CONFIG).await;
        let report = output.json();
        let limits = &report["config"]["limits"];
        assert_eq!(limits["upload_idle_timeout"], idle_timeout);
        assert_eq!(limits["slow_client_timeout"], "15m");
        assert_eq!(limits["upload_min_rate"], "0B");
    }
}

#[tokio::test]
async fn first_read_of_another_nodes_upload_logs_no_warning() {
    let host = Host::new();
    let id = host.add_glance_image().await;
    let _node = host.start().await;
    assert_eq!(host.client.download(&id).await.expect(200).text(), "data");

    let line = eventually("the log mentions the manifest", || async {
        let log = host.log();
        let line = log.lines().find(|line| line.contains("computing it"));
        line.map(str::to_owned)
    })
    .await;
    assert!(line.contains(" INFO "), "{line}");
    assert!(line.contains("this node has no manifest"), "{line}");
}

#[tokio::test]
async fn log_is_in_the_time_zone_of_tz() {
    // The second zone is a rule in POSIX's syntax, which counts its offset westward.
    for (zone, offset_minutes) in [("Asia/Kolkata", 330), ("NST3:30", -210)] {
        let host = Host::new();
        host.sync().await;
        let earlier = host.log().len();
        let started = Timestamp::now().as_second();
        let _node = host.start_with(&[("TZ", zone)]).await;

        let logged: Timestamp = eventually("the log has a line", || async {
            let log = host.log();
            let time = log.get(earlier..earlier + "2026-01-31 23:04:05".len())?;
            Some(format!("{time}Z").parse::<Timestamp>().unwrap())
        })
        .await;
        let seconds = logged.as_second() - offset_minutes * 60;
        let run = started..=Timestamp::now().as_second();
        assert!(run.contains(&seconds), "{zone}: {}", host.log());
    }
}

#[tokio::test]
async fn unsafe_conversion_prevents_the_start() {
    let host = Host::new();
    host.sync().await;
    host.write("socket.ini", "[uwsgi]\nsocket = /run/glance\n");
    host.write(
        "env.ini",
        "[uwsgi]\nhttp = 127.0.0.1:0\nenv = OS_PASTE_DEPLOY__FLAVOR=keystone\n",
    );
    host.write("glance.conf", "[paste_deploy]\nflavor = keystone\n");
    host.expect_refusal("may restrict access").await;
    fs::remove_file(host.path("glance.conf")).unwrap();
    for (overrides, text) in [
        ("[glimpse]\nuwsgi_file = env.ini", "[uwsgi] env"),
        ("[DEFAULT]\nca_file = ca.pem", "[DEFAULT] ca_file"),
        (
            "[DEFAULT]\nproperty_protection_file = absent",
            "property_protection_file",
        ),
        (
            "[DEFAULT]\nenabled_backends = file:file, old:sheepdog",
            "[old]",
        ),
        (
            "[DEFAULT]\nenabled_backends = web:http",
            "no supported store",
        ),
        (
            "[keystone_authtoken]\nusername = glance",
            "requires no token",
        ),
        (
            "[glance_store]\ndefault_backend = cinder",
            "default_backend",
        ),
        ("[database]\nconnection =", "needs Glance's database"),
        ("[glimpse]\nuwsgi_file = socket.ini", "no HTTP listener"),
        ("[glimpse]\ncache.sise = 1GiB", "did you mean cache.size?"),
        ("[glimpse]\nstores.absent.weight = 1", "there is no store"),
    ] {
        host.set_overrides(overrides);
        host.expect_refusal(text).await;
    }

    host.set_overrides("[DEFAULT]\nca_file = ca.pem\n[glimpse]\naccept_lost = [DEFAULT] ca_file");
    host.expect("check", 0, "warning  [DEFAULT] ca_file").await;
    host.set_overrides("[barbican]\nsend_service_user_token = True");
    host.expect("check", 0, "warning  [barbican]").await;
    host.set_overrides("[oslo_policy]\npolicy_file = absent");
    host.expect("check", 0, "note     [oslo_policy] policy_file")
        .await;

    fs::remove_file(host.path("cert.pem")).unwrap();
    host.expect_refusal("[uwsgi] https").await;
    host.sync().await;
    host.expect("registry unmigrate --yes", 0, "").await;
}

#[tokio::test]
async fn only_directory_with_the_databases_images_is_marked() {
    let host = Host::new();
    let id = host.add_glance_image().await;

    fs::rename(host.path("images"), host.path("unmounted")).unwrap();
    host.expect_refusal("mount its file system").await;
    assert!(!host.path("images").exists());
    fs::rename(host.path("unmounted"), host.path("images")).unwrap();

    host.set_overrides(&format!(
        "[file]\nfilesystem_store_datadir = {}",
        host.path("new").display()
    ));
    host.expect_refusal("belongs to no store").await;
    host.set_overrides("");

    // The second start finds the marker and the data directory of the first migration.
    for _ in 0..2 {
        let mut node = host.start().await;
        assert_eq!(host.client.download(&id).await.expect(200).body, "data");
        node.kill().await.unwrap();
        host.expect("registry unmigrate --yes", 0, "").await;
        host.sync().await;
    }

    host.set_overrides("[database]\nconnection = sqlite:///other.db");
    host.sync().await;
    host.expect_refusal("another database").await;
    host.set_overrides("[DEFAULT]\nmetadata_encryption_key = fedcba9876543210");
    host.expect("serve", 1, "different key").await;
}

#[tokio::test]
async fn store_inside_the_data_directory_is_refused() {
    let host = Host::new();
    let data_dir = host.path("data");
    host.set_overrides(&format!(
        "[file]\nfilesystem_store_datadir = {0}/images\n[glimpse]\nnode.data_dir = {0}",
        data_dir.display()
    ));
    host.sync().await;

    host.expect_refusal("deleted together with the cache").await;

    assert!(!data_dir.join("images").exists());
}

#[tokio::test]
async fn images_in_a_store_that_glance_lacks_are_reported() {
    let host = Host::new();
    let own = host.path("own");
    host.set_overrides(&format!(
        "[glimpse]\nstores = [{{name = \"own\", type = \"file\", path = \"{}\", default = true}}]",
        own.display()
    ));
    host.sync().await;
    let _node = host.start().await;
    host.expect("registry unmigrate", 2, "Nothing would be stranded")
        .await;

    let id = host.client.create_active(json!({}), "data").await;

    host.expect("registry unmigrate", 2, &format!("{id}: store own"))
        .await;
}

#[tokio::test]
async fn staged_data_survives_a_switch_in_both_directions() {
    let host = Host::new();
    let client = &host.client;
    let glance_file = |id: &str| host.path("staging").join(id);
    let direct = json!({"method": {"name": "glance-direct"}});
    host.sync().await;
    let mut node = host.start().await;
    let mut ids: [String; 3] = Default::default();
    for id in &mut ids {
        *id = client.create_queued(json!({})).await;
        client.stage(id, "data").await.expect(204);
        assert_eq!(fs::read(glance_file(id)).unwrap(), b"data");
    }
    let [linked, copied, partial] = &ids;
    host.expect("registry unmigrate", 2, "Nothing would be stranded")
        .await;

    // This leaves only the rows and the files that Glance would have written.
    node.kill().await.unwrap();
    host.expect("registry unmigrate --yes", 0, "").await;
    fs::rename(glance_file(copied), host.path("elsewhere")).unwrap();
    std::os::unix::fs::symlink(host.path("elsewhere"), glance_file(copied)).unwrap();
    fs::write(glance_file(partial), "da").unwrap();
    host.sync().await;
    let _node = host.start().await;

    for id in [linked, copied] {
        client.import(id, direct.clone()).await.expect(202);
        client.wait_for_status(id, "active").await;
        assert_eq!(client.download(id).await.expect(200).body, "data");
        assert!(fs::symlink_metadata(glance_file(id)).is_err());
    }

    assert_ne!(client.import(partial, direct).await.status, 202);
    assert_eq!(client.show(partial).await.field("status"), "uploading");
    assert!(glance_file(partial).exists());
    client.remove(partial).await.expect(204);
    assert!(!glance_file(partial).exists());
}

#[tokio::test]
async fn files_that_glance_staged_go_with_their_image() {
    let host = Host::new();
    host.set_overrides("[glimpse]\nworkers.reaper.sweep_interval = 100ms\n");
    host.sync().await;
    let _node = host.start().await;
    let client = &host.client;
    let kept = client.create_queued(json!({})).await;
    let deleted = client.create_queued(json!({})).await;
    let unknown = "aaaaaaaa-0000-4000-8000-000000000001".to_owned();
    fs::create_dir_all(host.path("staging")).unwrap();
    let names = [kept, unknown, deleted.clone(), format!("{deleted}.raw")];
    let files = names.map(|name| host.path("staging").join(name));
    for file in &files {
        fs::write(file, "data").unwrap();
    }

    client.remove(&deleted).await.expect(204);

    wait_until("only the deleted image's files are removed", async || {
        let exist = files.each_ref().map(|file| file.exists());
        exist == [true, true, false, false]
    })
    .await;
}

#[tokio::test]
async fn glance_manage_prepares_the_database() {
    let host = Host::new();
    host.expect("glance-manage db check", 3, "").await;
    tokio::join!(host.sync(), host.sync(), host.sync());
    for words in [
        "db check",
        "db expand",
        "db_migrate",
        "--config-file glance-api.conf --config-dir glance.conf.d/ db contract",
    ] {
        host.expect(&format!("glance-manage {words}"), 0, "").await;
    }
    for (words, code, text) in [
        ("db sync glance", 0, ""),
        ("db_version", 0, "2024_1_contract01\n"),
        ("db purge --age_in_days 14 --max_rows -1", 0, "purged.tasks"),
        ("db purge_images_table 14", 0, "purged.images"),
        ("db purge --age_in_days -1", 2, "must be from 0"),
        ("db purge --max_rows -2", 2, "must be -1 or more"),
        ("db purge soon", 2, "whole number"),
        ("db load_metadefs --merge --prefer_new", 2, "metadefs load"),
        ("db export_metadefs", 2, "metadefs export"),
        ("db version_control", 2, "not supported"),
    ] {
        host.expect(&format!("glance-manage {words}"), code, text)
            .await;
    }
    host.expect("glance-manage --config-dir other db_sync", 2, "is not read")
        .await;
    host.expect("glance-manage db_load_metadefs", 0, "none are loaded")
        .await;

    host.write(
        "metadefs/a.json",
        r#"{"namespace": "A", "tags": [{"name": "first"}]}"#,
    );
    host.expect("glance-manage db_load_metadefs", 0, "created")
        .await;
    assert!(!host.path("staging").exists() && !host.path("images").exists());

    let _node = host.start().await;
    host.write("more/a.json", r#"{"namespace": "A"}"#);
    host.write("more/b.json", r#"{"namespace": "B", "visibility": 7}"#);
    host.write("more/c.json", r#"{"namespace": "C"}"#);
    host.expect("glance-manage db load_metadefs more", 1, "skipped")
        .await;
    for (path, status) in [("A/tags/first", 200), ("B", 404), ("C", 200)] {
        host.client
            .get(&format!("/v2/metadefs/namespaces/{path}"))
            .await
            .expect(status);
    }
}

#[tokio::test]
async fn own_format_is_recognized_under_glances_file_name() {
    let host = Host::new();
    host.write("glance-api.conf", "[node]\nname = \"converted\"\n");
    host.expect("check -o json", 0, "\"converted\"").await;
}

#[tokio::test]
async fn lost_option_that_clients_notice_causes_a_warning() {
    let host = Host::new();
    host.sync().await;
    let uwsgi = fs::read_to_string(host.path("glance-api-uwsgi.ini")).unwrap();
    let more = "add-header = X-Frame-Options: DENY\nlimit-post = 1000\nmount = /image=glance\n";
    host.write("glance-api-uwsgi.ini", &format!("{uwsgi}{more}"));
    host.set_overrides(
        "[DEFAULT]\nallow_additional_image_properties = false\nlocation_strategy = store_type\n\
         enable_strict_access = true\n[file]\nfilesystem_store_tier = cold\n[new_group]\nreaders = admin\n",
    );

    let output = glimpse(host.folder.path(), &["check"], &CONFIG).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    let text = output.stdout + &output.stderr;
    for option in [
        "[uwsgi] add-header",
        "[uwsgi] limit-post",
        "[uwsgi] mount",
        "[DEFAULT] allow_additional_image_properties",
        "[DEFAULT] location_strategy",
        "[DEFAULT] enable_strict_access",
        "[file] filesystem_store_tier",
        "[new_group] readers",
    ] {
        assert!(text.contains(&format!("warning  {option}: ")), "{text}");
    }
}

#[tokio::test]
async fn options_of_glance_2027_1_take_effect() {
    let host = Host::new();
    host.sync().await;
    host.write(
        "glance-api-paste.ini",
        "[pipeline:glance-api]\npipeline = otel-tracing anyone api\n\
         [filter:otel-tracing]\npaste.filter_factory = oslo_middleware:TracingMiddleware.factory\n\
         [filter:anyone]\n\
         paste.filter_factory = glance.api.middleware.context:UnauthenticatedContextMiddleware.factory\n\
         [app:api]\npaste.app_factory = glance.api.v2.router:API.factory\n",
    );
    let collector = WebServer::serve(WebPage::new("{}")).await;
    host.set_overrides(&format!(
        "[image_format]\nallowed_upload_formats = iso, raw\n\
         [oslo_middleware_tracing]\nenabled = true\notlp_endpoint = http://127.0.0.1:{}\n",
        collector.port
    ));

    let _node = host.start().await;
    let client = &host.client;
    client.create_active(json!({}), "data").await;
    let id = client.create_queued(json!({"disk_format": "ami"})).await;
    client.upload(&id, "data").await.expect(400);
    wait_until("the collector gets traces", || async {
        collector.connection_count() > 0
    })
    .await;
}

#[tokio::test]
async fn own_section_takes_oslos_forms_of_values() {
    let host = Host::new();
    let methods = json!(["glance-direct", "copy-image"]);
    for (key, text, expected) in [
        ("api.show_image_direct_url", "yes", json!(true)),
        ("api.gzip", "OFF", json!(false)),
        ("limits.image_tag_quota", "1_000", json!(1000)),
        (
            "import.methods",
            "[glance-direct, 'copy-image']",
            methods.clone(),
        ),
        (
            "import.methods",
            "glance-direct,copy-image,",
            methods.clone(),
        ),
        (
            "import.methods",
            r#"["glance-direct", "copy-image"]"#,
            methods,
        ),
        (
            "import.uri_filter.disallowed_ports",
            "22,25",
            json!([22, 25]),
        ),
    ] {
        host.set_overrides(&format!("[glimpse]\n{key} = {text}\n"));
        let output = glimpse(host.folder.path(), &["check", "-o", "json"], &CONFIG).await;
        let report: serde_json::Value = output.stdout.parse().expect(&output.stderr);
        let found = report.pointer(&format!("/config/{}", key.replace('.', "/")));
        assert_eq!(found, Some(&expected), "{key} = {text}: {output:?}");
    }

    host.set_overrides("[glimpse]\napi.gzip = maybe\n");
    host.expect_refusal("neither true nor false").await;
}

#[tokio::test]
async fn load_balancer_may_use_all_connections() {
    let host = Host::new();
    for (has_proxy, limit) in [(false, 2048), (true, 0)] {
        host.set_overrides(&format!(
            "[oslo_middleware]\nenable_proxy_headers_parsing = {has_proxy}"
        ));
        let output = glimpse(host.folder.path(), &["check", "-o", "json"], &CONFIG).await;
        let report: serde_json::Value = output.stdout.parse().expect(&output.stderr);
        assert_eq!(report["config"]["limits"]["connections_per_peer"], limit);
    }
}

#[tokio::test]
async fn start_waits_for_the_database() {
    let host = Host::new();
    // A socket that does not listen refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    host.set_overrides(&format!(
        "[database]\nconnection = mysql+pymysql://glance:secret@{address}/glance"
    ));

    let _node = command(host.folder.path(), &["serve"], &CONFIG)
        .spawn()
        .unwrap();
    wait_until("a second attempt", || async {
        host.log().matches("waiting for the database").count() > 1
    })
    .await;
}
