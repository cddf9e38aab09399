//! Tests of the example files in `ops`.

use super::{load_with_variables, reference::render_example, sorted_assignments};
use crate::{Config, schema::KEYS};

const EXAMPLES: [(&str, &str); 3] = [
    ("node", include_str!("../../../../ops/examples/node.toml")),
    (
        "cluster",
        include_str!("../../../../ops/examples/cluster.toml"),
    ),
    ("edge", include_str!("../../../../ops/examples/edge.toml")),
];

/// The keys that fail validation because the secrets and certificates of the examples are not on this machine.
const NEED_FILES: [&str; 4] = [
    "api.tls",
    "auth.keystone.password",
    "auth.keystone.password_file",
    "edge.ca_file",
];

#[test]
fn example_config_files_are_short_and_valid() {
    for (name, text) in EXAMPLES {
        assert!(text.lines().count() <= 40, "{name} is too long");
        let table: toml::Table = text.replace("/etc/glimpse/", "/nowhere/").parse().unwrap();
        for problem in Config::from_table(table, |_, _| {})
            .err()
            .unwrap_or_default()
        {
            let lacks_file = NEED_FILES.contains(&problem.key.as_str())
                || crate::is_missing_cluster_ca(&problem);
            assert!(
                lacks_file && !problem.message.contains("unknown key"),
                "{name}: {problem}"
            );
        }
    }
}

#[test]
fn examples_use_only_common_keys() {
    for (name, text) in EXAMPLES {
        for line in sorted_assignments(&text.parse().unwrap()) {
            let line = line.replace("[0]", "");
            let is_common = KEYS
                .iter()
                .any(|key| key.is_common && line.starts_with(&format!(".{} =", key.path())));
            assert!(is_common, "{name}: {line}");
        }
    }
}

#[test]
fn examples_use_packaged_data_directories() {
    let data_dir = |text: &str| toml::from_str::<Config>(text).unwrap().node.data_dir;
    let node = include_str!("../../../../ops/package/config/glimpse.toml");
    let edge = include_str!("../../../../ops/package/config/edge.toml");
    assert_eq!(data_dir(&render_example()), data_dir(node));
    for (name, text) in EXAMPLES {
        let packaged = if name == "edge" { edge } else { node };
        assert_eq!(data_dir(text), data_dir(packaged), "{name}");
    }
}

#[test]
fn example_config_does_not_override_nova_conf() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("nova.conf");
    std::fs::write(
        &file,
        "[DEFAULT]\ninstances_path = /srv/nova\nforce_raw_images = false\n",
    )
    .unwrap();
    let variables = [
        ("GLIMPSE_EDGE__UPSTREAM", "http://127.0.0.1:1"),
        ("GLIMPSE_EDGE__NOVA__NOVA_CONFIG", file.to_str().unwrap()),
    ];
    let nova = load_with_variables(&render_example(), &variables)
        .unwrap()
        .edge
        .nova;
    assert_eq!(nova.instances_path, Some("/srv/nova".into()));
    assert!(!nova.force_raw_images);
}
