//! Tests of the required and the rejected settings of remote stores.

use super::{assert_rejected, load_config, schema};

const RBD: &str = "[[stores]]\ntype = 'rbd'\n";
const S3: &str = "[[stores]]\ntype = 's3'\ns3.endpoint = 'http://host'\ns3.bucket = 'b'\n";
const SWIFT: &str = "[[stores]]\ntype = 'swift'\nswift.auth_url = 'http://host/v3'\n\
                     swift.user = 'p:u'\nswift.key = 'hunter2'\n";

#[test]
fn minimal_stores_accept_boundary_part_sizes() {
    for (store, sizes) in [
        (RBD, ["4KiB", "32MiB"]),
        (S3, ["5MiB", "5GiB"]),
        (SWIFT, ["1MiB", "5GiB"]),
    ] {
        load_config(store).unwrap();
        for size in sizes {
            load_config(&format!("{store}part_size = '{size}'")).unwrap();
        }
    }
}

#[test]
fn invalid_store_values_are_rejected() {
    for (store, key, value, words) in [
        (RBD, "part_size", "'3MiB'", "power of two"),
        (RBD, "part_size", "'64MiB'", "32MiB"),
        (RBD, "rbd.pool", "''", "name"),
        (RBD, "rbd.data_pool", "'a/b'", "name"),
        (
            RBD,
            "rbd.user",
            "'client.glance'",
            "must not include the prefix",
        ),
        (RBD, "rbd.pol", "'a'", "did you mean"),
        (RBD, "s3", "{ bucket = 'b' }", "of type \"rbd\""),
        (RBD, "cache", "'trust'", "of type file"),
        (RBD, "concurrent_calls", "0", "at least 1"),
        (RBD, "probe_interval", "'0s'", "longer than 0"),
        (RBD, "proxy", "'http://proxy:3128'", "s3 and swift"),
        (S3, "proxy", "'proxy:3128'", "must be a URL"),
        (SWIFT, "proxy", "'http://proxy:port'", "must be a URL"),
        (S3, "parallel_parts", "0", "at least 1"),
        (S3, "part_size", "'4MiB'", "at least 5MiB"),
        (S3, "s3.endpoint", "'host'", "http(s)://"),
        (S3, "s3.endpoint", "'http://a:b@host'", "http(s)://"),
        (S3, "s3.bucket", "'..'", "letters"),
        (S3, "s3.region", "''", "letters"),
        (S3, "s3.addressing", "'dns'", "virtual"),
        (S3, "s3.secret_key", "'s'", "together"),
        (S3, "s3.credentials_file", "'/absent'", "cannot be read"),
        (S3, "https_ca_certificates_file", "'/absent'", "/absent"),
        (SWIFT, "part_size", "'6GiB'", "at most 5GiB"),
        (SWIFT, "swift.auth_url", "''", "http(s)://"),
        (SWIFT, "swift.endpoint", "'host'", "http(s)://"),
        (SWIFT, "swift.auth_version", "4", "1, 2 or 3"),
        (SWIFT, "swift.user", "'u'", "project:user"),
        (SWIFT, "swift.key", "''", "key_file"),
        (SWIFT, "swift.reference", "''", "name"),
        (SWIFT, "swift.container", "'a/b'", "name"),
        (SWIFT, "swift.interface", "'publicURL'", "internal"),
        (SWIFT, "swift.multiple_containers_seed", "33", "32"),
    ] {
        let others = store.replace(&format!("\n{key} ="), "\n#");
        assert_rejected(
            load_config(&format!("{others}{key} = {value}")),
            &format!("stores[0].{key}"),
            words,
        );
    }
}

#[test]
fn stores_cannot_share_storage() {
    for (kind, store, elsewhere) in [
        ("rbd", RBD, format!("{RBD}rbd.pool = 'other'")),
        ("s3", S3, S3.replace("'b'", "'other'")),
        ("swift", SWIFT, format!("{SWIFT}swift.container = 'other'")),
    ] {
        let beside =
            |second: &str| load_config(&format!("{store}name = 'first'\ndefault = true\n{second}"));
        assert_rejected(beside(store), &format!("stores[1].{kind}"), "another store");
        beside(&elsewhere).unwrap();
    }
}

#[test]
fn redacted_store_secret_changes_are_detected() {
    let s3 = format!("{S3}s3.access_key = 'hunter2'\ns3.secret_key = 'hunter2'");
    let proxied = format!("{S3}proxy = 'http://user:hunter2@proxy:3128'");
    for text in [s3.as_str(), SWIFT, proxied.as_str()] {
        let old = load_config(text).unwrap();
        let shown = format!("{old:?}{}", serde_json::to_string(&old).unwrap());
        assert!(!shown.contains("hunter2"), "{shown}");
        let new = load_config(&text.replace("hunter2", "hunter3")).unwrap();
        assert_eq!(schema::changed_keys(&old, &new), ["stores"]);
    }
}
