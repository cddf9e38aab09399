//! Tests that need FUSE, root, qemu-img, QEMU or Nova: the mounts, and Nova's image cache as an edge fills it.
//!
//! Stages `nova-mount`, `nova-guests` and `nova-sequences` run them, except for `upgrade`. Only the modules of
//! `nova-guests` (`ops/xtask/src/nova.rs`) get Nova and QEMU.

mod access;
mod blocks;
mod boots;
mod cache_manager;
mod completion;
mod compute;
mod converted;
mod denials;
mod gateway;
mod guest;
mod holds;
mod host;
mod kills;
mod large_disks;
mod lazy;
mod leave;
mod mount;
mod offers;
mod outages;
mod page_cache;
mod qcow2;
mod sequences;
mod settings;
mod site;
mod slow_disk;
mod standby;
mod tenants;
mod upgrade;

use std::path::{Path, PathBuf};

/// Returns the path in an environment variable that the stage sets.
fn path_from_env(variable: &str) -> PathBuf {
    let Some(path) = std::env::var_os(variable) else {
        panic!("{variable} is not set: run `cargo xtask test --stage nova`");
    };
    path.into()
}

/// Returns the path of a file in `scripts`.
fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/nova/scripts")
        .join(name)
}
