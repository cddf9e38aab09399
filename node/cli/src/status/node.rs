//! Formats a node's status for people. `-o json` has every field.

use std::time::Duration;

use indicatif::HumanDuration;
use serde_json::Value;

use crate::{
    json::{items, text, u64_or_zero},
    output::{append_cause, format_columns},
};

pub(super) fn format_node_status(status: &Value) -> String {
    let mut rows = Vec::new();
    let mut row = |name: &str, value: String| rows.push(vec![name.to_owned(), value]);

    row("name", text(&status["name"]).to_owned());
    row("version", text(&status["version"]).to_owned());
    if let Some(commit) = status["commit"].as_str() {
        row("commit", commit.to_owned());
    }
    row(
        "feature level",
        format_count_or_unknown(&status["feature_level"]),
    );
    row("ready", status["ready"].to_string());
    for cause in items(&status["not_ready"]) {
        row("not ready", text(cause).to_owned());
    }
    let uptime = Duration::from_secs(u64_or_zero(&status["uptime_seconds"]));
    row("uptime", HumanDuration(uptime).to_string());
    row("api", text(&status["api"]).to_owned());
    row("data directory", text(&status["data_dir"]).to_owned());

    row(
        "images",
        format_count_or_unknown(&status["registry"]["images"]),
    );
    for (key, name) in [
        ("lost", "lost images"),
        ("unavailable", "unavailable images"),
        ("short_of_reachable_copies", "short of copies"),
    ] {
        if status["images"]["current"] == false {
            row(
                name,
                "unknown; `glimpse doctor copies` counts now".to_owned(),
            );
        } else if status["images"][key] != 0 {
            row(name, format_count_or_unknown(&status["images"][key]));
        }
    }
    if status["images"]["current"] == false {
        row(
            "copies",
            "unknown: the replicator has no current count".to_owned(),
        );
    }

    let cluster = &status["cluster"];
    if cluster["quorum"].is_object() {
        row("cluster", format_quorum(status));
    }
    for (name, peer) in cluster["peers"].as_object().into_iter().flatten() {
        row("peer", format_peer_health(name, peer));
    }
    for name in items(&cluster["draining"]) {
        row("draining", text(name).to_owned());
    }

    row("cache", format_cache_stats(&status["cache"]));
    for name in ["connections", "uploads", "downloads"] {
        let limit = format_count_or_unknown(&status["load"][format!("max_{name}")]);
        row(
            name,
            format!(
                "{} of {limit}",
                format_count_or_unknown(&status["load"][name])
            ),
        );
    }

    for warning in items(&status["warnings"]) {
        row(
            "warning",
            append_cause(text(&warning["key"]), text(&warning["message"])),
        );
    }
    format_columns(&rows)
}

fn format_count_or_unknown(value: &Value) -> String {
    value
        .as_u64()
        .map_or("unknown".to_owned(), |count| count.to_string())
}

fn format_quorum(status: &Value) -> String {
    let leader = match u64_or_zero(&status["registry"]["leader"]) {
        0 => "no leader is known",
        id if status["raft_id"] == id => "this node is the leader",
        _ => "another node is the leader",
    };
    let [reachable, voters] = ["reachable", "voters"]
        .map(|key| format_count_or_unknown(&status["cluster"]["quorum"][key]));
    format!("{reachable} of {voters} voters reachable; {leader}")
}

fn format_peer_health(name: &str, peer: &Value) -> String {
    if peer["reachable"] != true {
        append_cause(&format!("{name} is unreachable"), text(&peer["error"]))
    } else if let Some(cause) = peer["not_serving"].as_str() {
        append_cause(&format!("{name} is not serving"), cause)
    } else if peer["far_behind"] == true {
        format!("{name} is far behind")
    } else {
        format!("{name} is up")
    }
}

fn format_cache_stats(cache: &Value) -> String {
    let [used, slots, hits, misses, corrupt] =
        ["used_slots", "slots", "hits", "misses", "corrupt"].map(|key| u64_or_zero(&cache[key]));
    let percent = |part: u64, whole: u64| part.saturating_mul(100).checked_div(whole);
    let mut line = match percent(used, slots) {
        Some(full) => format!("{full} % full"),
        None => "no disk cache".to_owned(),
    };
    if let Some(ratio) = percent(hits, hits.saturating_add(misses)) {
        line += &format!(", {ratio} % hits");
    }
    if corrupt > 0 {
        line += &format!(", {corrupt} corrupt chunks found");
    }
    line
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::format_node_status;

    #[test]
    fn status_shows_outdated_copy_counts_as_unknown() {
        for current in [true, false] {
            let text = format_node_status(&json!({"images": {"current": current}}));
            assert_eq!(text.contains("no current count"), !current, "{text}");
        }
    }
}
