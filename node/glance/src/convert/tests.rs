//! Checks the conversion table against an inventory of Glance options, and tests complete conversions.

mod dialect;
mod servers;

use super::*;

/// An inventory of Glance options, compiled independently of the conversion table. Each entry has a label, the group
/// (or the store type) and the option names.
#[rustfmt::skip]
const INVENTORY: &[(&str, &str, &str)] = &[
    ("1.2", "healthcheck", "backends disable_by_file_path disable_by_file_paths enable_by_file_paths detailed allowed_source_ranges ignore_proxied_requests"),
    ("2.3", "DEFAULT", "image_member_quota image_property_quota image_tag_quota image_location_quota image_size_cap user_storage_quota api_limit_max limit_param_default use_keystone_limits"),
    ("3.3", "glance_download_properties", "extra_properties"),
    ("3.3", "image_import_opts", "max_parallel_stores"),
    ("3.4", "image_import_opts", "image_import_plugins"),
    ("3.4", "inject_metadata_properties", "ignore_user_roles inject"),
    ("3.4", "image_conversion", "output_format"),
    ("3.5", "os_glance_staging_store", "filesystem_store_datadir"),
    ("3.5", "os_glance_tasks_store", "filesystem_store_datadir"),
    ("3.5", "DEFAULT", "node_staging_uri worker_self_reference_url public_endpoint"),
    ("3.6", "import_filtering_opts", "allowed_schemes disallowed_schemes allowed_hosts disallowed_hosts allowed_ports disallowed_ports"),
    ("4.1", "keystone_authtoken", "www_authenticate_uri auth_url auth_type username password project_name user_domain_name user_domain_id project_domain_name project_domain_id application_credential_id application_credential_secret interface region_name cafile certfile keyfile insecure http_connect_timeout http_request_max_retries memcached_servers memcache_security_strategy memcache_secret_key token_cache_time include_service_catalog enforce_token_bind service_token_roles service_token_roles_required service_type delay_auth_decision"),
    ("5.1", "DEFAULT", "image_cache_dir image_cache_driver image_cache_max_size image_cache_stall_time image_cache_sqlite_db"),
    ("7.1", "DEFAULT", "enabled_backends"),
    ("7.1", "glance_store", "default_backend stores default_store"),
    ("7.1", "store", "store_description weight"),
    ("7.2", "file", "filesystem_store_datadir filesystem_store_datadirs filesystem_store_metadata_file filesystem_store_file_perm filesystem_store_chunk_size filesystem_thin_provisioning filesystem_store_timeout filesystem_store_thread_pool_size filesystem_store_threadpool_threshold"),
    ("7.2", "http", "https_ca_certificates_file https_insecure http_proxy_information"),
    ("7.2", "rbd", "rbd_store_pool rbd_store_user rbd_store_ceph_conf rbd_store_chunk_size rados_connect_timeout rbd_thin_provisioning"),
    ("7.2", "s3", "s3_store_host s3_store_access_key s3_store_secret_key s3_store_bucket s3_store_region_name s3_store_create_bucket_on_put s3_store_bucket_url_format s3_store_large_object_size s3_store_large_object_chunk_size s3_store_thread_pools s3_store_cacert s3_store_enable_data_integrity_protection s3_store_request_checksum_calculation s3_store_response_checksum_validation"),
    ("7.2", "swift", "default_swift_reference swift_store_config_file swift_store_container swift_store_large_object_size swift_store_large_object_chunk_size swift_store_create_container_on_put swift_store_multi_tenant swift_store_multiple_containers_seed swift_store_admin_tenants swift_store_endpoint swift_store_endpoint_type swift_store_service_type swift_store_region swift_store_auth_insecure swift_store_cacert swift_store_ssl_compression swift_store_retry_get_count swift_store_expire_soon_interval swift_store_use_trusts swift_buffer_on_upload swift_upload_buffer_dir swift_store_auth_version swift_store_auth_address swift_store_user swift_store_key swift_store_project_name swift_store_project_id swift_store_application_credential_id swift_store_application_credential_secret"),
    ("7.2", "cinder", "cinder_catalog_info cinder_volume_type rootwrap_config"),
    ("7.2", "vmware", "vmware_server_host vmware_datastores"),
    ("8.2", "DEFAULT", "public_endpoint worker_self_reference_url limit_param_default api_limit_max allow_anonymous_access max_request_id_length hashing_algorithm do_secure_hash http_retries show_image_direct_url show_multiple_locations enabled_backends enabled_import_methods node_staging_uri"),
    ("8.2", "DEFAULT", "delayed_delete scrub_time scrub_pool_size wakeup_time property_protection_file property_protection_rule_format default_publisher_id disabled_notifications transport_url"),
    ("8.2", "DEFAULT", "debug log_file log_dir log_config_append use_syslog use_journal use_json use_stderr logging_context_format_string default_log_levels log_rotation_type max_logfile_count max_logfile_size_mb log_rotate_interval log_rotate_interval_type metadata_encryption_key digest_algorithm metadata_source_path"),
    ("8.2", "image_format", "container_formats disk_formats vmdk_allowed_types require_image_format_match gpt_safety_checks_nonfatal"),
    ("8.2", "task", "task_time_to_live task_executor work_dir"),
    ("8.2", "taskflow_executor", "engine_mode max_workers conversion_format"),
    ("8.2", "wsgi", "task_pool_threads python_interpreter"),
    ("8.2", "paste_deploy", "flavor config_file"),
    ("8.2", "database", "connection max_retries retry_interval max_pool_size max_overflow pool_timeout connection_recycle_time mysql_sql_mode"),
    ("8.2", "oslo_policy", "policy_file policy_dirs enforce_new_defaults remote_content_type remote_ssl_verify_server_crt remote_ssl_ca_crt_file remote_ssl_client_crt_file remote_ssl_client_key_file remote_timeout"),
    ("8.2", "oslo_limit", "auth_url username password endpoint_id"),
    ("8.2", "oslo_messaging_notifications", "driver topics transport_url"),
    ("8.2", "cors", "allowed_origin allow_credentials expose_headers max_age allow_methods allow_headers"),
    ("8.2", "oslo_middleware", "enable_proxy_headers_parsing max_request_body_size"),
    ("8.2", "key_manager", "backend"),
    ("8.2", "barbican", "auth_endpoint barbican_endpoint barbican_endpoint_type barbican_region_name verify_ssl verify_ssl_path send_service_user_token"),
    ("2027.1", "DEFAULT", "max_concurrent_range_requests"),
    ("2027.1", "image_format", "allowed_upload_formats"),
    ("2027.1", "oslo_middleware_tracing", "enabled otlp_endpoint otlp_protocol service_name sampling_rate insecure"),
    ("2027.1", "rbd", "rbd_store_data_pool"),
    ("2027.1", "s3", "s3_store_temp_url_enabled s3_store_temp_url_expiry"),
    ("8.2 removed", "DEFAULT", "bind_host bind_port workers backlog tcp_keepidle client_socket_timeout http_keepalive max_header_line enable_v1_api owner_is_tenant admin_role data_api location_strategy registry_host registry_port"),
];

#[test]
fn conversion_table_covers_every_glance_option() {
    let mut lacking = Vec::new();
    for (section, group, names) in INVENTORY {
        for name in names.split_whitespace() {
            if table::find_glance_option_conversion(group, name).is_none() {
                lacking.push(format!("{section}: [{group}] {name}"));
            }
        }
    }
    assert_eq!(lacking, [""; 0]);
}

#[test]
fn log_destination_is_converted() {
    for (text, file, has_journal) in [
        ("log_dir = /logs", Some("/logs/glance-api.log"), false),
        (
            "log_dir = /logs\nlog_file = a.log",
            Some("/logs/a.log"),
            false,
        ),
        ("log_dir = /logs\nlog_file = /a.log", Some("/a.log"), false),
        ("log_file = /a.log\nuse_journal = true", None, true),
    ] {
        let (table, ..) = run_conversion(text);
        let carried = config_value(&table, "log.file").and_then(toml::Value::as_str);
        assert_eq!(carried, file, "{text}");
        assert_eq!(config_value(&table, "log.journal").is_some(), has_journal);
    }
}

#[test]
fn conversion_table_has_no_duplicate_options() {
    let mut names: Vec<_> = table::all_option_conversions()
        .map(|row| (row.group, row.name))
        .collect();
    let all = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), all);
}

/// Converts a configuration, and returns the result, the report and whether anything was lost.
fn run_conversion(text: &str) -> (toml::Table, Vec<String>, bool) {
    let mut options = Options::default();
    options
        .merge_ini_text(&format!("[DEFAULT]\n{text}"))
        .unwrap();
    let mut draft = Draft::default();
    convert_glance_options(
        &mut options,
        &FileLocator::default(),
        &Arguments::default(),
        &mut draft,
    );
    let table = draft.to_toml().unwrap().parse().unwrap();
    (table, draft.report_lines(), draft.has_lost_options())
}

fn config_value<'a>(table: &'a toml::Table, key: &str) -> Option<&'a toml::Value> {
    match key.split_once('.') {
        None => table.get(key),
        Some((first, rest)) => config_value(table.get(first)?.as_table()?, rest),
    }
}

#[test]
fn empty_glance_config_converts_to_unauthenticated_wildcard_listener() {
    let (table, messages, _) = run_conversion("");
    assert_eq!(
        config_value(&table, "api.listen").unwrap().as_str(),
        Some("0.0.0.0:9292")
    );
    assert_eq!(
        config_value(&table, "auth.mode").unwrap().as_str(),
        Some("none")
    );
    assert_eq!(
        config_value(&table, "auth.allow_insecure")
            .unwrap()
            .as_bool(),
        Some(true)
    );
    assert!(
        messages
            .iter()
            .any(|line| line.contains("[paste_deploy] flavor"))
    );
    let store = &table["stores"][0];
    assert_eq!(store["path"].as_str(), Some("/var/lib/glance/images"));
    assert_eq!(store["default"].as_bool(), Some(true));
}

#[test]
fn conversion_silently_skips_options_with_default_values() {
    let (table, messages, lost) = run_conversion(
        "[glance_store]\nstores = file\n[DEFAULT]\nimage_tag_quota = 128\nscrub_time = 0\n\
         delayed_delete = False\n[import_filtering_opts]\nallowed_ports = [80, 443]\n",
    );
    assert!(config_value(&table, "limits").is_none() && config_value(&table, "import").is_none());
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert!(!lost);
}

#[test]
fn glance_default_is_kept_only_if_the_file_states_it() {
    let stores = "enabled_backends = a:file, b:rbd\n[glance_store]\ndefault_backend = a\n";
    let (table, ..) = run_conversion(&format!("{stores}[a]\nfilesystem_store_datadir = /a\n"));
    assert!(config_value(&table, "limits").is_none() && config_value(&table, "import").is_none());
    for index in 0..2 {
        assert_eq!(table["stores"][index].get("thin_provisioning"), None);
    }

    let (table, ..) = run_conversion(&format!(
        "image_size_cap = 1099511627776\n{stores}[a]\nfilesystem_store_datadir = /a\n\
         filesystem_thin_provisioning = False\nfilesystem_store_thread_pool_size = 10\n\
         [b]\nrbd_thin_provisioning = false\n"
    ));
    assert_eq!(table["stores"][0]["threads"].as_integer(), Some(10));
    assert_eq!(table["limits"]["image_size_cap"].as_str(), Some("1TiB"));
    for index in 0..2 {
        let is_thin = table["stores"][index]["thin_provisioning"].as_bool();
        assert_eq!(is_thin, Some(false));
    }
}

#[test]
fn glance_scrub_time_converts_to_deleted_image_retention() {
    for (text, keep) in [
        ("delayed_delete = true", "36500d"),
        ("delayed_delete = true\nwakeup_time = 60", "36500d"),
        ("delayed_delete = true\nscrub_time = -1", "36500d"),
        ("delayed_delete = true\ndaemon = true", "300s"),
        ("delayed_delete = true\nscrub_time = 86400", "86400s"),
        (
            "delayed_delete = true\nscrub_time = 0\ndaemon = true\nwakeup_time = 60",
            "60s",
        ),
    ] {
        let (table, ..) = run_conversion(&format!(
            "[glance_store]\nstores = file\n[DEFAULT]\n{text}\n"
        ));
        let kept = config_value(&table, "workers.reaper.keep_deleted").unwrap();
        assert_eq!(kept.as_str(), Some(keep), "{text}");
    }
}

#[test]
fn conversion_report_lists_lost_options_first() {
    let (_, messages, lost) = run_conversion(
        "[glance_store]\nstores = file\n[DEFAULT]\nca_file = /secret/path\nlog_config_append = /secret/path\n\
         workers = 4\nno_such_option = 1\nimage_tag_quota = hunter2\n",
    );
    assert!(lost);
    let starts = |word: &str| {
        messages
            .iter()
            .filter(|line| line.starts_with(word))
            .count()
    };
    assert_eq!(
        (starts("lost"), starts("dropped"), starts("note")),
        (3, 2, 1),
        "{messages:#?}"
    );
    assert!(messages[0].starts_with("lost"), "{messages:#?}");
    assert!(!messages.join("\n").contains("hunter2") && !messages.join("\n").contains("secret"));
}

#[test]
fn conversion_removes_and_reports_invalid_settings() {
    let mut draft = Draft::default();
    draft.set("limits.no_such_key", 1, "[DEFAULT] no_such_option");
    draft.set("limits.image_tag_quota", 7, "[DEFAULT] image_tag_quota");
    draft.set(
        "import.methods",
        vec!["glance-direct", "no method"],
        "[DEFAULT] methods",
    );
    draft.set("log.level", "no level", "[DEFAULT] debug");
    draft.add_store("first");
    draft.set_store_key("name", "first", "a");
    draft.set_store_key("type", "no type", "b");
    draft.set_store_key("default", true, "c");
    draft.add_store("second");
    draft.set_store_key("name", "second", "d");
    draft.set_store_key("type", "file", "e");
    draft.set_store_key("path", "/srv/second", "f");
    draft.set_store_key("no_such_key", 1, "[second] no_such_option");
    draft.remove_invalid_settings();
    let table: toml::Table = draft.to_toml().unwrap().parse().unwrap();
    assert_eq!(
        config_value(&table, "limits.image_tag_quota")
            .unwrap()
            .as_integer(),
        Some(7)
    );
    assert!(config_value(&table, "limits.no_such_key").is_none());
    assert!(config_value(&table, "log").is_none());
    let methods = config_value(&table, "import.methods").unwrap();
    assert_eq!(*methods, toml::Value::from(vec!["glance-direct"]));
    let stores = table["stores"].as_array().unwrap();
    assert_eq!(stores.len(), 1);
    assert_eq!(stores[0]["name"].as_str(), Some("second"));
    assert!(stores[0].get("no_such_key").is_none());
    let messages = draft.report_lines().join("\n");
    for option in [
        "[DEFAULT] no_such_option",
        "[DEFAULT] debug",
        "[first]",
        "[second] no_such_option",
    ] {
        assert!(
            messages.contains(&format!("lost     {option}: ")),
            "{option}: {messages}"
        );
    }
}

#[test]
fn glance_import_and_remote_policy_options_are_converted() {
    let (table, messages, lost) = run_conversion(
        "[glance_store]\nstores = file\n[DEFAULT]\nbind_host = 127.0.0.1\n\
         enabled_import_methods = ['web-download', 'copy-image']\n\
         [image_import_opts]\nimage_import_plugins = ['no_op', 'image_conversion']\n\
         [inject_metadata_properties]\ninject = a:b, c:d\n[image_conversion]\noutput_format = qcow2\n\
         [task]\ntask_time_to_live = 2\n[oslo_policy]\nremote_timeout = 7\n",
    );
    assert!(messages.len() == 1 && !lost, "{messages:?}");
    assert!(messages[0].contains("import.inject.properties: has no effect"));
    for (key, expected) in [
        ("import.methods", "[\"web-download\", \"copy-image\"]"),
        ("import.plugins", "[\"no_op\", \"image_conversion\"]"),
        ("import.inject.properties", "[\"a=b\", \"c=d\"]"),
        ("import.conversion.output_format", "\"qcow2\""),
        ("import.task_time_to_live", "\"2h\""),
        ("auth.remote.timeout", "\"7s\""),
    ] {
        assert_eq!(
            config_value(&table, key).unwrap().to_string(),
            expected,
            "{key}"
        );
    }
}

#[test]
fn only_barbican_key_manager_is_converted() {
    let begin = "[glance_store]\nstores = file\n[DEFAULT]\nbind_host = 127.0.0.1\n";
    let barbican = "[key_manager]\n\
         backend = castellan.key_manager.barbican_key_manager.BarbicanKeyManager\n\
         [barbican]\nbarbican_endpoint = https://keys.example.org:9311\nverify_ssl = false\n\
         barbican_endpoint_type = internal\n";
    let (table, messages, lost) = run_conversion(&format!("{begin}{barbican}"));
    assert!(messages.is_empty() && !lost, "{messages:?}");
    for (key, expected) in [
        ("key_manager.endpoint", "\"https://keys.example.org:9311\""),
        ("key_manager.insecure", "true"),
        ("key_manager.interface", "\"internal\""),
    ] {
        assert_eq!(
            config_value(&table, key).unwrap().to_string(),
            expected,
            "{key}"
        );
    }
    let (_, messages, lost) = run_conversion(&format!("{begin}[key_manager]\nbackend = vault\n"));
    assert!(
        lost && messages[0].contains("[key_manager] backend"),
        "{messages:?}"
    );
}

#[test]
fn multi_valued_store_options_are_converted() {
    let (table, _, lost) = run_conversion(
        "[DEFAULT]\nbind_host = 127.0.0.1\nenabled_backends = disks:file, web:http\n\
         [glance_store]\ndefault_backend = disks\n[disks]\n\
         filesystem_store_datadirs = /srv/a:200\nfilesystem_store_datadirs = /srv/b\n\
         [web]\nhttp_proxy_information = http:10.0.0.1:3128, https:http://u:p@10.0.0.1:1080\n",
    );
    assert!(!lost);
    let disks = &table["stores"][0];
    assert!(disks.get("path").is_none());
    let directories = disks["directories"].as_array().unwrap();
    for (directory, path, weight) in [
        (&directories[0], "/srv/a", 200),
        (&directories[1], "/srv/b", 0),
    ] {
        assert_eq!(directory["path"].as_str(), Some(path));
        assert_eq!(directory["weight"].as_integer(), Some(weight));
    }
    let outbound = &table["outbound"];
    for (key, proxy) in [
        ("http_proxy", "http://10.0.0.1:3128"),
        ("https_proxy", "http://u:p@10.0.0.1:1080"),
    ] {
        assert_eq!(outbound[key].as_str(), Some(proxy));
    }
}

#[test]
fn service_account_converts_in_every_form() {
    let begin = "[glance_store]\nstores = file\n[DEFAULT]\nbind_host = 127.0.0.1\n\
                 [paste_deploy]\nflavor = keystone\n[keystone_authtoken]\n";
    let convert_account = |options: &str| {
        let (table, messages, lost) = run_conversion(&format!("{begin}{options}"));
        assert!(messages.is_empty() && !lost, "{messages:?}");
        let keystone = config_value(&table, "auth.keystone").unwrap().clone();
        move |key: &str| keystone.get(key).map(|value| value.to_string())
    };
    let by_ids = convert_account(
        "user_id = u1\nproject_id = p1\npassword = x\nenforce_token_bind = strict\n",
    );
    assert_eq!(by_ids("user_id").as_deref(), Some("\"u1\""));
    assert_eq!(by_ids("project_id").as_deref(), Some("\"p1\""));
    assert_eq!(by_ids("enforce_token_bind").as_deref(), Some("\"strict\""));
    let in_domains = convert_account(
        "username = glance\npassword = x\nproject_name = service\nuser_domain_id = d1\n\
         default_domain_id = d2\ndefault_domain_name = Others\n",
    );
    assert_eq!(in_domains("user_domain_id").as_deref(), Some("\"d1\""));
    assert_eq!(in_domains("project_domain_id").as_deref(), Some("\"d2\""));
    assert_eq!(
        in_domains("user_domain_name").as_deref(),
        Some("\"Others\"")
    );
    let by_credential = convert_account(
        "auth_type = v3applicationcredential\napplication_credential_name = c\nusername = glance\n\
         user_domain_name = D\napplication_credential_secret = x\n",
    );
    assert_eq!(
        by_credential("application_credential_name").as_deref(),
        Some("\"c\"")
    );
    assert_eq!(by_credential("user_domain_name").as_deref(), Some("\"D\""));
    // With this setting, no token would ever be accepted.
    let (_, messages, lost) = run_conversion(&format!(
        "{begin}password = x\nenforce_token_bind = required\n"
    ));
    assert!(
        lost && messages[0].contains("enforce_token_bind"),
        "{messages:?}"
    );
}

#[test]
fn environment_variables_override_glance_config_files() {
    let mut options = Options::default();
    options
        .merge_ini_text("[DEFAULT]\nbind_port = 1\n[Store1]\nweight = 1\n")
        .unwrap();
    let mut draft = Draft::default();
    let variables = [
        ("OS_DEFAULT__BIND_PORT", "2"),
        ("OS_STORE1__WEIGHT", "3"),
        ("OS_CORS__MAX_AGE", "5"),
        ("OS_AUTH_URL", "x"),
    ];
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    environment::apply_env_overrides(&mut options, variables, &mut draft);
    assert_eq!(options.get("DEFAULT", "bind_port").unwrap(), "2");
    assert_eq!(options.get("Store1", "weight").unwrap(), "3");
    assert_eq!(options.get("cors", "max_age").unwrap(), "5");
    assert_eq!(draft.report_lines().len(), 3);
}

#[test]
fn custom_paste_pipeline_converts_to_keystone_auth() {
    let tokens = "[keystone_authtoken]\nauth_url = http://k\nusername = u\npassword = p\n";
    for own in ["flavor = custom", "config_file = /etc/glance/mine.ini"] {
        let (table, messages, lost) = run_conversion(&format!("[paste_deploy]\n{own}\n{tokens}"));
        let mode = config_value(&table, "auth.mode").unwrap();
        assert_eq!(mode.as_str(), Some("keystone"), "{own}");
        assert_eq!(config_value(&table, "auth.allow_insecure"), None, "{own}");
        assert!(
            lost && messages[0].contains("[paste_deploy]"),
            "{messages:?}"
        );
    }
}

#[test]
fn conversion_keeps_explicitly_empty_lists() {
    let (table, ..) = run_conversion(
        "[DEFAULT]\nenabled_import_methods = []\n[image_format]\nvmdk_allowed_types =\n",
    );
    for key in ["import.methods", "image_format.vmdk_allowed_types"] {
        assert_eq!(
            config_value(&table, key).unwrap().to_string(),
            "[]",
            "{key}"
        );
    }
}

#[test]
fn implicit_glance_defaults_become_explicit() {
    let (table, messages, lost) = run_conversion(
        "[DEFAULT]\nbind_host = 127.0.0.1\napi_limit_max = 10\nenabled_backends = Fast:file\n\
         [glance_store]\ndefault_backend = Fast\n[fast]\nfilesystem_store_datadir = /srv/img\n\
         [cors]\nallowed_origin = https://a\n",
    );
    assert!(!lost, "{messages:?}");
    for (key, expected) in [
        ("limits.limit_param_default", "10"),
        ("api.cors.allow_credentials", "true"),
        (
            "api.healthcheck_disable_file",
            "\"/etc/glance/healthcheck_disable\"",
        ),
    ] {
        assert_eq!(
            config_value(&table, key).unwrap().to_string(),
            expected,
            "{key}"
        );
    }
    assert_eq!(table["stores"][0]["path"].as_str(), Some("/srv/img"));
    assert_eq!(table["stores"][0]["name"].as_str(), Some("Fast"));
}

#[test]
fn legacy_default_group_stores_are_converted() {
    for text in [
        "default_store = rbd\nrbd_store_pool = old",
        "default_store = rbd\nknown_stores = glance.store.rbd.Store\nrbd_store_pool = old",
        "[glance_store]\ndefault_store = rbd\nstores = glance_store._drivers.rbd.Store, rbd\nrbd_store_pool = old",
    ] {
        let (table, messages, lost) = run_conversion(text);
        assert!(!lost, "{messages:?}");
        let store = table["stores"].as_array().unwrap().last().unwrap();
        assert_eq!(store["rbd"]["pool"].as_str(), Some("old"), "{text}");
        assert_eq!(store["default"].as_bool(), Some(true), "{text}");
    }
    let (_, messages, lost) = run_conversion("default_store = sheepdog");
    assert!(
        lost && messages.concat().contains("\"sheepdog\""),
        "{messages:?}"
    );
}

#[test]
fn store_options_that_glance_ignores_are_reported() {
    let (table, messages, _) = run_conversion(
        "enabled_backends = default:file\nfilesystem_store_datadir = /srv/old\n\
         [glance_store]\ndefault_backend = default\nrbd_store_pool = p\n[default]\nfilesystem_store_datadir = /srv/new",
    );
    assert_eq!(table["stores"][0]["path"].as_str(), Some("/srv/new"));
    for option in [
        "[DEFAULT] filesystem_store_datadir",
        "[glance_store] rbd_store_pool",
    ] {
        assert!(
            messages.concat().contains(&format!("dropped  {option}")),
            "{messages:?}"
        );
    }
}

#[test]
fn oslo_limit_credentials_convert_only_when_limits_enabled() {
    let account = "[oslo_limit]\nauth_url = http://127.0.0.1:1\nauth_type = password\nuser_name = limits\n\
                   password = p\nuser_domain_id = d\nsystem_scope = all\nendpoint_id = e\nendpoint_region_name = r\n";
    let (table, messages, lost) = run_conversion(&format!("use_keystone_limits = true\n{account}"));
    assert!(!lost, "{messages:?}");
    let expected = toml::toml! {
        auth_url = "http://127.0.0.1:1"
        username = "limits"
        password = "p"
        user_domain_id = "d"
        endpoint_id = "e"
        region_name = "r"
    };
    assert_eq!(table["limits"]["keystone"].as_table(), Some(&expected));
    assert_eq!(table["limits"]["unified"].as_bool(), Some(true));
    let (table, messages, _) = run_conversion(account);
    assert!(config_value(&table, "limits").is_none());
    assert!(messages.concat().contains("dropped  [oslo_limit] password"));
}

#[test]
fn unconvertible_options_are_reported_lost() {
    for (text, option) in [
        ("config_source = vault", "[DEFAULT] config_source"),
        ("delayed_delete = maybe", "[DEFAULT] delayed_delete"),
        ("enabled_backends = a:file,", "[DEFAULT] enabled_backends"),
        (
            "enabled_import_methods = web-download",
            "[DEFAULT] enabled_import_methods",
        ),
        ("[cors.other]\nmax_age = 1", "[cors.other] max_age"),
        (
            "[glance_store]\nfilesystem_store_datadir = /$hunter2",
            "[glance_store] filesystem_store_datadir",
        ),
    ] {
        let messages = run_conversion(text).1.join("\n");
        assert!(
            messages.contains(&format!("lost     {option}: ")),
            "{messages}"
        );
        assert!(!messages.contains("hunter2"), "{messages}");
    }
}

#[test]
fn legacy_store_options_yield_to_glance_store_group() {
    let (table, messages, _) = run_conversion(
        "default_store = rbd\nfilesystem_store_datadir = /srv/stale\n[glance_store]\nstores = file",
    );
    assert_eq!(table["stores"].as_array().unwrap().len(), 1);
    assert_eq!(table["stores"][0]["path"].as_str(), Some(stores::DATADIR));
    for name in ["default_store", "filesystem_store_datadir"] {
        let line = format!("lost     [DEFAULT] {name}: ");
        assert!(messages.concat().contains(&line), "{messages:?}");
    }
}

#[test]
fn unbracketed_lists_convert_with_warning() {
    let (table, messages, _) = run_conversion(
        "enabled_import_methods = web-download\n[import_filtering_opts]\nallowed_hosts = 127.0.0.1\nallowed_ports = 81, 82",
    );
    for (key, list) in [
        ("import.methods", toml::Value::from(vec!["web-download"])),
        ("import.uri_filter.allowed_hosts", vec!["127.0.0.1"].into()),
        ("import.uri_filter.allowed_ports", vec![81, 82].into()),
    ] {
        assert_eq!(config_value(&table, key), Some(&list), "{messages:?}");
    }
    assert_eq!(messages.concat().matches("as if it had them").count(), 3);
}
