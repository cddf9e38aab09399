//! Tests of the short example files in `ops/examples`.

use crate::{Config, renamed};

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
fn the_short_examples_are_valid_apart_from_the_files_that_they_name() {
    for (name, text) in EXAMPLES {
        assert!(text.lines().count() <= 40, "{name} is too long");
        let mut table: toml::Table = text.replace("/etc/glimpse/", "/nowhere/").parse().unwrap();
        let spellings = renamed::normalize(&mut table, "", &mut Vec::new());
        assert!(
            spellings.iter().all(|it| !it.is_old),
            "{name} uses an old name"
        );
        for problem in Config::from_table(table).err().unwrap_or_default() {
            let lacks_file =
                NEED_FILES.contains(&problem.key.as_str()) || problem.is_missing_cluster_ca();
            assert!(
                lacks_file && !problem.message.contains("unknown key"),
                "{name}: {problem}"
            );
        }
    }
}
