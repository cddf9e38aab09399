//! Tests of environment variable overrides.

use super::*;

#[test]
fn unknown_glimpse_environment_variables_are_rejected() {
    for (name, words) in [
        ("GLIMPSE_API__LISEN", "did you mean GLIMPSE_API__LISTEN?"),
        ("GLIMPSE_API_LISTEN", "did you mean GLIMPSE_API__LISTEN?"),
        ("GLIMPSE_LGO__LEVEL", "did you mean GLIMPSE_LOG__LEVEL?"),
        ("GLIMPSE_", "unknown key"),
        ("GLIMPSE_API__LISTEN__X", "has no keys below it"),
        ("GLIMPSE_STORES__0__NAME", "has no keys below it"),
    ] {
        assert_rejected(load_with_variables("", &[(name, "x")]), name, words);
    }
    // Variables without the exact prefix are ignored.
    load_with_variables("", &[("GLIMPSED", "x"), ("PATH", "/bin")]).unwrap();
}

#[test]
fn environment_variables_of_each_type_override_config_file() {
    let config = load_with_variables(
        "[api]\nlisten = \"127.0.0.1:1\"\npublic_endpoint = \"https://kept.example\"\n",
        &[
            ("GLIMPSE_API__LISTEN", "127.0.0.1:2"),
            ("GLIMPSE_API__SHOW_IMAGE_DIRECT_URL", "true"),
            ("GLIMPSE_AUTH__MODE", "trusted-headers"),
            ("GLIMPSE_AUTH__KEYSTONE__USERNAME", "123"),
            ("GLIMPSE_CACHE__SIZE", "1073741824"),
            ("GLIMPSE_IMAGE_FORMAT__DISK_FORMATS", "raw, qcow2"),
            ("GLIMPSE_IMAGE_FORMAT__CONTAINER_FORMATS", r#"["bare"]"#),
            ("GLIMPSE_IMPORT__URI_FILTER__ALLOWED_PORTS", "80,8080"),
            ("GLIMPSE_LIMITS__IMAGE_TAG_QUOTA", "-1"),
            ("GLIMPSE_LIMITS__UPLOAD_LEASE", "1h30m"),
            (
                "GLIMPSE_STORES",
                r#"[{name="a", path="/a", default=true}, {name="b", path="/b"}]"#,
            ),
        ],
    )
    .unwrap();
    assert_eq!(config.api.listen, "127.0.0.1:2");
    assert_eq!(config.api.public_endpoint, "https://kept.example");
    assert!(config.api.show_image_direct_url);
    assert_eq!(config.auth.mode, AuthMode::TrustedHeaders);
    assert_eq!(config.auth.keystone.username, "123");
    assert_eq!(config.cache.size, 1 << 30);
    assert_eq!(config.image_format.disk_formats, ["raw", "qcow2"]);
    assert_eq!(config.image_format.container_formats, ["bare"]);
    assert_eq!(config.import.uri_filter.allowed_ports, [80, 8080]);
    assert_eq!(config.limits.image_tag_quota, None);
    assert_eq!(config.limits.upload_lease, Duration::from_secs(5400));
    let names: Vec<&str> = config.stores.iter().map(|s| s.name.as_str()).collect();
    assert_eq!(names, ["a", "b"]);
}

#[test]
fn config_overrides_record_their_environment_variable() {
    let variables = [
        ("GLIMPSE_API__LISTEN", "127.0.0.1:2"),
        ("GLIMPSE_STORES", r#"[{name="a"}]"#),
        ("PATH", "/bin"),
    ];
    let config = load_with_variables("[node]\nname = \"a\"\n", &variables).unwrap();
    let found: Vec<(&str, &str)> = config
        .overrides
        .iter()
        .map(|found| (&*found.key, &*found.variable))
        .collect();
    assert_eq!(
        found,
        [
            ("api.listen", "GLIMPSE_API__LISTEN"),
            ("stores", "GLIMPSE_STORES")
        ]
    );
    // The error names the variable, so that the operator does not search the file for the value.
    for (variable, value, key) in [
        ("GLIMPSE_API__LISTEN", "nowhere", "api.listen"),
        ("GLIMPSE_CACHE__SIZE", "much", "cache.size"),
        ("GLIMPSE_STORES", "[{name='a b'}]", "stores[0].name"),
    ] {
        let words = format!(" (set by {variable})");
        assert_rejected(load_with_variables("", &[(variable, value)]), key, &words);
    }
    let of_the_file = load_with_variables("[api]\nlisten = \"nowhere\"", &variables[1..]);
    assert!(!expect_problems(of_the_file)[0].message.contains("set by"));
}

#[test]
fn wrongly_typed_variables_are_rejected() {
    for (name, value, words) in [
        ("GLIMPSE_LIMITS__CONNECTIONS", "many", "not an integer"),
        ("GLIMPSE_CACHE__ENABLED", "yes", "neither true nor false"),
        ("GLIMPSE_API__TLS", "{cert", "not valid TOML"),
        ("GLIMPSE_API__TLS", "{crt = ''}", "crt: unknown key"),
        (
            "GLIMPSE_STORES",
            "[{nam='x'}]",
            "stores[0].nam: unknown key",
        ),
        (
            "GLIMPSE_IMPORT__URI_FILTER__ALLOWED_PORTS",
            "80,x",
            "not an integer",
        ),
    ] {
        assert_rejected(load_with_variables("", &[(name, value)]), name, words);
    }
}

#[test]
fn invalid_value_names_the_last_variable_that_set_it() {
    let variables = [
        ("GLIMPSE_CACHE", "{stats_save_interval='1m'}"),
        ("GLIMPSE_CACHE__MAX_IMAGE_STATS", "0"),
    ];
    assert_rejected(
        load_with_variables("[cache]\nmax_image_stats = 0", &variables),
        "cache.max_image_stats",
        "at least 1 (set by GLIMPSE_CACHE__MAX_IMAGE_STATS)",
    );
}
