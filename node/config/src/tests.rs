//! Tests of configuration loading: defaults, key names, environment overrides, validation and secrets.

mod examples;
mod node_keys;
mod reference;
mod stores;
mod values;
mod variables;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use glimpse_base::{Secret, values::format_duration};

use super::{AuthMode, Config, ConfigError, Problem, schema};

fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    pairs
        .iter()
        .map(|(name, value)| (OsString::from(name), OsString::from(value)))
        .collect()
}

fn load_with_variables(text: &str, pairs: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("glimpse.toml");
    std::fs::write(&path, text).unwrap();
    Config::load(Some(&path), environment(pairs))
}

fn load_config(text: &str) -> Result<Config, ConfigError> {
    load_with_variables(text, &[])
}

fn expect_problems(result: Result<Config, ConfigError>) -> Vec<Problem> {
    match result {
        Err(ConfigError::Invalid(problems)) => {
            assert!(!problems.is_empty());
            problems
        }
        other => panic!("expected problems, got {other:?}"),
    }
}

/// Asserts that exactly one problem is reported, for `key` and with `words` in its message.
#[track_caller]
fn assert_rejected(result: Result<Config, ConfigError>, key: &str, words: &str) {
    let problems = expect_problems(result);
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert_eq!(problems[0].key, key, "{problems:?}");
    assert!(problems[0].message.contains(words), "{problems:?}");
}

#[test]
fn serialized_defaults_match_last_release() {
    let released = include_str!("../../../tests/released/3c8431c5/config/example.toml");
    let expected: toml::Table = released.parse().unwrap();
    let defaults = sorted_assignments(&schema::default_config_table());
    let mut changed = sorted_assignments(&expected);
    changed.retain(|line| !defaults.contains(line));
    // Each of these has its upgrade step in the changelog.
    let formats = r#"["ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed"]"#;
    let formats = format!(".image_format.container_formats = {formats}");
    let expected = [
        r#".edge.nova.budget = "100GiB""#,
        r#".edge.unverified = "serve""#,
        &formats,
        r#".import.conversion.cpu_time = "1h""#,
        r#".import.conversion.timeout = "3h""#,
        r#".import.decompression.timeout = "1h""#,
        r#".import.staging_size = "100GiB""#,
        r#".limits.image_size_cap = "1TiB""#,
        r#".limits.resumable_max_append = "1TiB""#,
        r#".outbound.timeout = "6h""#,
    ];
    assert_eq!(changed, expected);
}

#[test]
fn timeouts_follow_the_size_unless_they_are_set() {
    let seconds = |text: &str, size: u64| {
        let Config {
            import, outbound, ..
        } = load_config(text).unwrap();
        let qemu_img = import.conversion.qemu_img("/".as_ref(), size);
        [
            import.decompression.timeout_for(size),
            qemu_img.cpu_time,
            qemu_img.timeout,
            outbound.initial_timeout() + outbound.time_earned_by(size),
        ]
        .map(|time| time.as_secs())
    };
    assert_eq!(seconds("", 0), [3600, 3600, 10_800, 21_600]);
    assert_eq!(seconds("", 4000 << 20), [4600, 4600, 11_800, 22_600]);

    let set = "[import.decompression]\ntimeout = '1h'\n[import.conversion]\ncpu_time = '1h'\ntimeout = '3h'\n\
               [outbound]\ntimeout = '6h'";
    assert_eq!(seconds(set, 1 << 40), [3600, 3600, 10_800, 21_600]);
}

#[test]
fn declared_config_keys_match_serialized_defaults() {
    let example: toml::Table = reference::render_all_keys().parse().unwrap();
    let mut known = schema::default_config_table();
    // TOML cannot append `[[name]]` tables to a list written as `name = []`, so the example file shows empty lists of
    // tables only in comments. Leave them out of the comparison.
    known.retain(|_, value| value.as_array().is_none_or(|list| !list.is_empty()));
    known["edge"].as_table_mut().unwrap().remove("nbd");
    let notifications = known["notifications"].as_table_mut().unwrap();
    notifications.remove("webhooks");
    known["edge"]["nova"]
        .as_table_mut()
        .unwrap()
        .remove("images");
    assert!(known.len() > 10, "the defaults are written as TOML");
    assert_eq!(sorted_assignments(&example), sorted_assignments(&known));
}

/// Returns one line of the form `.section.key = value` for each key.
fn sorted_assignments(table: &toml::Table) -> Vec<String> {
    let mut lines = Vec::new();
    collect_assignments("", &toml::Value::Table(table.clone()), &mut lines);
    lines.sort();
    lines
}

fn collect_assignments(prefix: &str, value: &toml::Value, lines: &mut Vec<String>) {
    match value {
        toml::Value::Table(table) => {
            for (key, value) in table {
                collect_assignments(&format!("{prefix}.{key}"), value, lines);
            }
        }
        toml::Value::Array(items) if items.iter().any(toml::Value::is_table) => {
            for (index, item) in items.iter().enumerate() {
                collect_assignments(&format!("{prefix}[{index}]"), item, lines);
            }
        }
        toml::Value::Array(_)
        | toml::Value::String(_)
        | toml::Value::Integer(_)
        | toml::Value::Float(_)
        | toml::Value::Boolean(_)
        | toml::Value::Datetime(_) => lines.push(format!("{prefix} = {value}")),
    }
}

#[test]
fn changed_database_password_is_detected() {
    let text = "[registry]\ntype = 'mysql'\nurl = 'mysql://u:old@h/d'";
    let old = load_config(text).unwrap();
    let new = load_config(&text.replace("old", "new")).unwrap();
    assert_eq!(schema::changed_keys(&old, &new), ["registry.url"]);
}

#[test]
fn example_has_defaults_except_data_directory() {
    let text = reference::render_example().replace("/var/lib/glimpse/", "./");
    let mut example = load_config(&text).unwrap();
    example.file = None;
    let none = Config::load(None, environment(&[])).unwrap();
    assert_eq!(format!("{example:?}"), format!("{none:?}"));
    assert_eq!(none.stores.len(), 1);
    assert_eq!(none.stores[0].path, PathBuf::from("./glimpse-data/images"));
    assert_eq!(none.limits.image_size_cap, None);
    assert_eq!(none.limits.image_member_quota, Some(128));
    assert_eq!(none.limits.user_storage_quota, None);
}

#[test]
fn documented_config_keys_are_accepted() {
    let config = load_config(
        r#"
        [node]
        name = "node-1"
        data_dir = "/var/lib/glimpse"
        [api]
        listen = "127.0.0.1:9292"
        public_endpoint = ""
        tls = { cert = "", key = "" }
        [auth]
        mode = "none"
        policy_file = ""
        [auth.keystone]
        auth_url = "http://127.0.0.1:5000/v3"
        username = "glance"
        password = ""
        project_name = "service"
        user_domain_name = "Default"
        project_domain_name = "Default"
        [cluster]
        listen = ""
        advertise = ""
        bootstrap = ["node-1@127.0.0.1:9393", "node-2@127.0.0.1:9394"]
        tls = { cert = "", key = "", ca = "" }
        [registry]
        type = "replicated"
        url = ""
        [[stores]]
        name = "local"
        type = "file"
        path = "/var/lib/glimpse/images"
        default = true
        [cache]
        enabled = true
        size = "20GiB"
        memory = "512MiB"
        [edge]
        upstream = ""
        "#,
    )
    .unwrap();
    assert_eq!(config.node.data_dir, PathBuf::from("/var/lib/glimpse"));
    // Settings that have no effect produce warnings.
    let warned: Vec<String> = config.warnings().into_iter().map(|w| w.key).collect();
    assert_eq!(warned, ["auth.mode", "cluster.bootstrap"]);
}

#[test]
fn unknown_keys_are_reported_together() {
    let found = expect_problems(load_config(
        r#"
        wrong = 1
        [api]
        lisen = "127.0.0.1:9292"
        tls = { certificate = "" }
        [nodes]
        name = "a"
        [[stores]]
        name = "a"
        [[stores]]
        nmae = "b"
        "#,
    ));
    let keys: Vec<&str> = found.iter().map(|p| p.key.as_str()).collect();
    assert_eq!(
        keys,
        [
            "api.lisen",
            "api.tls.certificate",
            "nodes",
            "stores[1].nmae",
            "wrong"
        ]
    );
    assert_eq!(
        found[0].to_string(),
        r#"api.lisen: unknown key; did you mean "listen"?"#
    );
    assert_eq!(found[1].message, "unknown key");
}

#[test]
fn key_suggestion_tolerates_swapped_letters() {
    let nearest = crate::schema::nearest_name(["path", "size"].into_iter(), "szie");
    assert_eq!(nearest, Some("size"));
}

#[test]
fn wrong_value_types_are_rejected() {
    for (text, key, words) in [
        ("[api]\nlisten = 1", "api.listen", "expected a string"),
        ("api = 1", "api", "expected a table"),
        (
            "[limits]\nconnections = -1",
            "limits.connections",
            "0 or more",
        ),
        (
            "[limits]\nheader_timeout = 30",
            "limits.header_timeout",
            "\"30s\"",
        ),
        (
            "[limits]\nheader_timeout = \"30\"",
            "limits.header_timeout",
            "\"30s\"",
        ),
        (
            "[limits]\nheader_timeout = \"0s\"",
            "limits.header_timeout",
            "longer than 0",
        ),
        ("[cache]\nsize = \"20 apples\"", "cache.size", "\"20GiB\""),
        ("[cache]\nsize = true", "cache.size", "\"20GiB\""),
        (
            "[[stores]]\nweight = \"x\"",
            "stores[0].weight",
            "a whole number",
        ),
        (
            "[[stores]]\nfile_mode = \"0888\"",
            "stores[0].file_mode",
            "0640",
        ),
        (
            "[[stores]]\nfile_mode = \"0040\"",
            "stores[0].file_mode",
            "0640",
        ),
        (
            "[[stores]]\ntimeout = \"0\"",
            "stores[0].timeout",
            "longer than 0",
        ),
        (
            "[api]\nhashing_algorithm = \"crc\"",
            "api.hashing_algorithm",
            "sha384, sha512",
        ),
        (
            "[limits]\nimage_tag_quota = -2",
            "limits.image_tag_quota",
            "nor -1 (unlimited)",
        ),
        (
            "[cache]\naudit_interval = \"\"",
            "cache.audit_interval",
            "\"30s\"",
        ),
        ("[log]\nformat = \"xml\"", "log.format", "unknown value"),
        (
            "[auth]\nmode = \"basic\"",
            "auth.mode",
            "not an authentication mode",
        ),
    ] {
        assert_rejected(load_config(text), key, words);
    }
}

#[test]
fn disabling_cache_is_rejected() {
    assert_rejected(
        load_config("[cache]\nenabled = false"),
        "cache.enabled",
        "cannot run without a cache",
    );
}

#[test]
fn invalid_cluster_settings_are_rejected() {
    let begin = "[cluster]\nlisten = \"127.0.0.1:1\"\n";
    for (text, key, words) in [
        (
            "[cluster]\ntls = { ca = \"a\" }",
            "cluster.tls.cert",
            "must be set together",
        ),
        (
            "[cluster]\ntls = { ca = \"a\", cert = \"a\", key = \"a\" }",
            "cluster.tls",
            "a: ",
        ),
        (
            "[cluster]\nlisten = \"10.0.0.1:1\"",
            "cluster.listen",
            "certificates",
        ),
        (
            "[cluster]\ncertificate_lifetime = \"1s\"",
            "cluster.certificate_lifetime",
            "from 2s",
        ),
        (
            "[cluster]\nlisten = \"host:1\"",
            "cluster.listen",
            "IP address",
        ),
        (
            "[cluster]\nlisten = \"0.0.0.0:1\"",
            "cluster.advertise",
            "reach this node",
        ),
        (
            &format!("{begin}advertise = \"node\""),
            "cluster.advertise",
            "host:port",
        ),
        (
            &format!("{begin}bootstrap = [\"node-1@127.0.0.1:1\", \"b@10.0.0.1:2\"]"),
            "cluster.bootstrap",
            "certificates",
        ),
        (
            &format!("{begin}bootstrap = [\"node-1@127.0.0.1:2\"]"),
            "cluster.bootstrap",
            "an address that differs",
        ),
        (
            &format!("{begin}bootstrap = [\"b@127.0.0.1:2\"]"),
            "cluster.bootstrap",
            "must include this node",
        ),
    ] {
        assert_rejected(load_config(text), key, words);
    }
}

#[test]
fn invalid_import_settings_are_rejected() {
    for (table, line, words) in [
        ("import", "plugins = [\"noop\"]", "is not one of no_op,"),
        (
            "import.conversion",
            "output_format = \"vdi\"",
            "is not one of raw,",
        ),
        ("import.inject", "properties = [\"name\"]", "name=value"),
        (
            "import",
            "methods = [\"glance-download\"]",
            "needs auth.mode",
        ),
        ("import", "methods = [\"other\"]", "is not an import method"),
    ] {
        let (name, _) = line.split_once(' ').unwrap();
        let text = format!("[{table}]\n{line}");
        assert_rejected(load_config(&text), &format!("{table}.{name}"), words);
    }
}

#[test]
fn api_tls_needs_both_files() {
    for (text, key, words) in [
        ("cert = \"a\"", "api.tls.key", "together with api.tls.cert"),
        ("key = \"a\"", "api.tls.cert", "together with api.tls.key"),
        ("cert = \"/absent/a\", key = \"b\"", "api.tls", "/absent/a"),
    ] {
        assert_rejected(
            load_config(&format!("[api]\ntls = {{ {text} }}")),
            key,
            words,
        );
    }
}

#[test]
fn insecure_auth_requires_loopback_by_default() {
    for listen in ["0.0.0.0:9292", "192.0.2.1:9292", "[::]:9292"] {
        for mode in ["none", "trusted-headers"] {
            let text = format!("[api]\nlisten = {listen:?}\n[auth]\nmode = {mode:?}\n");
            assert_rejected(load_config(&text), "auth.mode", "allow_insecure");
            let config = load_config(&(text + "allow_insecure = true\n")).unwrap();
            let warned: Vec<String> = config.warnings().into_iter().map(|w| w.key).collect();
            assert_eq!(warned, ["auth.mode", "api.listen"]);
        }
    }
    for listen in ["127.0.0.1:9292", "127.8.8.8:0", "[::1]:9292"] {
        load_config(&format!("[api]\nlisten = {listen:?}\n")).unwrap();
    }
}

#[test]
fn invalid_config_values_are_rejected_naming_their_key() {
    let twice = "[[stores]]\nname = \"a\"\npath = \"/a\"\ndefault = true\n[[stores]]\n";
    for (text, key, words) in [
        (
            "[api]\nlisten = \"localhost:9292\"".to_owned(),
            "api.listen",
            "IP address",
        ),
        (
            "[api]\nlisten = \"\"".to_owned(),
            "api.listen",
            "IP address",
        ),
        (
            "[admin]\nlisten = \"9295\"".to_owned(),
            "admin.listen",
            "IP address",
        ),
        (
            "[admin]\nlisten = \"127.0.0.1:9292\"".to_owned(),
            "admin.listen",
            "same",
        ),
        (
            "[api]\npublic_endpoint = \"images\"".to_owned(),
            "api.public_endpoint",
            "URL",
        ),
        ("[node]\nname = \"\"".to_owned(), "node.name", "1 to 255"),
        ("[node]\nname = \"a@b\"".to_owned(), "node.name", "'@'"),
        (
            "[node]\ndata_dir = \"\"".to_owned(),
            "node.data_dir",
            "empty",
        ),
        (
            "[auth]\npolicy_file = \"/nowhere/p\"".to_owned(),
            "auth.policy_file",
            "No such file",
        ),
        (
            "[image_format]\nschema_file = \"/nowhere/s\"".to_owned(),
            "image_format.schema_file",
            "/nowhere/s: No such file",
        ),
        ("stores = []".to_owned(), "stores", "at least one"),
        (
            format!("{twice}name = \"a\"\npath = \"/b\""),
            "stores[1].name",
            "twice",
        ),
        (
            format!("{twice}name = \"b\"\npath = \"/a\""),
            "stores[1].path",
            "twice",
        ),
        (
            format!("{twice}name = \"b\"\npath = \"/b\"\ndefault = true"),
            "stores",
            "exactly one",
        ),
        (
            "[[stores]]\nname = \"os_glance_x\"".to_owned(),
            "stores[0].name",
            "os_glance_",
        ),
        (
            "[[stores]]\nname = \"a b\"".to_owned(),
            "stores[0].name",
            "letters",
        ),
        (
            "[[stores]]\ntype = \"cinder\"".to_owned(),
            "stores[0].type",
            "not a store type",
        ),
        (
            "[limits]\nconnections = 0".to_owned(),
            "limits.connections",
            "at least 1",
        ),
        (
            "[cache]\nsize = \"1MiB\"".to_owned(),
            "cache.size",
            "at least 4MiB",
        ),
        (
            "[cache]\naudit_rate = 1000".to_owned(),
            "cache.audit_rate",
            "at least 1MiB",
        ),
        (
            "[image_format]\ndisk_formats = []".to_owned(),
            "image_format.disk_formats",
            "empty",
        ),
        (
            "[image_format]\ncontainer_formats = []".to_owned(),
            "image_format.container_formats",
            "empty",
        ),
        (
            "[image_format]\nvmdk_allowed_types = [\"streamOptimized\", \"foo\"]".to_owned(),
            "image_format.vmdk_allowed_types",
            "\"foo\" cannot be allowed, only streamOptimized and monolithicSparse",
        ),
        (
            "[image_format]\ngpt_safety_checks_nonfatal = [\"foo\"]".to_owned(),
            "image_format.gpt_safety_checks_nonfatal",
            "\"foo\" cannot be allowed, only mbr",
        ),
        (
            "[limits]\nlimit_param_default = 1001".to_owned(),
            "limits.limit_param_default",
            "exceed",
        ),
        (
            "[registry]\nheartbeat_ticks = 10".to_owned(),
            "registry.election_ticks",
            "exceed",
        ),
        (
            "[log]\nlevel = \"loud\"".to_owned(),
            "log.level",
            "is not a log level",
        ),
    ] {
        assert_rejected(load_config(&text), key, words);
    }
}

#[test]
fn likely_config_mistakes_cause_warnings() {
    for (text, key, words) in [
        (
            "[image_format]\ndisk_formats = [\"raw\", \"qcow3\"]",
            "image_format.disk_formats",
            "\"qcow3\" is not a known format",
        ),
        (
            "[image_format]\ncontainer_formats = [\"bare\", \"tar\"]",
            "image_format.container_formats",
            "\"tar\" is not a known format",
        ),
        (
            "[log]\nlevel = \"info,glimpse_nope=debug\"",
            "log.level",
            "\"glimpse_nope\"",
        ),
        (
            "[log]\nlevel = \"info,glimpse_nodes=debug\"",
            "log.level",
            "\"glimpse_nodes\"",
        ),
        (
            "[limits]\nuser_storage_quota = \"10\"",
            "limits.user_storage_quota",
            "only 10 bytes",
        ),
        (
            "[limits]\nimage_size_cap = 100",
            "limits.image_size_cap",
            "only 100 bytes",
        ),
    ] {
        let found = load_config(text).unwrap().warnings();
        let [_, warning] = found.as_slice() else {
            panic!("{text}: {found:?}");
        };
        assert_eq!(warning.key, key, "{text}");
        assert!(warning.message.contains(words), "{text}: {warning}");
    }
    for text in [
        "[image_format]\ndisk_formats = [\"raw\", \"gpt\", \"luks\"]",
        "[image_format]\nvmdk_allowed_types = [\"STREAMOPTIMIZED\"]",
        "[image_format]\nvmdk_allowed_types = []",
        "[image_format]\ngpt_safety_checks_nonfatal = [\"mbr\"]",
        "[log]\nlevel = \"warn,glimpse=info,glimpse_api=debug,glimpse::access=off\"",
        "[limits]\nuser_storage_quota = 0",
        "[limits]\nuser_storage_quota = \"10GB\"",
        "[limits]\nimage_tag_quota = -1",
        "[cache]\naudit_interval = \"0s\"\nresidency_interval = \"0s\"",
    ] {
        let found = load_config(text).unwrap().warnings();
        assert_eq!(found.len(), 1, "{text}: {found:?}");
    }
}

#[test]
fn cache_accepts_zero_audit_interval() {
    let text = "[cache]\naudit_interval = \"0s\"\nresidency_interval = \"0ms\"";
    let config = load_config(text).unwrap();
    assert_eq!(config.cache.audit_interval, Duration::ZERO);
    assert_eq!(config.cache.residency_interval, Duration::ZERO);
    assert_eq!(format_duration(Duration::ZERO), "0s");
}

#[test]
fn unreadable_config_error_names_its_location() {
    let missing = Config::load(Some("/nowhere/glimpse.toml".as_ref()), environment(&[]));
    assert!(matches!(missing, Err(ConfigError::Unreadable { .. })));
    let Err(error @ ConfigError::Syntax { .. }) = load_config("[api]\npassword = hunter2\n") else {
        panic!("taken as TOML");
    };
    let text = error.to_string();
    assert!(text.contains("line 2, column 12"), "{text}");
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn loaded_secrets_are_redacted() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, "hunter2\n").unwrap();
    let text = format!("[auth.keystone]\npassword_file = {file:?}\n");
    let config = load_config(&text).unwrap();
    assert_eq!(config.auth.keystone.password.reveal(), "hunter2");
    let shown = format!(
        "{config:?} {config:#?} {} {:?}",
        serde_json::to_string(&config).unwrap(),
        config.warnings()
    );
    assert!(!shown.contains("hunter2"), "{shown}");
    assert!(shown.contains("***"));

    let inline = load_config("[auth.keystone]\npassword = \"hunter2\"\n").unwrap();
    assert_eq!(inline.auth.keystone.password, Secret::new("hunter2"));
    let url = format!(
        "{:?}",
        load_config("[registry]\nurl = \"mysql://u:hunter2@h/d\"\n")
    );
    let number = format!("{:?}", load_config("[auth.keystone]\npassword = 4711\n"));
    assert!(
        !url.contains("hunter2") && !number.contains("4711"),
        "{url} {number}"
    );

    let both = format!("{text}password = \"x\"\n");
    assert_rejected(
        load_config(&both),
        "auth.keystone.password_file",
        "together with password",
    );
    let gone = "[auth.keystone]\npassword_file = \"/nowhere/p\"\n";
    assert_rejected(
        load_config(gone),
        "auth.keystone.password_file",
        "No such file",
    );
}

proptest::proptest! {
    #[test]
    fn arbitrary_config_text_never_panics(text in "[\\[\\]{}=\",.a-z0-9_\n #-]{0,120}") {
        let _ = load_config(&text);
    }

    #[test]
    fn arbitrary_variables_never_panic(
        name in "GLIMPSE_(API|STORES|LIMITS|IMPORT)?_{0,2}[A-Z_]{0,12}",
        value in "\\PC{0,40}",
    ) {
        let _ = Config::load(None, environment(&[(&name, &value)]));
    }
}

#[test]
fn json_memory_must_fit_largest_response() {
    let text = "[limits]\njson_memory = \"11MiB\"\n";
    assert_rejected(
        load_config(text),
        "limits.json_memory",
        "must be at least 12MiB",
    );
    assert!(load_config("[limits]\njson_memory = \"12MiB\"\n").is_ok());
}

#[test]
fn auth_url_must_be_header_safe() {
    for url in [
        "",
        "identity.example.org",
        "http://",
        "http://a\\\", x=\\\"b",
    ] {
        let text = format!("[auth.keystone]\nauth_url = \"{url}\"\n");
        assert_rejected(
            load_config(&text),
            "auth.keystone.auth_url",
            "must be a URL",
        );
    }
}

#[test]
fn keystone_mode_validates_its_account() {
    let mode = "[api]\nlisten = \"0.0.0.0:0\"\n[auth]\nmode = \"keystone\"\n[auth.keystone]\n";
    assert_rejected(load_config(mode), "auth.keystone.password", "must be set");
    let config = load_config(&format!("{mode}password = \"x\"\n")).unwrap();
    let warned = |config: &Config| -> Vec<String> {
        let warnings = config.warnings().into_iter();
        warnings.map(|warning| warning.key).collect()
    };
    assert_eq!(warned(&config), ["api.listen"]);
    let credential = format!("{mode}application_credential_id = \"a\"\n");
    assert_rejected(
        load_config(&credential),
        "auth.keystone.application_credential_secret",
        "must be set",
    );
    load_config(&format!(
        "{credential}application_credential_secret = \"x\"\n"
    ))
    .unwrap();
    for (text, key, words) in [
        (
            "keyfile = \"/dev/null\"",
            "certfile",
            "must be set together",
        ),
        ("cafile = \"/nowhere\"", "cafile", "No such file"),
        ("concurrent_calls = 0", "concurrent_calls", "at least 1"),
        ("cached_tokens = 0", "cached_tokens", "at least 1"),
        (
            "max_response_size = \"1KiB\"",
            "max_response_size",
            "at least 16KiB",
        ),
        (
            "www_authenticate_uri = \"x\"",
            "www_authenticate_uri",
            "must be a URL",
        ),
    ] {
        let key = format!("auth.keystone.{key}");
        assert_rejected(
            load_config(&format!("{mode}password = \"x\"\n{text}\n")),
            &key,
            words,
        );
    }
    let weak = "insecure = true\nservice_token_roles_required = false\n";
    let config = load_config(&format!("{mode}password = \"x\"\n{weak}")).unwrap();
    assert_eq!(warned(&config).len(), 3);
    // Keystone settings produce a warning in a mode that ignores them.
    let unread = load_config("[auth.keystone]\ninsecure = true\n").unwrap();
    assert!(warned(&unread).contains(&"auth.keystone".to_owned()));
}

#[test]
fn ineffective_settings_cause_warnings() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let clouds = "clouds: {far: {endpoint: 'http://127.0.0.1:1', api_timeout: 5}}";
    std::fs::write(&file, clouds).unwrap();
    let path = file.path().display();
    let mut config =
        load_config(&format!("[[sites]]\nname = 'far'\ncredentials = '{path}'")).unwrap();
    config.registry.password_file = Some(file.path().to_owned());
    let warnings = Vec::from_iter(config.warnings().iter().map(Problem::to_string)).join("\n");
    for expected in [
        "sites[0].credentials: the cloud setting api_timeout",
        "registry.password_file: has no effect: registry.type is",
    ] {
        assert!(warnings.contains(expected), "{warnings}");
    }
}
