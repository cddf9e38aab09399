//! Tests of when nodes on a database use keys, and of the address that they advertise.

use super::{expect_problems, load_config};

const DATABASE: &str =
    "registry = { type = \"mysql\", url = \"mysql://glance@db.invalid/glance\" }\n";

#[test]
fn database_nodes_use_keys_except_on_loopback() {
    for (keys, uses_keys) in [
        ("listen = \"\"", false),
        ("listen = \"127.0.0.1:1\"", false),
        (
            "listen = \"127.0.0.1:1\", advertise = \"127.0.0.2:1\"",
            false,
        ),
        (
            "listen = \"127.0.0.1:1\", advertise = \"one.invalid:1\"",
            true,
        ),
        ("listen = \"192.0.2.1:1\"", true),
        ("listen = \"0.0.0.0:1\", advertise = \"127.0.0.1:1\"", true),
    ] {
        let config = load_config(&format!("{DATABASE}cluster = {{ {keys} }}")).unwrap();
        assert_eq!(config.uses_node_keys(), uses_keys, "{keys}");

        let is_open = !uses_keys && !config.cluster.listen.is_empty();
        let has_warning = config
            .warnings()
            .iter()
            .any(|warning| warning.key == "cluster.tls");
        assert_eq!(has_warning, is_open, "{keys}");
    }
}

#[test]
fn node_with_a_key_needs_a_host_name() {
    let text = format!("{DATABASE}node.name = \"a..b\"\ncluster.listen = \"192.0.2.1:1\"");
    let problems = expect_problems(load_config(&text));
    assert!(
        problems
            .iter()
            .any(|problem| problem.message.contains("valid host name")),
        "{problems:?}"
    );
}

#[test]
fn wildcard_cluster_listener_advertises_the_api_address() {
    for (listen, api, advertised) in [
        ("0.0.0.0:9393", "192.0.2.1:9292", Some("192.0.2.1:9393")),
        (
            "[::]:9393",
            "[2001:db8::1]:9292",
            Some("[2001:db8::1]:9393"),
        ),
        ("192.0.2.2:9393", "192.0.2.1:9292", Some("192.0.2.2:9393")),
        ("0.0.0.0:9393", "[2001:db8::1]:9292", None),
        ("0.0.0.0:9393", "0.0.0.0:9292", None),
        ("0.0.0.0:9393", "127.0.0.1:9292", None),
    ] {
        let keys = format!(
            "api.listen = {api:?}\ncluster.listen = {listen:?}\nauth.allow_insecure = true"
        );
        let loaded = load_config(&format!("{DATABASE}{keys}"));
        match advertised {
            Some(address) => assert_eq!(loaded.unwrap().cluster.advertised(), address),
            None => assert_eq!(expect_problems(loaded)[0].key, "cluster.advertise"),
        }
    }
}
