//! Tests of the `swift` driver that need no server.

use glimpse_base::Secret;
use glimpse_config::sections::swift::Config;

use super::{SwiftStore, location::Object, segments::upload_from_segment_name};
use crate::{Store as _, remote::Settings};

fn config() -> Config {
    Config {
        auth_url: "https://auth.example/v3/".to_owned(),
        user: "service:glance".to_owned(),
        key: Secret::new("secret"),
        ..Config::default()
    }
}

#[test]
fn client_locations_never_carry_credentials() {
    let store = SwiftStore::open(config(), Settings::default()).unwrap();
    let clean = "swift+config://ref1/glance/id";
    assert_eq!(store.urls("id").unwrap(), [clean]);
    for url in [
        "swift://service:glance:secret@auth.example/v3/glance/id",
        "swift+https://service%3Aglance:secret@auth.example/v3/glance/id",
    ] {
        assert_eq!(store.locate(url).unwrap().url, clean);
    }
    assert_eq!(store.locate(clean), None);
}

#[test]
fn paths_outside_container_are_rejected() {
    for url in [
        "swift+config://ref2/glance/id",
        "swift+config://ref1/other/id",
        "swift+config://ref1/glance2/id",
        "swift+config://ref1/glance_private/id",
        "swift+config://ref1/glance/../other/id",
        "swift+config://ref1/glance/..",
        "swift+config://ref1/glance/",
        "swift+config://ref1/glance/id?multipart-manifest=delete",
        "swift://auth.example/v3/glance/id",
        "swift://other:glance:secret@auth.example/v3/glance/id",
        "swift://service:glance:secret@evil.example/v3/glance/id",
        "https://service:glance:secret@auth.example/v3/glance/id",
    ] {
        assert!(Object::from_url(&config(), url).is_err(), "{url}");
    }
    for path in ["", "/glance", "/glance/", "/../other/c/o", "/glance/a/.."] {
        assert_eq!(Object::from_path(path), None, "{path}");
    }
}

#[test]
fn container_names_match_glance() {
    for (seed, container) in [
        (0, "glance"),
        (3, "glance_fda"),
        (8, "glance_fdae39a1"),
        (9, "glance_fdae39a1-b"),
        (32, "glance_fdae39a1-bac5-4238-aba4-69bcc726e848"),
    ] {
        let seeded = Config {
            multiple_containers_seed: seed,
            ..config()
        };
        let object = Object::from_key(&seeded, "FDAE39A1-bac5-4238-aba4-69bcc726e848");
        assert_eq!(object.container, container);
        // The object is still found after `multiple_containers_seed` has changed.
        assert_eq!(
            Object::from_url(&config(), &object.url(&seeded)).unwrap(),
            object
        );
    }
}

#[test]
fn swift_segment_name_parser_rejects_other_naming_schemes() {
    assert_eq!(
        upload_from_segment_name("id.0123456789abcdef-00001")
            .unwrap()
            .key,
        "id"
    );
    for name in ["id", "id-00001", "id.iso-00001", "id.0123456789abcdef-1"] {
        assert_eq!(upload_from_segment_name(name), None, "{name}");
    }
}

#[test]
fn swift_config_errors_name_invalid_setting() {
    let named = |change: fn(&mut Config)| {
        let mut config = config();
        change(&mut config);
        String::from_iter(config.problems().into_iter().map(|(key, _)| key))
    };
    assert_eq!(named(|_| ()), "");
    assert_eq!(named(|c| c.reference.clear()), "reference");
    assert_eq!(named(|c| c.container = "a/b".into()), "container");
    assert_eq!(named(|c| c.auth_url = "http://a:b@c".into()), "auth_url");
    assert_eq!(named(|c| c.endpoint = "host".into()), "endpoint");
    assert_eq!(named(|c| c.auth_version = 4), "auth_version");
    assert_eq!(
        named(|c| (c.multi_tenant, c.auth_version) = (true, 2)),
        "multi_tenant"
    );
    assert_eq!(
        named(|c| (c.multi_tenant, c.application_credential_id) = (true, "a".into())),
        "use_trusts"
    );
    assert_eq!(named(|c| c.trust_roles.clear()), "trust_roles");
    assert_eq!(named(|c| c.admin_tenants.push("*".into())), "admin_tenants");
    assert_eq!(named(|c| c.user = "glance".into()), "user");
    assert_eq!(named(|c| c.key = Secret::default()), "key");
    assert_eq!(named(|c| c.key_file = "/dev/null".into()), "key");
    assert_eq!(named(|c| c.interface = "publicURL".into()), "interface");
    assert_eq!(
        named(|c| c.multiple_containers_seed = 33),
        "multiple_containers_seed"
    );
}
