//! Tests for `glimpse config from-glance`, from realistic Glance configuration files through to a running node.

use std::{os::unix::fs::PermissionsExt as _, path::Path};

use glimpse_tests::{Output, Setup, assert_contains, glimpse};
use serde_json::json;
use toml::Table;

/// Writes the files into `folder`, converts them, and saves the result there as `glimpse.toml`.
async fn convert(folder: &Path, files: &[(&str, &str)], environment: &[(&str, &str)]) -> Output {
    let mut args = vec!["config", "from-glance"];
    for (name, text) in files {
        std::fs::write(folder.join(name), text).unwrap();
        args.push(name);
    }
    let output = glimpse(folder, &args, environment).await;
    std::fs::write(folder.join("glimpse.toml"), &output.stdout).unwrap();
    output
}

/// Runs `glimpse check` on the converted configuration.
async fn run_check(folder: &Path) -> Output {
    glimpse(folder, &["check", "-c", "glimpse.toml"], &[]).await
}

const SMALL: &str = "[DEFAULT]\nbind_host = 127.0.0.1\nbind_port = 9999\nimage_tag_quota = 7\n\
    [glance_store]\nstores = file\nfilesystem_store_datadir = /srv/images\n";

#[tokio::test]
async fn minimal_glance_config_converts_to_valid_config() {
    let folder = tempfile::tempdir().unwrap();
    let output = convert(folder.path(), &[("glance-api.conf", SMALL)], &[]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert_eq!(output.stderr, "");
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["api"]["listen"].as_str(), Some("127.0.0.1:9999"));
    assert_eq!(table["limits"]["image_tag_quota"].as_integer(), Some(7));
    assert_eq!(table["stores"][0]["path"].as_str(), Some("/srv/images"));
    assert_eq!(table["auth"]["mode"].as_str(), Some("none"));
    let checked = run_check(folder.path()).await;
    assert_eq!(checked.code, Some(0), "{}", checked.stdout);
}

#[tokio::test]
async fn cache_commands_work_although_glance_had_no_cache() {
    let folder = tempfile::tempdir().unwrap();
    let images = folder.path().join("images");
    std::fs::create_dir(&images).unwrap();
    let options = SMALL.replace("/srv/images", images.to_str().unwrap());
    let output = convert(folder.path(), &[("glance-api.conf", &options)], &[]).await;
    let node = Setup::from_toml(folder, &output.stdout).start().await;

    let id = node.client().create_active(json!({}), "data").await;
    for action in ["fetch", "pin", "explain", "drop"] {
        assert_contains(&node.command_ok(&["cache", action, &id]).await, &id);
    }
}

#[tokio::test]
async fn configuration_sources_follow_glance_precedence() {
    let folder = tempfile::tempdir().unwrap();
    let other = "[DEFAULT]\nbind_port = 1\nimage_member_quota = 5\n";
    let files = [
        ("glance-api.conf", SMALL),
        ("glance-image-import.conf", other),
    ];
    let output = convert(folder.path(), &files, &[]).await;
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["api"]["listen"].as_str(), Some("127.0.0.1:9999"));
    assert_eq!(table["limits"]["image_member_quota"].as_integer(), Some(5));
    let environment = [("OS_DEFAULT__BIND_PORT", "8888")];
    let output = convert(folder.path(), &files, &environment).await;
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["api"]["listen"].as_str(), Some("127.0.0.1:8888"));
    assert_contains(&output.stderr, "OS_DEFAULT__BIND_PORT");
}

#[tokio::test]
async fn adjacent_image_schema_is_converted() {
    let folder = tempfile::tempdir().unwrap();
    let definitions = r#"{"os_distro": {"type": "string", "description": "Distribution"}}"#;
    std::fs::write(folder.path().join("schema-image.json"), definitions).unwrap();
    let output = convert(folder.path(), &[("glance-api.conf", SMALL)], &[]).await;
    let table: Table = output.stdout.parse().unwrap();
    let path = table["image_format"]["schema_file"].as_str().unwrap();
    assert!(path.ends_with("/schema-image.json"), "{path}");
    assert_eq!(run_check(folder.path()).await.code, Some(0));
}

#[tokio::test]
async fn lossy_conversion_exits_with_3() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!(
        "{SMALL}[DEFAULT]\nca_file = /ca.pem\nmetadata_encryption_key = hunter2hunter2xx\n\
         workers = 8\n[paste_deploy]\nflavor = keystone\n[keystone_authtoken]\n\
         auth_url = http://127.0.0.1:1\npassword = hunter2\nuser_domain_id = default\n\
         [database]\nconnection = mysql+pymysql://glance:hunter2@db/glance\n"
    );
    let output = convert(folder.path(), &[("glance-api.conf", &text)], &[]).await;
    assert_eq!(output.code, Some(3), "{}", output.stderr);
    assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
    for (what, option) in [
        ("lost", "[DEFAULT] ca_file"),
        ("lost", "[DEFAULT] metadata_encryption_key"),
        ("lost", "[database] connection"),
        ("dropped", "[DEFAULT] workers"),
    ] {
        let line = format!("glimpse: {what:<8} {option}: ");
        assert!(output.stderr.contains(&line), "{line}: {}", output.stderr);
    }
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["auth"]["mode"].as_str(), Some("keystone"));
    let keystone = &table["auth"]["keystone"];
    assert_eq!(keystone["password"].as_str(), Some("hunter2"));
    let checked = run_check(folder.path()).await;
    assert_eq!(checked.code, Some(0), "{}", checked.stdout);
}

#[tokio::test]
async fn json_output_includes_conversion_report() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("{SMALL}[DEFAULT]\nca_file = /ca.pem\nworkers = 8\n");
    let environment = [("OS_DEFAULT__BIND_PORT", "8888")];
    let plain = convert(folder.path(), &[("glance-api.conf", &text)], &environment).await;
    let args = ["config", "from-glance", "glance-api.conf", "-o", "json"];
    let output = glimpse(folder.path(), &args, &environment).await;
    assert_eq!((output.code, output.stderr.as_str()), (Some(3), ""));
    let document = output.json();
    assert_eq!(document["configuration"], plain.stdout);
    for (label, source) in [
        ("lost", "[DEFAULT] ca_file"),
        ("dropped", "[DEFAULT] workers"),
        ("note", "[DEFAULT] bind_port"),
    ] {
        let entries = document[label].as_array().unwrap();
        assert_eq!(entries.len(), 1, "{document}");
        assert_eq!(entries[0]["source"], source);
        let message = entries[0]["message"].as_str().unwrap();
        let line = format!("glimpse: {label:<8} {source}: {message}\n");
        assert_contains(&plain.stderr, &line);
    }
}

#[tokio::test]
async fn unreadable_glance_config_exits_with_2() {
    let folder = tempfile::tempdir().unwrap();
    let output = convert(folder.path(), &[("glance-api.conf", "hunter2\n")], &[]).await;
    assert_eq!((output.code, output.stdout.as_str()), (Some(2), ""));
    assert_contains(&output.stderr, "glance-api.conf: line 1");
    assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
    let output = glimpse(folder.path(), &["config", "from-glance", "absent"], &[]).await;
    assert_eq!(output.code, Some(2));
    let output = glimpse(folder.path(), &["config", "from-glance"], &[]).await;
    assert_eq!(output.code, Some(2));
}

#[tokio::test]
async fn glance_rbd_s3_and_swift_stores_are_converted() {
    let folder = tempfile::tempdir().unwrap();
    let api = "[DEFAULT]\nbind_host = 127.0.0.1\nenabled_backends = a:rbd, b:s3, c:swift, d:swift\n\
        [glance_store]\ndefault_backend = b\n[a]\nrbd_store_ceph_conf = /nonexistent\n\
        [b]\ns3_store_host = 127.0.0.1:1\ns3_store_bucket = b\ns3_store_access_key = a\n\
        s3_store_secret_key = s\n[c]\nswift_store_config_file = /elsewhere/swift.conf\n\
        [d]\nswift_store_config_file = swift.conf\ndefault_swift_reference = ref2\n";
    let swift = "[DEFAULT]\nauth_address = http://127.0.0.1:1/v3\n\
        [ref1]\nuser = p:one\nkey = 1\n[ref2]\nuser = p:two\nkey = 2\n";
    let files = [("glance-api.conf", api), ("swift.conf", swift)];
    let output = convert(folder.path(), &files, &[]).await;
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["stores"][1]["default"].as_bool(), Some(true));
    assert_eq!(table["stores"][3]["swift"]["user"].as_str(), Some("p:two"));
    let node = Setup::from_toml(folder, &output.stdout).start().await;
    let created = node.client().create(json!({})).await.expect(201);
    assert_eq!(created.header("openstack-image-store-ids"), Some("a,b,c,d"));
}

/// Converts the configuration of a complete deployment, with several stores, Keystone, caching, import and a policy
/// file.
#[tokio::test]
async fn converted_deployment_config_starts_node() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().display().to_string();
    for store in ["store1", "store2", "staging", "tasks"] {
        std::fs::create_dir(folder.path().join(store)).unwrap();
    }
    std::fs::write(folder.path().join("policy.yaml"), "{}").unwrap();
    let text = format!(
        "[DEFAULT]\nlog_file = {root}/app.log\nbind_host = 127.0.0.1\n\
         enabled_backends = store1:file,store2:file,web:http\n\
         enabled_import_methods = [glance-direct,web-download,copy-image,glance-download]\n\
         show_multiple_locations = true\nshow_image_direct_url = true\n\
         worker_self_reference_url = http://127.0.0.1:9292\npublic_endpoint = http://127.0.0.1:9292\n\
         image_cache_dir = {root}/cache\nimage_cache_max_size = 67108864\ndo_secure_hash = true\n\
         image_tag_quota = 128\nimage_member_quota = 128\n\
         [database]\nconnection = sqlite:///{root}/glance.db\n\
         [glance_store]\ndefault_backend = store1\n\
         [store1]\nfilesystem_store_datadir = {root}/store1\nweight = 100\n\
         [store2]\nfilesystem_store_datadir = {root}/store2\nweight = 50\n[web]\n\
         [os_glance_staging_store]\nfilesystem_store_datadir = {root}/staging\n\
         [os_glance_tasks_store]\nfilesystem_store_datadir = {root}/tasks\n\
         [import_filtering_opts]\nallowed_hosts = [127.0.0.1]\nallowed_ports = []\n\
         [wsgi]\npython_interpreter = /usr/bin/python3\ntask_pool_threads = 16\n\
         [paste_deploy]\nflavor = keystone+cachemanagement\n\
         [image_format]\ndisk_formats = ami,ari,aki,vhd,vhdx,vmdk,raw,qcow2,vdi,iso,ploop,gpt\n\
         require_image_format_match = true\n\
         [image_import_opts]\nimage_import_plugins = ['no_op']\n[image_conversion]\noutput_format = raw\n\
         [oslo_policy]\npolicy_file = {root}/policy.yaml\nenforce_scope = true\nenforce_new_defaults = true\n\
         [keystone_authtoken]\nwww_authenticate_uri = http://127.0.0.1:5000\n\
         auth_url = http://127.0.0.1:1\nauth_type = password\nusername = glance\npassword = secret\n\
         project_name = service\nuser_domain_id = default\nproject_domain_id = default\n\
         service_type = image\n[oslo_concurrency]\nlock_path = {root}/lock\n"
    );
    let output = convert(folder.path(), &[("glance-api.conf", &text)], &[]).await;
    // The exit code is 3 because the images in Glance's database are not carried over.
    assert_eq!(output.code, Some(3), "{}", output.stderr);
    let checked = run_check(folder.path()).await;
    assert_eq!(checked.code, Some(0), "{}{}", checked.stdout, output.stderr);
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["auth"]["mode"].as_str(), Some("keystone"));
    assert_eq!(table["cache"]["legacy_api"].as_bool(), Some(true));
    assert_eq!(table["stores"][0]["weight"].as_integer(), Some(100));
    assert_eq!(table["stores"][1]["name"].as_str(), Some("store2"));
    let formats = table["image_format"]["disk_formats"].as_array().unwrap();
    assert_eq!(formats.last().unwrap().as_str(), Some("gpt"));
    let node = Setup::from_toml(folder, &output.stdout).start().await;
    let refused = node.client().get("/v2/images").await.expect(401);
    let reported = refused.header("www-authenticate").unwrap();
    assert_eq!(reported, "Keystone uri=\"http://127.0.0.1:5000\"");
    node.client().get("/healthcheck").await.expect(200);
}

/// Writes the files, which may be in subdirectories, and runs the command with these arguments.
async fn convert_with(
    folder: &Path,
    files: &[(&str, &str)],
    arguments: &[&str],
) -> (Table, Output) {
    for (name, text) in files {
        let path = folder.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let args = [&["config", "from-glance"][..], arguments].concat();
    let output = glimpse(folder, &args, &[]).await;
    (output.stdout.parse().unwrap(), output)
}

#[tokio::test]
async fn drop_in_files_override_in_name_order() {
    let folder = tempfile::tempdir().unwrap();
    let files = [
        ("glance-api.conf", SMALL),
        (
            "glance-image-import.conf",
            "[DEFAULT]\nimage_tag_quota = 1\nimage_member_quota = 1",
        ),
        (
            "glance-api.conf.d/10.conf",
            "\u{feff}[DEFAULT]\r\nimage_tag_quota = 10\r\n",
        ),
        ("glance-api.conf.d/9.conf", "[DEFAULT]\nimage_tag_quota = 9"),
        (
            "glance-api.conf.d/99.conf.bak",
            "[DEFAULT]\nimage_tag_quota = 99",
        ),
        ("site/site.conf", "[DEFAULT]\nimage_tag_quota = 5"),
    ];
    for (arguments, quota) in [
        ("glance-api.conf", 9),
        ("glance-api.conf.d/9.conf glance-api.conf", 9),
        ("glance-api.conf glance-api.conf.d", 9),
        ("glance-api.conf site/site.conf", 5),
        ("glance-api.conf site", 5),
        ("glance-api.conf site/site.conf glance-api.conf.d", 9),
        ("glance-api.conf glance-api.conf.d site/site.conf", 5),
    ] {
        let args: Vec<&str> = arguments.split(' ').collect();
        let (table, output) = convert_with(folder.path(), &files, &args).await;
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        let limits = &table["limits"];
        assert_eq!(
            limits["image_tag_quota"].as_integer(),
            Some(quota),
            "{arguments}"
        );
        assert_eq!(limits["image_member_quota"].as_integer(), Some(1));
        assert_contains(&output.stderr, "glance-image-import.conf: is read too");
    }
}

#[tokio::test]
async fn unreferenced_policy_json_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let files = [("glance-api.conf", SMALL), ("policy.json", "{}")];
    let (table, output) = convert_with(folder.path(), &files, &["glance-api.conf"]).await;
    assert_contains(&output.stderr, "lost     policy.json: ");
    assert!(table["auth"].get("policy_file").is_none());
    let text = format!("{SMALL}[oslo_policy]\npolicy_file = policy.json\n");
    let files = [("glance-api.conf", text.as_str())];
    let (table, output) =
        convert_with(folder.path(), &files, &["glance-api.conf", "policy.json"]).await;
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
    assert!(
        table["auth"]["policy_file"]
            .as_str()
            .unwrap()
            .ends_with("/policy.json")
    );
}

#[tokio::test]
async fn database_settings_are_converted_on_request() {
    let folder = tempfile::tempdir().unwrap();
    let url = "mysql+pymysql://glance:hunter2@127.0.0.1:1/glance?charset=utf8";
    let text = format!(
        "{SMALL}[DEFAULT]\nmetadata_encryption_key = hunter2hunter2xx\n[database]\nconnection = {url}\n"
    );
    let files = [("glance-api.conf", text.as_str())];
    let (table, _) = convert_with(folder.path(), &files, &["glance-api.conf"]).await;
    assert!(!table.contains_key("registry"));
    assert_eq!(table["api"]["name_match"].as_str(), Some("mysql"));

    let args = [
        "glance-api.conf",
        "--with-database",
        "--encryption-key-file",
        "key",
    ];
    let key = folder.path().join("key");
    for _ in 0..2 {
        let (table, output) = convert_with(folder.path(), &files, &args).await;
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
        let registry = &table["registry"];
        assert_eq!(registry["type"].as_str(), Some("mysql"));
        assert_eq!(registry["url"].as_str(), Some(url));
        let path = registry["encryption_key_file"].as_str().unwrap();
        assert_eq!(std::fs::read_to_string(path).unwrap(), "hunter2hunter2xx\n");
        assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    std::fs::write(&key, "another").unwrap();
    let (_, output) = convert_with(folder.path(), &files, &args).await;
    assert_eq!(output.code, Some(3), "{}", output.stderr);
    assert_eq!(std::fs::read_to_string(&key).unwrap(), "another");
}

const PASTE: &str = "[composite:glance-api]\npaste.composite_factory = glance.api:root_app_factory\n\
    /: api\n/healthcheck: health\n\
    [composite:api]\npaste.composite_factory = glance.api:pipeline_factory\ndefault = FILTERS v2\n\
    [app:v2]\npaste.app_factory = glance.api.v2.router:API.factory\n\
    [app:health]\npaste.app_factory = oslo_middleware:Healthcheck.app_factory\n\
    backends = disable_by_file\ndisable_by_file_path = /run/drain\n\
    [filter:anyone]\npaste.filter_factory = glance.api.middleware.context:UnauthenticatedContextMiddleware.factory\n\
    [filter:tokens]\npaste.filter_factory = keystonemiddleware.auth_token:filter_factory\n\
    auth_url = http://127.0.0.1:1\npassword = a$b%%\n\
    [filter:zip]\npaste.filter_factory = glance.api.middleware.gzip:GzipMiddleware.factory\n\
    [filter:cors]\npaste.filter_factory = oslo_middleware.cors:filter_factory\n\
    allowed_origin = https://a.example,\n  https://b.example\nmax_age = 60\n\
    [filter:own]\npaste.filter_factory = site.cors:factory\n";

async fn convert_pipeline(filters: &str) -> (Table, Output) {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("{SMALL}[cors]\nallowed_origin = https://c.example\n");
    let paste = PASTE.replace("FILTERS", filters);
    let files = [
        ("glance-api.conf", text.as_str()),
        ("glance-api-paste.ini", paste.as_str()),
    ];
    convert_with(folder.path(), &files, &["glance-api.conf"]).await
}

#[tokio::test]
async fn paste_file_settings_are_converted() {
    let (table, output) = convert_pipeline("cors zip tokens").await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let api = &table["api"];
    assert_eq!(api["gzip"].as_bool(), Some(true));
    assert_eq!(api["healthcheck_disable_file"].as_str(), Some("/run/drain"));
    let origins = toml::Value::from(vec!["https://a.example", "https://b.example"]);
    assert_eq!(api["cors"]["allowed_origin"], origins);
    assert_eq!(api["cors"]["max_age"].as_str(), Some("60s"));
    assert_eq!(table["auth"]["mode"].as_str(), Some("keystone"));
    assert_eq!(table["auth"]["keystone"]["password"].as_str(), Some("a$b%"));
}

#[tokio::test]
async fn conversion_ignores_paste_filters_outside_pipeline() {
    let (table, output) = convert_pipeline("anyone").await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    assert!(table["api"].get("gzip").is_none() && table["api"].get("cors").is_none());
    assert_eq!(table["auth"]["mode"].as_str(), Some("none"));
    assert_contains(&output.stderr, "dropped  [cors] allowed_origin");
}

#[tokio::test]
async fn unknown_paste_pipeline_converts_to_keystone_auth() {
    for (filters, named) in [
        ("own anyone", "[filter:own]"),
        ("absent anyone", "\"absent\""),
        ("zip", "[paste_deploy] flavor"),
    ] {
        let (table, output) = convert_pipeline(filters).await;
        output.assert_stderr(3, named);
        assert_eq!(table["auth"]["mode"].as_str(), Some("keystone"));
    }
}

#[tokio::test]
async fn converted_password_survives_terminal_escaping() {
    let folder = tempfile::tempdir().unwrap();
    let password = "a\\\"\u{202e}b";
    let text = format!(
        "{SMALL}[paste_deploy]\nflavor = keystone\n[keystone_authtoken]\nauth_url = http://127.0.0.1:1\npassword = {password}\n"
    );
    let files = [("glance-api.conf", text.as_str())];
    let (table, output) = convert_with(folder.path(), &files, &["glance-api.conf"]).await;
    assert!(!output.stdout.contains('\u{202e}'));
    assert_eq!(
        table["auth"]["keystone"]["password"].as_str(),
        Some(password)
    );
}

#[tokio::test]
async fn conversion_finds_policy_and_schema_beside_config_directory() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("{SMALL}[DEFAULT]\nshow_image_direct_url = true\n");
    let files = [
        ("glance.conf.d/00.conf", text.as_str()),
        ("glance.conf", ""),
        (
            "policy.yaml",
            "get_image_location: role:admin\npublicize_image: ''",
        ),
        ("schema-image.json", "{}"),
    ];
    for argument in ["glance.conf.d", "glance.conf.d/00.conf"] {
        let (table, output) = convert_with(folder.path(), &files, &[argument]).await;
        assert!(table["auth"].get("policy_file").is_some());
        assert!(table["image_format"].get("schema_file").is_some());
        for note in [
            "/glance.conf: is not read",
            "/policy.yaml:1: Glimpse applies get_image_location",
            "/policy.yaml:2: these rules allow every user, whatever the role: `publicize_image`.",
        ] {
            assert_contains(&output.stderr, note);
        }
    }
}

#[tokio::test]
async fn database_url_converts_with_any_password() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!(
        "{SMALL}[database]\nconnection = mysql+pymysql://glance:12/hunter2?a#@127.0.0.1:1/glance\
         ?read_default_file=absent.cnf&charset=utf8&read_default_group=g\n"
    );
    let files = [("glance-api.conf", text.as_str())];
    let args = ["--with-database", "glance-api.conf"];
    let (table, output) = convert_with(folder.path(), &files, &args).await;
    let url = "mysql+pymysql://glance:12%2Fhunter2%3Fa%23@127.0.0.1:1/glance?charset=utf8";
    assert_eq!(table["registry"]["url"].as_str(), Some(url));
    for name in ["read_default_file", "read_default_group"] {
        assert_contains(&output.stderr, name);
    }
    assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
}

#[tokio::test]
async fn database_url_parameters_keep_their_meaning() {
    const BASE: &str = "mysql+pymysql://glance:pw@127.0.0.1:1/glance";
    for (end, converted) in [
        ("?read_default_file=my.cnf", "?read_default_file=my.cnf"),
        ("?ssl_ca=ca.pem&ssl_verify_cert", "?ssl_ca=ca.pem"),
        ("?ssl_ca=", ""),
        ("?ssl_cert=own.pem", "?ssl_cert=own.pem"),
        ("?init_command=SET+wsrep_sync_wait%3D1", ""),
        ("\nconnection_parameters = ssl_ca=ca.pem", "?ssl_ca=ca.pem"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let text = format!("{SMALL}[database]\nconnection = {BASE}{end}\n");
        let files = [
            ("glance-api.conf", text.as_str()),
            ("my.cnf", "[client]\nssl=0\n"),
        ];
        let args = ["--with-database", "glance-api.conf"];
        let (table, output) = convert_with(folder.path(), &files, &args).await;
        assert_eq!(output.code, Some(0), "{end}: {}", output.stderr);
        let url = table["registry"]["url"].as_str().unwrap();
        assert_eq!(url.strip_prefix(BASE), Some(converted));
    }
}

#[tokio::test]
async fn conversion_reports_unusable_glance_values() {
    let folder = tempfile::tempdir().unwrap();
    let text = format!(
        "{SMALL}[DEFAULT]\npublic_endpoint = https://example.org/v2\n[image_format]\ndisk_formats = raw,qcow3\n"
    );
    let output = convert(folder.path(), &[("glance-api.conf", &text)], &[]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    for note in ["[DEFAULT] public_endpoint", "entry 2 is not a known format"] {
        assert_contains(&output.stderr, note);
    }
}

#[tokio::test]
async fn uwsgi_listener_replaces_bind_address() {
    let folder = tempfile::tempdir().unwrap();
    glimpse_tests::TestCertificate::generate().write(folder.path());
    for (lines, listen, code) in [
        ("http = :1", "0.0.0.0:1", 0),
        (
            "http-socket = [::1]:2\nroute-user-agent = ^probe donotlog:",
            "[::1]:2",
            0,
        ),
        ("https = ::1:3,cert.pem,key.pem", "[::1]:3", 0),
        (
            "https-socket = 127.0.0.1:4,cert.pem,key.pem,HIGH",
            "127.0.0.1:4",
            0,
        ),
        (
            "shared-socket = :5\nhttps = =0,cert.pem,key.pem",
            "0.0.0.0:5",
            0,
        ),
        (
            "socket = /run/glance\n; http = :6\n[other]\nhttp = :6",
            "127.0.0.1:9999",
            0,
        ),
        ("http = :7\nhttps = :8,cert.pem,key.pem", "0.0.0.0:8", 3),
        ("https = :9,cert.pem,key.pem,HIGH,!ca.pem", "0.0.0.0:9", 3),
        ("http = $(ADDRESS)", "127.0.0.1:9999", 3),
    ] {
        let uwsgi = format!("[uwsgi]\n{lines}\n");
        let files = [
            ("glance-api.conf", SMALL),
            ("glance-api-uwsgi.ini", uwsgi.as_str()),
        ];
        let output = convert(folder.path(), &files, &[]).await;
        assert_eq!(output.code, Some(code), "{lines}: {}", output.stderr);
        let table: Table = output.stdout.parse().unwrap();
        assert_eq!(table["api"]["listen"].as_str(), Some(listen), "{lines}");
        assert_eq!(
            table["api"].get("tls").is_some(),
            lines.contains("https"),
            "{lines}"
        );
    }
}

#[tokio::test]
async fn raised_timeouts_carry_over() {
    let folder = tempfile::tempdir().unwrap();
    let pause = |time: &str| {
        format!(
            "limits = {{ upload_idle_timeout = '{time}', slow_client_timeout = '{time}', upload_min_rate = '0B' }}"
        )
    };
    for (uwsgi, glance, keys, report) in [
        (
            "socket-timeout = 900",
            "",
            pause("900s"),
            "note     [uwsgi] socket-timeout",
        ),
        (
            "http-timeout = 900\nsocket-timeout = 120",
            "",
            pause("900s"),
            "",
        ),
        ("chunked-input-timeout = 61", "", pause("61s"), ""),
        ("socket-timeout = 99999999", "", pause("86400s"), ""),
        (
            "socket-timeout = 120",
            "[DEFAULT]\nclient_socket_timeout = 900",
            pause("900s"),
            "",
        ),
        (
            "",
            "[DEFAULT]\nclient_socket_timeout = 0",
            pause("86400s"),
            "",
        ),
        (
            "http-keepalive = 75",
            "",
            "limits.header_timeout = '75s'".into(),
            "",
        ),
        (
            "worker-reload-mercy = 600",
            "",
            "limits.drain_timeout = '600s'".into(),
            "",
        ),
        (
            "",
            "[DEFAULT]\ngraceful_shutdown_timeout = 300",
            "limits.drain_timeout = '300s'".into(),
            "",
        ),
        (
            "",
            "[keystone_authtoken]\nhttp_connect_timeout = 40",
            "auth.keystone.timeout = '40s'".into(),
            "",
        ),
        (
            "",
            "[barbican]\ntimeout = 45.0",
            "key_manager.timeout = '45s'".into(),
            "",
        ),
        (
            "",
            "[database]\npool_timeout = 120",
            "registry.timeout = '120s'".into(),
            "",
        ),
        // What the deployment tools write changes nothing, and neither does a lower value.
        (
            "socket-timeout = 30\nworker-reload-mercy = 80",
            "",
            String::new(),
            "dropped  [uwsgi] worker-reload-mercy",
        ),
        (
            "socket-timeout = 10\nhttp-keepalive = true",
            "[DEFAULT]\nclient_socket_timeout = 5",
            String::new(),
            "",
        ),
        (
            "harakiri = 3600",
            "",
            String::new(),
            "dropped  [uwsgi] harakiri",
        ),
        (
            "socket-timeout = $(TIMEOUT)",
            "",
            String::new(),
            "dropped  [uwsgi] socket-timeout",
        ),
    ] {
        let glance = format!("{SMALL}{glance}\n");
        let uwsgi = format!("[uwsgi]\nhttp = 127.0.0.1:1\n{uwsgi}\n");
        let files = [
            ("glance-api.conf", glance.as_str()),
            ("glance-api-uwsgi.ini", uwsgi.as_str()),
        ];
        let output = convert(folder.path(), &files, &[]).await;
        assert!(output.stderr.contains(report), "{uwsgi}: {}", output.stderr);
        assert!(
            !output.stderr.contains("lost     [uwsgi]"),
            "{}",
            output.stderr
        );

        let found = toml::Value::Table(output.stdout.parse().unwrap());
        let expected = toml::Value::Table(keys.parse().unwrap());
        for key in [
            "limits.upload_idle_timeout",
            "limits.slow_client_timeout",
            "limits.upload_min_rate",
            "limits.header_timeout",
            "limits.drain_timeout",
            "auth.keystone.timeout",
            "key_manager.timeout",
            "registry.timeout",
        ] {
            let [found, expected] = [&found, &expected].map(|table| {
                key.split('.')
                    .try_fold(table, |value, name| value.get(name))
            });
            assert_eq!(found, expected, "{key} for {uwsgi}{glance}");
        }
    }
}

#[tokio::test]
async fn timeouts_in_the_database_url_carry_over() {
    let folder = tempfile::tempdir().unwrap();
    let url = "mysql+pymysql://glance:secret@127.0.0.1/glance";
    let text =
        format!("{SMALL}[database]\nconnection = {url}?connect_timeout=20&read_timeout=90\n");
    std::fs::write(folder.path().join("glance-api.conf"), text).unwrap();
    let args = [
        "config",
        "from-glance",
        "--with-database",
        "glance-api.conf",
    ];
    let output = glimpse(folder.path(), &args, &[]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let table: Table = output.stdout.parse().unwrap();
    assert_eq!(table["registry"]["url"].as_str(), Some(url));
    assert_eq!(table["registry"]["timeout"].as_str(), Some("90s"));
}

#[tokio::test]
async fn references_to_missing_groups_and_files_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    for (lines, report) in [
        (
            "enabled_backends = a:file\n[glance_store]\ndefault_backend = b",
            "lost     [glance_store] default_backend",
        ),
        (
            "[glance_store]\ndefault_backend = b",
            "dropped  [glance_store] default_backend",
        ),
        (
            "enabled_backends = a:file",
            "[a]: enabled_backends names this group",
        ),
        (
            "[oslo_limit]\nauth_section = absent",
            "auth_section: names a group",
        ),
        (
            "property_protection_file = absent",
            "property_protection_file: the file was not found",
        ),
        (
            "[healthcheck]\nbackends = disable_by_files_ports\ndisable_by_file_paths = 1:/a",
            "disable_by_file_paths: has no entry",
        ),
        (
            "[glimpse]\nuwsgi_file = absent",
            "lost     [glimpse] uwsgi_file: absent was not found",
        ),
        (
            "[paste_deploy]\nconfig_file = absent.ini",
            "config_file: absent.ini was not found",
        ),
    ] {
        let text = format!("[DEFAULT]\n{lines}\n");
        let output = convert(folder.path(), &[("glance-api.conf", &text)], &[]).await;
        assert!(output.stderr.contains(report), "{lines}: {}", output.stderr);
    }
}
