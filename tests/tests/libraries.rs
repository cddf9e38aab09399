//! Checks that Glimpse parses operators' files the same way as the OpenStack libraries.
//!
//! The scripts in `tests/libraries` generate the files from a seed. They run in `GLIMPSE_REFERENCE`, a Python
//! environment with Glance installed.

use std::{env, path::Path, process::Command};

use glimpse_tests::command;

fn compare(script: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("libraries");
    let environment = env::var("GLIMPSE_REFERENCE").expect("GLIMPSE_REFERENCE is set");
    let seed = env::var("GLIMPSE_LIBRARIES_SEED").unwrap_or_else(|_| "1".to_owned());
    let glimpse = command(&folder, &[], &[]);
    let status = Command::new(Path::new(&environment).join("bin/python"))
        .arg(folder.join(script))
        .arg("--node")
        .arg(glimpse.as_std().get_program())
        .args(["--seed", seed.as_str()])
        .status();
    assert!(status.unwrap().success(), "GLIMPSE_LIBRARIES_SEED={seed}");
}

#[test]
#[ignore = "needs openstacksdk: cargo xtask test --stage differential"]
fn clouds_yaml_parsing_matches_openstacksdk() {
    compare("compare_clouds.py");
}

#[test]
#[ignore = "needs oslo.policy: cargo xtask test --stage differential"]
fn policy_parsing_matches_oslo_policy() {
    compare("compare_policy.py");
}

#[test]
#[ignore = "needs oslo.config: cargo xtask test --stage differential"]
fn glance_config_parsing_matches_oslo_config() {
    compare("compare_glance_conf.py");
}
