//! Finds the configuration files that the packages install, for a command that was given none.
//!
//! A packaged file is used only where the built-in settings lead to no node. Installing a package therefore never
//! redirects a command that works without it.

use std::{
    env,
    net::{TcpStream, ToSocketAddrs},
    path::Path,
    time::Duration,
};

use glimpse_config::Config;

use crate::{arguments::ConfigFile, output::print_message};

/// The configuration of `glimpse.service`.
pub const NODE_FILE: &str = "/etc/glimpse/glimpse.toml";

/// The configuration of `glimpse-edge.service`.
pub const EDGE_FILE: &str = "/etc/glimpse/edge.toml";

/// The timeout for testing whether a local address has a listener.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns `config` if the user chose it or it is usable. Otherwise returns the first usable configuration in `files`,
/// or else the first valid one, so that an error names the address at which the node should be.
pub fn find_usable_config(
    config: Config,
    files: &[&str],
    is_usable: fn(&Config) -> bool,
) -> Config {
    if !is_default_config(&config) {
        return config;
    }
    let load = |file: &&str| glimpse_glance::load_config(Some(Path::new(file)), []).ok();
    let packaged: Vec<Config> = files.iter().filter_map(load).collect();
    if packaged.is_empty() || is_usable(&config) {
        return config;
    }
    let index = packaged.iter().position(is_usable).unwrap_or(0);
    packaged.into_iter().nth(index).unwrap_or(config)
}

/// Returns the API URL of the node or edge on this machine. `config` is the configuration that the user chose, if any.
pub(crate) fn local_api_url(config: Config) -> String {
    let port = |config: &Config| Some(config.api.listen.rsplit_once(':')?.1.to_owned());
    let serves_tls = |config: &Config| config.api.tls.files().is_some() && api_is_listening(config);

    // A packaged node with TLS may be what accepts connections at the default address, and it refuses plain HTTP.
    let files = [NODE_FILE, EDGE_FILE];
    let with_tls = find_usable_config(config.clone(), &files, serves_tls);
    let config = if port(&with_tls) == port(&config) && serves_tls(&with_tls) {
        with_tls
    } else {
        find_usable_config(config, &files, api_is_listening)
    };

    let listen = &config.api.listen;
    if config.api.tls.files().is_none() {
        return format!("http://{listen}");
    }
    format!(
        "https://{}",
        by_host_name(listen).as_ref().unwrap_or(listen)
    )
}

/// Replaces a wildcard address, which no certificate lists, with this machine's name if that reaches the listener.
fn by_host_name(listen: &str) -> Option<String> {
    let address: std::net::SocketAddr = listen.parse().ok()?;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let named = format!("{}:{}", host.trim(), address.port());
    (address.ip().is_unspecified() && is_listening(&named)).then_some(named)
}

/// Returns true if the admin address of `config` accepts connections.
pub fn admin_is_listening(config: &Config) -> bool {
    is_listening(&config.admin.listen)
}

/// Returns true if the API address of `config` accepts connections.
pub(crate) fn api_is_listening(config: &Config) -> bool {
    is_listening(&config.api.listen)
}

fn is_listening(address: &impl ToSocketAddrs) -> bool {
    let mut addresses = address.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

fn is_default_config(config: &Config) -> bool {
    config.file.is_none() && config.overrides.is_empty()
}

/// Returns true if `file` exists, and the default data directory is either absent or the one that `file` names.
fn should_use_packaged_config(file: &Path, default_data_dir: &Path) -> bool {
    let Ok(existing) = default_data_dir.canonicalize() else {
        return file.exists();
    };
    glimpse_glance::load_without_cluster_ca(Some(file), [])
        .is_ok_and(|config| config.node.data_dir.canonicalize().ok() == Some(existing))
}

impl ConfigFile {
    /// Selects the packaged node, unless the user chose a configuration or the current directory has another node.
    pub fn or_packaged_config(&self) -> Self {
        let packaged = || self.defaults_to_packaged_config().then(|| NODE_FILE.into());
        Self {
            config: self.path().or_else(packaged),
        }
    }

    /// Points out the packaged file to the user of a command that works with the built-in settings.
    pub fn print_packaged_config_hint(&self) {
        if self.defaults_to_packaged_config() {
            print_message(&format!(
                "using the built-in settings; to use {NODE_FILE}, pass --config or set GLIMPSE_CONFIG"
            ));
        }
    }

    fn defaults_to_packaged_config(&self) -> bool {
        self.path().is_none()
            && glimpse_glance::load_config(None, env::vars_os()).is_ok_and(|config| {
                is_default_config(&config)
                    && should_use_packaged_config(Path::new(NODE_FILE), &config.node.data_dir)
            })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn packaged_config_replaces_only_unusable_default_config() {
        let folder = tempfile::tempdir().unwrap();
        let paths = ["absent", "first", "second"].map(|name| folder.path().join(name));
        fs::write(&paths[1], "node.name = 'first'").unwrap();
        fs::write(&paths[2], "node.name = 'second'").unwrap();
        let files = paths.each_ref().map(|path| path.to_str().unwrap());
        let defaults = || glimpse_glance::load_config(None, []).unwrap();
        let is_second = |config: &Config| config.node.name == "second";

        assert_eq!(find_usable_config(defaults(), &files, |_| true).file, None);
        assert_eq!(
            find_usable_config(defaults(), &files[..1], |_| false).file,
            None
        );
        assert_eq!(
            find_usable_config(defaults(), &files, is_second).node.name,
            "second"
        );
        assert_eq!(
            find_usable_config(defaults(), &files, |_| false).node.name,
            "first"
        );
        let named = glimpse_glance::load_config(Some(paths[1].as_path()), []).unwrap();
        assert_eq!(
            find_usable_config(named, &files, is_second).node.name,
            "first"
        );
        let variables = [("GLIMPSE_NODE__NAME".into(), "mine".into())];
        let overridden = glimpse_glance::load_config(None, variables).unwrap();
        assert_eq!(
            find_usable_config(overridden, &files, is_second).node.name,
            "mine"
        );
    }

    #[test]
    fn packaged_config_is_ignored_for_other_data_dir() {
        let folder = tempfile::tempdir().unwrap();
        let [file, own, other] = ["file", "own", "other"].map(|name| folder.path().join(name));
        assert!(!should_use_packaged_config(&file, &other));
        fs::write(&file, format!("node.data_dir = '{}'", own.display())).unwrap();
        assert!(should_use_packaged_config(&file, &other));
        fs::create_dir(&own).unwrap();
        fs::create_dir(&other).unwrap();
        assert!(should_use_packaged_config(&file, &own));
        assert!(!should_use_packaged_config(&file, &other));
    }
}
