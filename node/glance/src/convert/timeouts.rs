//! Carries over the timeouts that an operator has raised for Glance or uWSGI. Several options can govern one key, so
//! the longest applies. None lowers a key, and none is reported as lost, which would prevent a start.

use std::time::Duration;

use glimpse_base::values::parse_duration;
use glimpse_config::Config;

use super::{
    draft::{Draft, format_group_and_option},
    ini::DEFAULT,
    options::Options,
    types::parse_integer,
};

/// The longest timeout in seconds, which also stands for an unlimited one. The kernel refuses a
/// `limits.slow_client_timeout` of more than 24 days.
const MAX_SECONDS: u64 = 86_400;

/// The `worker-reload-mercy` that Kolla-Ansible and OpenStack-Helm write. Their containers are killed sooner, so a node
/// that waited this long for downloads would not stop cleanly.
const USUAL_RELOAD_MERCY: u64 = 80;

/// The default of oslo.service's `graceful_shutdown_timeout`.
const USUAL_SHUTDOWN_TIMEOUT: u64 = 60;

/// The default of SQLAlchemy's `pool_timeout`.
const USUAL_POOL_TIMEOUT: u64 = 30;

/// What a timeout limits.
#[derive(Clone, Copy)]
pub(super) enum Wait {
    /// A client's pause in an upload or download.
    Transfer,
    /// The time until a connection's next request.
    Request,
    Shutdown,
    Keystone,
    KeyManager,
    Database,
}

impl Wait {
    /// Returns the keys that limit this wait, with their defaults.
    fn keys(self) -> Vec<(&'static str, Duration)> {
        let config = Config::default();
        let limits = &config.limits;
        match self {
            Self::Transfer => vec![
                ("limits.upload_idle_timeout", limits.upload_idle_timeout),
                ("limits.slow_client_timeout", limits.slow_client_timeout),
            ],
            Self::Request => vec![("limits.header_timeout", limits.header_timeout)],
            Self::Shutdown => vec![("limits.drain_timeout", limits.drain_timeout)],
            Self::Keystone => vec![("auth.keystone.timeout", config.auth.keystone.timeout)],
            Self::KeyManager => vec![("key_manager.timeout", config.key_manager.timeout)],
            Self::Database => vec![("registry.timeout", config.registry.timeout)],
        }
    }
}

/// Converts the timeouts in Glance's own files, and removes those that nothing else converts.
pub(super) fn convert_glance_timeouts(options: &mut Options, draft: &mut Draft) {
    for (name, wait, usual) in [
        ("client_socket_timeout", Wait::Transfer, 0),
        (
            "graceful_shutdown_timeout",
            Wait::Shutdown,
            USUAL_SHUTDOWN_TIMEOUT,
        ),
    ] {
        // For these two, 0 means no limit.
        if options
            .get(DEFAULT, name)
            .as_deref()
            .and_then(parse_integer)
            == Some(0)
        {
            options.set(DEFAULT, name, &MAX_SECONDS.to_string());
        }
        take_timeout(options, (DEFAULT, name), wait, usual, draft);
    }
    take_timeout(options, ("barbican", "timeout"), Wait::KeyManager, 0, draft);
    take_timeout(
        options,
        ("database", "pool_timeout"),
        Wait::Database,
        USUAL_POOL_TIMEOUT,
        draft,
    );
    if options.is_true(DEFAULT, "use_keystone_limits") {
        take_timeout(options, ("oslo_limit", "timeout"), Wait::Keystone, 0, draft);
    }

    // Despite its name, this option limits the whole call. The table converts it for the connection.
    let (group, name) = ("keystone_authtoken", "http_connect_timeout");
    if let Some(seconds) = options.get(group, name).as_deref().and_then(parse_seconds) {
        raise_keys(
            Wait::Keystone,
            seconds,
            &format_group_and_option(group, name),
            draft,
        );
    }
}

fn take_timeout(
    options: &mut Options,
    (group, name): (&str, &str),
    wait: Wait,
    usual: u64,
    draft: &mut Draft,
) {
    if let Some(value) = options.get_non_empty(group, name) {
        convert_timeout(
            &value,
            wait,
            usual,
            &format_group_and_option(group, name),
            draft,
        );
    }
    options.remove(group, name);
}

/// Converts an option of uWSGI if it is a timeout.
pub(super) fn convert_uwsgi_timeout(name: &str, value: &str, source: &str, draft: &mut Draft) {
    match name {
        "socket-timeout" | "http-timeout" | "chunked-input-timeout" => {
            convert_timeout(value, Wait::Transfer, 0, source, draft);
        }
        "http-headers-timeout" => convert_timeout(value, Wait::Request, 0, source, draft),
        // This is a switch, unless it is a number of seconds.
        "http-keepalive" if parse_seconds(value).is_some() => {
            convert_timeout(value, Wait::Request, 0, source, draft);
        }
        "worker-reload-mercy" | "reload-mercy" => {
            convert_timeout(value, Wait::Shutdown, USUAL_RELOAD_MERCY, source, draft);
        }
        "harakiri" => draft.report_dropped_option(
            source,
            "a transfer may take any time while it makes progress",
        ),
        _ if name.ends_with("-timeout") => {
            draft.report_dropped_option(source, "the node has no such timeout");
        }
        _ => {}
    }
}

/// Raises the keys of `wait` to `value` seconds. A value up to `usual` was not raised by the operator.
pub(super) fn convert_timeout(
    value: &str,
    wait: Wait,
    usual: u64,
    source: &str,
    draft: &mut Draft,
) {
    let keys = wait.keys();
    let names = Vec::from_iter(keys.iter().map(|(key, _)| *key)).join(" and ");
    let Some(seconds) = parse_seconds(value) else {
        let why = format!("is not a number of seconds; set {names} instead");
        return draft.report_dropped_option(source, why);
    };
    if keys.iter().all(|(_, default)| seconds <= default.as_secs()) {
        return;
    }

    if seconds <= usual {
        let why = format!("only a value above {usual} raises {names}");
        draft.report_dropped_option(source, why);
    } else {
        raise_keys(wait, seconds, source, draft);
        draft.report_note(source, format!("raises {names}, to at most one day"));
    }
}

fn raise_keys(wait: Wait, seconds: u64, source: &str, draft: &mut Draft) {
    for (key, default) in wait.keys() {
        let current = draft
            .get_string(key)
            .and_then(|text| parse_duration(text).ok());
        if seconds > current.unwrap_or(default).as_secs() {
            draft.set(key, format!("{seconds}s"), source);
        }
    }
    // Glance has no minimum rate, and several pauses that it allows could together fall below the node's.
    if matches!(wait, Wait::Transfer) {
        draft.set("limits.upload_min_rate", "0B", source);
    }
}

/// Parses a number of seconds. Some options allow a fraction, which is left out.
fn parse_seconds(value: &str) -> Option<u64> {
    let whole = value.split_once('.').map_or(value, |(whole, _)| whole);
    let seconds = u64::try_from(parse_integer(whole)?).ok()?;
    Some(seconds.min(MAX_SECONDS))
}
