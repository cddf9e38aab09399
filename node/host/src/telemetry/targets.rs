//! Translates the log targets of release 8c8fe7e, in which the whole node was the crate `glimpse_node`.
//!
//! A target is a module path. Operators' `log.level` settings may name the old paths, so each such directive is also
//! applied to the modules that hold the code today.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// The crates that `glimpse_node` was split into, and their modules that had another parent. Each is listed with its old
/// path below `glimpse_node::`.
const MOVED: &[(&str, &str)] = &[
    ("glimpse_api", "api"),
    ("glimpse_auth", "auth"),
    ("glimpse_auth::key_manager", "key_manager"),
    ("glimpse_auth::keystone", "keystone"),
    ("glimpse_auth::policy", "policy"),
    ("glimpse_auth::quotas", "quotas"),
    ("glimpse_auth::signatures", "signatures"),
    ("glimpse_auth::tokens", "auth::keystone"),
    ("glimpse_cli", "cli"),
    ("glimpse_client", "client"),
    ("glimpse_client::replicate", "replicate"),
    ("glimpse_cluster", "cluster"),
    ("glimpse_config", "config"),
    ("glimpse_config::peer_tls", "cluster::tls"),
    ("glimpse_data", "data"),
    ("glimpse_data::key_deletion", "workers::purger::secrets"),
    ("glimpse_data::peers::answering", "cluster::answering"),
    ("glimpse_data::stores", "stores"),
    ("glimpse_data::stores::objects", "data::objects"),
    ("glimpse_data::stores::places", "data::places"),
    ("glimpse_data::stores::quarantine", "data::quarantine"),
    ("glimpse_data::stores::references", "data::references"),
    ("glimpse_edge", "edge"),
    ("glimpse_edge::nbd", "nbd"),
    ("glimpse_edge::nbd_exports", "edge::nbd"),
    ("glimpse_format", "format"),
    ("glimpse_host::clock", "clock"),
    ("glimpse_host::data_dir", "data_dir"),
    ("glimpse_host::metrics", "metrics"),
    ("glimpse_host::overload", "overload"),
    ("glimpse_host::telemetry", "telemetry"),
    ("glimpse_host::tls", "tls"),
    ("glimpse_http", "http"),
    ("glimpse_http::access", "api::access"),
    ("glimpse_http::error", "api::error"),
    ("glimpse_http::outbound", "outbound"),
    ("glimpse_http::serve", "serve"),
    ("glimpse_protocol", "data"),
    ("glimpse_workers", "workers"),
    ("glimpse_workers::jobs", "jobs"),
];

/// Adds a directive for each moved module, with the level that `filter` gives the module's old path. A directive that
/// names the new path takes precedence.
pub(super) fn with_moved_modules(filter: Targets) -> Targets {
    if !filter
        .iter()
        .any(|(target, _)| target.starts_with("glimpse_node"))
    {
        return filter;
    }
    let mut translated = filter.clone();
    for &(new, old) in MOVED {
        let old = format!("glimpse_node::{old}");
        let covering = filter.iter().filter(|(target, _)| old.starts_with(target));
        let level = covering
            .max_by_key(|(target, _)| target.len())
            .map(|(_, level)| level);
        let level = level.or(filter.default_level()).unwrap_or(LevelFilter::OFF);
        let names_new = |target: &str| new.starts_with(target) && !old.starts_with(target);
        if !filter.iter().any(|(target, _)| names_new(target)) {
            translated = translated.with_target(new, level);
        }
        for (target, level) in &filter {
            if let Some(below) = target
                .strip_prefix(&old)
                .filter(|rest| rest.starts_with("::"))
            {
                translated = translated.with_target(format!("{new}{below}"), level);
            }
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use crate::telemetry::parse_level;

    #[test]
    fn an_old_target_selects_the_code_that_it_selected_in_the_release() {
        for (setting, target, expected) in [
            ("info,glimpse_node=debug", "glimpse_edge::run", true),
            ("info,glimpse_node=debug", "glimpse_cache", false),
            ("info,glimpse_node::api=debug", "glimpse_api::layers", true),
            ("info,glimpse_node::api=debug", "glimpse_data", false),
            (
                "info,glimpse_node::auth=debug",
                "glimpse_auth::tokens",
                true,
            ),
            (
                "info,glimpse_node::auth=debug",
                "glimpse_auth::policy",
                false,
            ),
            ("debug,glimpse_node::auth=off", "glimpse_auth::policy", true),
            (
                "glimpse_node=debug,glimpse_node::jobs=off",
                "glimpse_workers::jobs",
                false,
            ),
            (
                "glimpse_node::workers::reaper=debug",
                "glimpse_workers::reaper",
                true,
            ),
            (
                "glimpse_node::workers::reaper=debug",
                "glimpse_workers::purger",
                false,
            ),
            (
                "glimpse_node=info,glimpse_auth=debug",
                "glimpse_auth::policy",
                true,
            ),
        ] {
            let selected = parse_level(setting)
                .unwrap()
                .would_enable(target, &Level::DEBUG);
            assert_eq!(selected, expected, "{setting}: {target}");
        }
    }
}
