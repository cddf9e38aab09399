//! Locates the `glimpse` binary under test and prepares the environment in which it runs.

use std::{path::PathBuf, process::Command};

pub(crate) fn binary() -> PathBuf {
    let Some(path) = std::env::var_os("GLIMPSE_BIN") else {
        panic!(
            "GLIMPSE_BIN is not set: it names the glimpse binary under test. \
             Run `cargo xtask test --stage api`, or build the node and set it."
        );
    };
    let path = PathBuf::from(path);
    assert!(
        path.is_file(),
        "GLIMPSE_BIN names {}, which is not a file",
        path.display()
    );
    path
}

/// Returns the binary of the last release, which stage `upgrade` builds and names in `GLIMPSE_BEFORE`.
pub fn earlier_binary() -> PathBuf {
    let path = std::env::var_os("GLIMPSE_BEFORE");
    path.expect("GLIMPSE_BEFORE is not set: run `cargo xtask test --stage upgrade`")
        .into()
}

/// Removes `GLIMPSE_*` and `OS_*` variables from a command's environment. `glimpse` would reject the harness's
/// variables as unknown configuration overrides, and would use OpenStack credentials to log in to a real cloud. A
/// node on Glance's files would also use this machine's proxies and CA bundle.
pub(crate) fn clean_environment(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        let is_for_http = text.to_lowercase().ends_with("_proxy") || text.ends_with("_CA_BUNDLE");
        if text.starts_with("GLIMPSE_") || text.starts_with("OS_") || is_for_http {
            command.env_remove(name);
        }
    }
    command
}
