//! Tests of converting `rbd`, `s3` and `swift` stores.

use toml::{Table, Value, toml};

use super::run_conversion;

const ACCOUNT: &str = "swift_store_auth_address = keystone/v3\nswift_store_user = service:glance\n\
                       swift_store_key = hunter2\n";

/// Converts the options of a single store. Returns the store without `name`, `type` and `default`, and the report lines
/// without their reasons.
fn convert_single_store(kind: &str, options: &str) -> (Table, Vec<String>) {
    let (table, messages, _) = run_conversion(&format!(
        "bind_host = 127.0.0.1\n[glance_store]\nstores = {kind}\ndefault_store = {kind}\n{options}"
    ));
    assert!(!messages.concat().contains("hunter2"), "{messages:?}");
    let store = table.get("stores").and_then(|all| all[0].as_table());
    let mut store = store.cloned().unwrap_or_default();
    store.retain(|key, _| !matches!(key, "name" | "type" | "default"));
    let head = |line: &String| line.split(':').next().unwrap().to_owned();
    (store, messages.iter().map(head).collect())
}

/// Converts a single Swift store that uses a references file with the given content.
fn convert_with_references(references: &str, options: &str) -> (Table, Vec<String>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, references).unwrap();
    let path = file.path().display();
    convert_single_store(
        "swift",
        &format!("swift_store_config_file = {path}\n{options}"),
    )
}

#[test]
fn rbd_options_are_converted() {
    let options = "rbd_store_pool = p\nrbd_store_user = glance\nrbd_store_ceph_conf = /c.conf\n\
                   rbd_store_chunk_size = 4\nrados_connect_timeout = 9\nrbd_thin_provisioning = True\n\
                   rbd_store_data_pool = d";
    let expected = toml! {
        part_size = "4MiB"
        timeout = "9s"
        thin_provisioning = true
        rbd = { pool = "p", data_pool = "d", user = "glance", ceph_conf = "/c.conf" }
    };
    assert_eq!(convert_single_store("rbd", options), (expected, vec![]));
}

#[test]
fn s3_options_are_converted_or_reported() {
    let (store, messages) = convert_single_store(
        "s3",
        "s3_store_host = rgw:7480\ns3_store_access_key = a\ns3_store_secret_key = hunter2\n\
         s3_store_bucket = b\ns3_store_create_bucket_on_put = true\ns3_store_bucket_url_format = path\n\
         s3_store_large_object_size = 50\ns3_store_large_object_chunk_size = 20\n\
         s3_store_thread_pools = 3\ns3_store_cacert = /dev/null",
    );
    let expected = toml! {
        part_size = "20MiB"
        parallel_parts = 3
        https_ca_certificates_file = "/dev/null"
        [s3]
        endpoint = "http://rgw:7480"
        access_key = "a"
        secret_key = "hunter2"
        bucket = "b"
        create_bucket = true
        addressing = "path"
    };
    assert_eq!(store, expected);
    assert_eq!(
        messages,
        ["dropped  [glance_store] s3_store_large_object_size"]
    );
}

#[test]
fn aws_host_implies_default_region() {
    for (host, option, region) in [
        ("s3-eu-west-1.amazonaws.com", "", Some("eu-west-1")),
        ("https://s3.eu-west-2.amazonaws.com", "", Some("eu-west-2")),
        ("s3-eu-west-1.amazonaws.com", "other", Some("other")),
        ("s3.amazonaws.com", "", None),
        ("s3-1.example.org", "", None),
    ] {
        let options =
            format!("s3_store_bucket = b\ns3_store_host = {host}\ns3_store_region_name = {option}");
        let (store, _) = convert_single_store("s3", &options);
        assert_eq!(store["s3"].get("region").and_then(Value::as_str), region);
    }
}

#[test]
fn swift_options_convert_except_segment_size() {
    let options = format!(
        "{ACCOUNT}swift_store_container = c\nswift_store_large_object_chunk_size = 500\n\
         swift_store_create_container_on_put = true\nswift_store_multiple_containers_seed = 1\n\
         swift_store_endpoint = https://swift/v1/a\nswift_store_endpoint_type = internalURL\n\
         swift_store_service_type = s\nswift_store_region = r\nswift_store_auth_insecure = true\n\
         swift_store_multi_tenant = true\nswift_store_admin_tenants = a,b\nswift_store_use_trusts = false\n\
         swift_store_cacert = /dev/null\nswift_store_retry_get_count = 5\nswift_store_auth_version = 2"
    );
    let expected = toml! {
        https_insecure = true
        https_ca_certificates_file = "/dev/null"
        retries = 5
        [swift]
        reference = "ref1"
        auth_url = "https://keystone/v3"
        user = "service:glance"
        key = "hunter2"
        container = "c"
        create_container = true
        multiple_containers_seed = 1
        endpoint = "https://swift/v1/a"
        interface = "internal"
        service_type = "s"
        multi_tenant = true
        public_acl = true
        admin_tenants = ["a", "b"]
        use_trusts = false
        region = "r"
    };
    let messages = "dropped  [glance_store] swift_store_large_object_chunk_size";
    assert_eq!(
        convert_single_store("swift", &options),
        (expected, vec![messages.into()])
    );
}

#[test]
fn swift_references_file_overrides_options() {
    let (store, messages) = convert_with_references(
        "[DEFAULT]\nauth_address = http://k/v2.0\n[old]\nuser = o:o\n[Main]\nuser = p:u\n\
         key = \"$user$$%%\"\nuser_domain_id = d\nuser_domain_name = D\nproject_domain_name = P",
        "default_swift_reference = Main\nswift_store_key = hunter2\nswift_store_auth_version = 2.0",
    );
    let expected = toml! {
        [swift]
        reference = "Main"
        auth_url = "http://k/v2.0"
        auth_version = 2
        user = "p:u"
        key = "$user$$%"
        user_domain_id = "d"
        project_domain_name = "P"
    };
    assert_eq!(store, expected);
    assert_eq!(
        messages,
        [
            "lost     [old] of swift_store_config_file",
            "dropped  [glance_store] swift_store_key"
        ]
    );
}

#[test]
fn swift_conversion_prefers_application_credential_to_user() {
    let options = format!(
        "{ACCOUNT}swift_store_application_credential_id = i\nswift_store_application_credential_secret = s"
    );
    let swift = &convert_single_store("swift", &options).0["swift"];
    assert_eq!(swift["application_credential_id"].as_str(), Some("i"));
    assert_eq!(
        (swift["key"].as_str(), swift.get("user")),
        (Some("s"), None)
    );
}

#[test]
fn conversion_omits_and_reports_misconfigured_stores() {
    let file = " swift_store_config_file";
    for ((store, messages), option) in [
        (convert_single_store("rbd", "rbd_store_pool = a/b"), ""),
        (convert_single_store("s3", "s3_store_host = h"), ""),
        (
            convert_single_store("swift", "swift_store_config_file = absent"),
            file,
        ),
        (convert_with_references("", ACCOUNT), file),
        (convert_with_references("hunter2", ""), file),
        (
            convert_single_store("swift", "swift_store_multi_tenant = true"),
            "",
        ),
    ] {
        assert_eq!(store, Table::new());
        let line = format!("lost     [glance_store]{option}");
        assert!(messages.contains(&line), "{line}: {messages:?}");
    }
}

#[test]
fn backends_inherit_backend_defaults() {
    let (table, messages, _) = run_conversion(
        "bind_host = 127.0.0.1\nenabled_backends = a:rbd, b:rbd\n[glance_store]\ndefault_backend = b\n\
         [backend_defaults]\nrbd_store_user = u\nrbd_store_pool = all\n[b]\nrbd_store_pool = own",
    );
    assert_eq!(messages, [""; 0]);
    for (index, pool) in ["all", "own"].into_iter().enumerate() {
        let rbd = &table["stores"][index]["rbd"];
        assert_eq!(
            [&rbd["user"], &rbd["pool"]].map(Value::as_str),
            ["u", pool].map(Some)
        );
    }
}
