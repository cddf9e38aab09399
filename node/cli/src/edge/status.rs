//! Formats an edge's status for `glimpse status` and `glimpse edge status`.

use std::time::Duration;

use indicatif::{BinaryBytes, HumanDuration};
use serde_json::Value;

use crate::{
    json::{items, text, u64_or_zero},
    output::{append_cause, format_columns},
};

pub(crate) fn is_edge_status(status: &Value) -> bool {
    status["edge"].is_object()
}

/// Adds `hit_ratio` to an edge's status: the fraction of served bytes that were already cached, or null if nothing has
/// been served.
pub(crate) fn add_hit_ratio(status: &mut Value) {
    if let Some(edge) = status.get_mut("edge").filter(|edge| edge.is_object()) {
        let hit = u64_or_zero(&edge["hit_bytes"]);
        let served = u64_or_zero(&edge["served_bytes"]);
        edge["hit_ratio"] = (served > 0).then(|| hit as f64 / served as f64).into();
    }
}

pub(crate) fn format_edge_status(status: &Value) -> String {
    let edge = &status["edge"];
    let link = &edge["link"];
    let site = &edge["site"];
    let mut rows = Vec::new();
    let mut row = |name: &str, value: String| rows.push(vec![name.to_owned(), value]);

    row("name", text(&status["name"]).to_owned());
    row("version", text(&status["version"]).to_owned());
    // Release a56125f0 and earlier report neither.
    if let Some(commit) = status["commit"].as_str() {
        row("commit", commit.to_owned());
    }
    if let Some(level) = status["feature_level"].as_u64() {
        row("feature level", level.to_string());
    }
    row("ready", status["ready"].to_string());
    for cause in items(&status["not_ready"]) {
        row("not ready", text(cause).to_owned());
    }

    for upstream in items(&edge["upstream"]) {
        row("upstream", format_server_health(upstream));
    }
    row("offline", format_offline_time(&edge["offline_seconds"]));
    let limit = match u64_or_zero(&link["rate"]) {
        0 => "no rate limit".to_owned(),
        rate => format!("at most {}/s", BinaryBytes(rate)),
    };
    let [now, max, waiting] =
        ["in_flight", "parallel", "waiting"].map(|key| u64_or_zero(&link[key]));
    let received = human_readable_byte_size(&link["bytes"]);
    row(
        "link",
        format!("{received} received, {limit}; {now} of {max} chunks in flight, {waiting} waiting"),
    );

    for peer in items(&site["peers"]) {
        row("peer", format_server_health(peer));
    }
    if items(&site["peers"]).next().is_some() {
        let received = human_readable_byte_size(&site["received_bytes"]);
        let sent = human_readable_byte_size(&site["sent_bytes"]);
        row("site", format!("{received} received, {sent} sent"));
    }

    let mut served = human_readable_byte_size(&edge["served_bytes"]).to_string();
    if edge["nova"].is_object() {
        // Guests read Nova's files without going through the edge.
        served += ", not counting reads of Nova's image cache";
    }
    row("served", served);
    let percent = |ratio: f64| format!("{:.1} % of bytes", ratio * 100.0);
    let hit_ratio = edge["hit_ratio"].as_f64();
    row("hit ratio", hit_ratio.map_or("-".to_owned(), percent));
    row(
        "saved",
        human_readable_byte_size(&edge["saved_bytes"]).to_string(),
    );

    row("images", u64_or_zero(&edge["images"]).to_string());
    row("authorizations", u64_or_zero(&edge["rights"]).to_string());
    let held = u64_or_zero(&edge["boot_sets_held"]);
    let known = u64_or_zero(&edge["boot_sets"]);
    row("boot sets", format!("{held} of {known} cached"));
    row("cache audit", format_audit_progress(&edge["cache_audit"]));
    row(
        "corrupt chunks",
        format!("{} dropped", u64_or_zero(&edge["corrupt_chunks"])),
    );

    for transfer in items(&edge["transfers"]) {
        let held = human_readable_byte_size(&transfer["held_bytes"]);
        let size = human_readable_byte_size(&transfer["size"]);
        let image = text(&transfer["image"]);
        row("transfer", format!("{image}: {held} of {size}"));
    }
    for (name, value) in nova_status_rows(&edge["nova"]) {
        row(name, value);
    }

    for warning in items(&status["warnings"]) {
        let key = text(&warning["key"]);
        let message = text(&warning["message"]);
        row("warning", format!("{key}: {message}"));
    }
    format_columns(&rows)
}

/// Returns the rows for `[edge.nova]`, or none if it is off.
fn nova_status_rows(nova: &Value) -> Vec<(&'static str, String)> {
    if !nova.is_object() {
        return Vec::new();
    }

    let used = human_readable_byte_size(&nova["disk_bytes"]);
    let budget = human_readable_byte_size(&nova["budget_bytes"]);
    let mount = if nova["mounted"] == true {
        "mounted"
    } else {
        "not mounted"
    };
    let mut rows = vec![(
        "nova",
        format!("{used} of {budget} used; the view is {mount}"),
    )];
    rows.extend(items(&nova["problems"]).map(|problem| ("nova problem", text(problem).to_owned())));

    for image in items(&nova["images"]) {
        let [id, name, state, reason] =
            ["id", "name", "state", "reason"].map(|key| text(&image[key]));
        let title = if name.is_empty() {
            id.to_owned()
        } else {
            format!("{id} ({name})")
        };
        let line = format!(
            "{title} {state}, {} on disk",
            human_readable_byte_size(&image["disk_bytes"])
        );
        rows.push(("nova image", append_cause(&line, reason)));
    }

    for boot in items(&nova["boots"]) {
        let started = jiff::Timestamp::from_second(u64_or_zero(&boot["started_at"]).cast_signed())
            .unwrap_or_default();
        let seconds = boot["waited_seconds"].as_f64().unwrap_or(0.0);
        let waited = human_readable_byte_size(&boot["waited_bytes"]);
        let image = text(&boot["image"]);
        rows.push((
            "nova boot",
            format!("{image} at {started:.0} waited {seconds:.1} s for {waited}"),
        ));
    }
    rows
}

fn format_server_health(server: &Value) -> String {
    let url = text(&server["url"]);
    if server["up"] == true {
        format!("{url} is up")
    } else {
        append_cause(&format!("{url} is down"), text(&server["cause"]))
    }
}

fn format_audit_progress(audit: &Value) -> String {
    if audit.is_null() {
        return "off".to_owned();
    }
    let keys = ["next_slot", "slots", "verified_chunks", "passes"];
    let [slot, slots, chunks, passes] = keys.map(|key| u64_or_zero(&audit[key]));
    let mut line = format!(
        "slot {slot} of {slots} in pass {}, {chunks} chunks verified",
        passes.saturating_add(1)
    );
    if let Some(time) = audit["last_pass"].as_str() {
        line += &format!("; the last pass ended at {time}");
    }
    if audit["too_slow"] == true {
        line += "; too slow, raise cache.audit_rate";
    }
    line
}

fn format_offline_time(seconds: &Value) -> String {
    let Some(time) = seconds.as_u64().map(Duration::from_secs) else {
        return "no".to_owned();
    };
    let since = jiff::Timestamp::now().checked_sub(time).unwrap_or_default();
    format!("since {since:.0} ({})", HumanDuration(time))
}

fn human_readable_byte_size(value: &Value) -> BinaryBytes {
    BinaryBytes(u64_or_zero(value))
}
