//! Translates the log targets of release 8c8fe7e, in which the whole node was the crate `glimpse_node`.
//!
//! A target is a module path. Operators' `log.level` settings may name the old paths, so each such directive is also
//! applied to the modules that hold the code today.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// The current path of each module that logs and has moved, paired with its path in release 8c8fe7e. An entry also
/// covers the module's submodules.
#[rustfmt::skip]
const MOVED: &[(&str, &str)] = &[
    ("glimpse_api", "glimpse_node::api"),
    ("glimpse_api::cache::fan_out", "glimpse_node::api::cache::everywhere"),
    ("glimpse_api::images::location_access", "glimpse_node::api::namer"),
    ("glimpse_api::transfer::chunks", "glimpse_node::api::chunks"),
    ("glimpse_api::transfer::image_data", "glimpse_node::api::image_data"),
    ("glimpse_api::transfer::resumable", "glimpse_node::api::resumable"),
    ("glimpse_auth", "glimpse_node::auth"),
    ("glimpse_auth::keystone", "glimpse_node::keystone"),
    ("glimpse_auth::policy", "glimpse_node::policy"),
    ("glimpse_auth::reload", "glimpse_node::reload"),
    ("glimpse_cache::cache::fill_task", "glimpse_cache::cache::work"),
    ("glimpse_cli", "glimpse_node::cli"),
    ("glimpse_client", "glimpse_node::client"),
    ("glimpse_cluster", "glimpse_node::cluster"),
    ("glimpse_cluster::handler", "glimpse_node::cluster::answering"),
    ("glimpse_cluster::listener", "glimpse_node::cluster::listening"),
    ("glimpse_cluster::membership_controller", "glimpse_node::cluster::steward"),
    ("glimpse_cluster::peer_client", "glimpse_node::cluster::calls"),
    ("glimpse_cluster::raft_sender", "glimpse_node::cluster::sending"),
    ("glimpse_config", "glimpse_node::config"),
    ("glimpse_config::peer_tls", "glimpse_node::cluster::tls"),
    ("glimpse_data", "glimpse_node::data"),
    ("glimpse_data::cached::tracker", "glimpse_node::data::cached"),
    ("glimpse_data::download::open", "glimpse_node::api::image_data"),
    ("glimpse_data::download::peer_manifests", "glimpse_node::data::borrow"),
    ("glimpse_data::download::source", "glimpse_node::data::source"),
    ("glimpse_data::download::trusted", "glimpse_node::data::straight"),
    ("glimpse_data::key_deletion", "glimpse_node::workers::purger::secrets"),
    ("glimpse_data::manifests::external", "glimpse_node::data::learn"),
    ("glimpse_data::manifests::pass", "glimpse_node::data::pass"),
    ("glimpse_data::peers", "glimpse_node::data::once"),
    ("glimpse_data::peers::chunk_server", "glimpse_node::data::once::chunks"),
    ("glimpse_data::peers::digest_stream", "glimpse_node::data::once::readings"),
    ("glimpse_data::peers::peer_server", "glimpse_node::cluster::answering"),
    ("glimpse_data::stores", "glimpse_node::stores"),
    ("glimpse_data::stores::clustered", "glimpse_node::stores::elsewhere"),
    ("glimpse_data::stores::location_repair", "glimpse_node::stores::healing"),
    ("glimpse_data::stores::objects", "glimpse_node::data::objects"),
    ("glimpse_data::upload::dead_upload", "glimpse_node::data::upload::resolve"),
    ("glimpse_data::upload::parts", "glimpse_node::data::parts"),
    ("glimpse_data::upload::staging", "glimpse_node::data::staging"),
    ("glimpse_edge", "glimpse_node::edge"),
    ("glimpse_edge::account", "glimpse_node::edge::nbd"),
    ("glimpse_edge::authorization", "glimpse_node::edge::rights"),
    ("glimpse_edge::data::verification", "glimpse_node::edge::data::proof"),
    ("glimpse_edge::grants", "glimpse_node::edge::rights"),
    ("glimpse_edge::nbd", "glimpse_node::nbd"),
    ("glimpse_edge::nbd_exports", "glimpse_node::edge::nbd"),
    ("glimpse_edge::persistence", "glimpse_node::edge::keeper"),
    ("glimpse_format", "glimpse_node::format"),
    ("glimpse_host::cache_audit", "glimpse_node::workers::cache_auditor"),
    ("glimpse_host::clock", "glimpse_node::clock"),
    ("glimpse_host::data_dir", "glimpse_node::data_dir"),
    ("glimpse_host::faults", "glimpse_node::faults"),
    ("glimpse_host::overload", "glimpse_node::overload"),
    ("glimpse_host::qemu_img", "glimpse_node::jobs::convert"),
    ("glimpse_host::telemetry", "glimpse_node::telemetry"),
    ("glimpse_host::tls", "glimpse_node::tls"),
    ("glimpse_http", "glimpse_node::http"),
    ("glimpse_http::error", "glimpse_node::api::error"),
    ("glimpse_http::outbound", "glimpse_node::outbound"),
    ("glimpse_http::serve", "glimpse_node::serve"),
    ("glimpse_http::serve::running", "glimpse_node::node"),
    ("glimpse_node::migration", "glimpse_node::moving"),
    ("glimpse_notify", "glimpse_node::notify"),
    ("glimpse_protocol", "glimpse_node::data"),
    ("glimpse_sql::backend", "glimpse_sql::home"),
    ("glimpse_store::file::free_space", "glimpse_store::file::room"),
    ("glimpse_workers", "glimpse_node::workers"),
    ("glimpse_workers::copies", "glimpse_node::workers"),
    ("glimpse_workers::copies::heartbeat", "glimpse_node::workers::roster"),
    ("glimpse_workers::framework", "glimpse_node::workers"),
    ("glimpse_workers::jobs", "glimpse_node::jobs"),
    ("glimpse_workers::jobs::rollback", "glimpse_node::jobs::undo"),
    ("glimpse_workers::reaper::store_scan", "glimpse_node::workers::reaper::census"),
    ("glimpse_workers::site_replicator::image_sync", "glimpse_node::workers::site_replicator::act"),
];

/// Adds a directive for each moved module, with the level that `filter` gives the module's old path. A directive that
/// names the new path takes precedence.
pub(super) fn translate_old_log_targets(filter: Targets) -> Targets {
    if !filter
        .iter()
        .any(|(target, _)| target.starts_with("glimpse"))
    {
        return filter;
    }
    let mut translated = filter.clone();
    for &(new, old) in MOVED {
        let covering = filter.iter().filter(|(target, _)| old.starts_with(target));
        let level = covering
            .max_by_key(|(target, _)| target.len())
            .map(|(_, level)| level);
        let level = level.or(filter.default_level()).unwrap_or(LevelFilter::OFF);
        let is_named = |path: &str| {
            let mut targets = filter.iter().map(|(target, _)| target);
            targets.any(|target| path.starts_with(target) && !old.starts_with(target))
        };
        if !is_named(new) {
            translated = translated.with_target(new, level);
        }
        for (target, level) in &filter {
            if let Some(below) = target
                .strip_prefix(old)
                .filter(|rest| rest.starts_with("::"))
            {
                let path = format!("{new}{below}");
                if !is_named(&path) {
                    translated = translated.with_target(path, level);
                }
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
    fn old_log_targets_select_moved_modules() {
        for (setting, target, expected) in [
            ("info,glimpse_node=debug", "glimpse_edge::run", true),
            ("info,glimpse_node=debug", "glimpse_cache", false),
            (
                "glimpse_node::workers::roster=debug",
                "glimpse_workers::copies::heartbeat",
                true,
            ),
            (
                "glimpse_node::workers::cache_auditor=debug",
                "glimpse_host::cache_audit",
                true,
            ),
            ("glimpse_node::reload=debug", "glimpse_auth::reload", true),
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
            (
                "info,glimpse_node::cluster::steward=debug",
                "glimpse_cluster::membership_controller",
                true,
            ),
            (
                "info,glimpse_node::moving=debug",
                "glimpse_node::migration::import",
                true,
            ),
            (
                "info,glimpse_node::node=debug",
                "glimpse_node::migration::import",
                false,
            ),
            (
                "glimpse_node::api=debug",
                "glimpse_data::download::open",
                true,
            ),
            (
                "glimpse_node::workers::reaper=debug,glimpse_workers::reaper=off",
                "glimpse_workers::reaper",
                false,
            ),
        ] {
            let selected = parse_level(setting)
                .unwrap()
                .would_enable(target, &Level::DEBUG);
            assert_eq!(selected, expected, "{setting}: {target}");
        }
    }
}
