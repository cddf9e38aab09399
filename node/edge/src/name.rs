//! The name by which operators tell an edge from others. No stored data, certificate or site membership depends on it.

use glimpse_config::Config;

/// Returns `node.name`, or the host's name if that key has its default. An unusual port is added to the host's name,
/// because a host may run several edges.
pub(crate) fn edge_name(config: &Config) -> String {
    let (defaults, host) = (Config::default(), host_name());
    if config.node.name != defaults.node.name || host.is_empty() {
        return config.node.name.clone();
    }
    match api_port(config) {
        Some(port) if Some(port) != api_port(&defaults) => format!("{host}:{port}"),
        _ => host,
    }
}

fn api_port(config: &Config) -> Option<&str> {
    config.api.listen.rsplit_once(':').map(|(_, port)| port)
}

/// Returns the host's name, which is empty if it is unknown.
pub(crate) fn host_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    host.trim().to_owned()
}
