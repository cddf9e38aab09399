//! Formats an edge's status for `glimpse status` and `glimpse edge status`.

use std::{collections::BTreeMap, time::Duration};

use glimpse_protocol::reports::{
    edge::{
        AuditStatus, EdgeDetails, EdgeStatus, LinkStatus, NovaStatus, OfflineStatus, ServerHealth,
        SharingStatus,
    },
    status::Outlook,
};
use indicatif::{BinaryBytes, HumanDuration};

use crate::output::{append_cause, format_columns};

/// The most rows for Nova's images in one state. An edge can offer tens of thousands.
const MAX_IMAGES_PER_STATE: usize = 100;

/// Returns the fraction of served bytes that were already cached, or `None` if nothing has been served.
pub(crate) fn hit_ratio(edge: &EdgeDetails) -> Option<f64> {
    (edge.served_bytes > 0).then(|| edge.hit_bytes as f64 / edge.served_bytes as f64)
}

pub(crate) fn format_edge_status(status: &EdgeStatus) -> String {
    let edge = &status.edge;
    let mut rows = Vec::new();
    let mut row = |name: &str, value: String| rows.push(vec![name.to_owned(), value]);

    row("name", status.name.clone());
    row("version", status.version.clone());
    if let Some(commit) = &status.commit {
        row("commit", commit.clone());
    }
    if let Some(level) = status.feature_level {
        row("feature level", level.to_string());
    }
    row("ready", status.not_ready.is_empty().to_string());
    for cause in &status.not_ready {
        row("not ready", cause.clone());
    }
    row(
        "service",
        match &edge.downloads {
            None => "unknown".to_owned(),
            Some(Outlook::Work) => "downloads work".to_owned(),
            Some(Outlook::MayFail(cause)) => format!("downloads may fail: {cause}"),
            Some(Outlook::Fail(cause)) => format!("downloads fail: {cause}"),
        },
    );

    for upstream in &edge.upstream {
        row("upstream", format_server_health(upstream));
    }
    row("offline", format_offline_time(edge.offline_seconds));
    for (name, value) in edge.offline.iter().flat_map(offline_status_rows) {
        row(name, value);
    }
    row("link", format_link(&edge.link));

    for peer in &edge.site.peers {
        row("peer", format_server_health(peer));
    }
    if !edge.site.peers.is_empty() {
        let received = BinaryBytes(edge.site.received_bytes);
        let sent = BinaryBytes(edge.site.sent_bytes);
        row("site", format!("{received} received, {sent} sent"));
    }
    if let Some(sharing) = &edge.sharing {
        row("sharing", format_sharing(sharing));
        row("from peers", format_bytes_from_peers(edge));
        row("to peers", BinaryBytes(edge.site.sent_bytes).to_string());
    }
    for problem in &edge.site.problems {
        row("peer problem", problem.clone());
    }

    let mut served = BinaryBytes(edge.served_bytes).to_string();
    if edge.nova.is_some() {
        // Guests read Nova's files without going through the edge.
        served += ", not counting reads of Nova's image cache";
    }
    row("served", served);
    let percent = hit_ratio(edge).map(|ratio| format!("{:.1} % of bytes", ratio * 100.0));
    row("hit ratio", percent.unwrap_or("-".to_owned()));
    row("saved", BinaryBytes(edge.saved_bytes).to_string());

    row("images", edge.images.to_string());
    row("authorizations", edge.rights.to_string());
    row(
        "boot sets",
        format!("{} of {} cached", edge.boot_sets_held, edge.boot_sets),
    );
    let audit = edge.cache_audit.as_ref().map(format_audit_progress);
    row("cache audit", audit.unwrap_or("off".to_owned()));
    let corrupt = edge.corrupt_chunks.map(|count| format!("{count} dropped"));
    row("corrupt chunks", corrupt.unwrap_or("unknown".to_owned()));

    for transfer in &edge.transfers {
        let held = BinaryBytes(transfer.held_bytes);
        let size = BinaryBytes(transfer.size);
        row("transfer", format!("{}: {held} of {size}", transfer.image));
    }
    for (name, value) in edge.nova.iter().flat_map(nova_status_rows) {
        row(name, value);
    }

    for warning in &status.warnings {
        row("warning", format!("{}: {}", warning.key, warning.message));
    }
    format_columns(&rows)
}

/// Returns the rows that say what an offline edge can serve.
fn offline_status_rows(offline: &OfflineStatus) -> Vec<(&'static str, String)> {
    let mut rows = vec![("can serve", offline.summary.clone())];
    for image in &offline.images {
        let title = format_image_title(&image.id, image.name.as_deref().unwrap_or_default());
        let (cached, all) = (image.cached_chunks, image.data_chunks);
        let mut line = format!("{title}: {cached} of {all} chunks cached");
        for access in &image.access {
            let until = jiff::Timestamp::from_second(access.until.cast_signed());
            let until = until.unwrap_or(jiff::Timestamp::MAX);
            line += &format!("; until {until:.0} for {}", access.callers);
        }
        if image.access.is_empty() {
            line += "; nobody is authorized";
        }
        rows.push(("offline image", line));
    }
    if let more @ 1.. = offline.image_count.saturating_sub(offline.images.len()) {
        rows.push((
            "not shown",
            format!("{more} of {} images", offline.image_count),
        ));
    }
    rows
}

fn format_image_title(id: &str, name: &str) -> String {
    if name.is_empty() {
        id.to_owned()
    } else {
        format!("{id} ({name})")
    }
}

/// Returns the rows for `[edge.nova]`.
fn nova_status_rows(nova: &NovaStatus) -> Vec<(&'static str, String)> {
    let used = BinaryBytes(nova.disk_bytes);
    let budget = BinaryBytes(nova.budget_bytes);
    let mount = if nova.mounted {
        "mounted"
    } else {
        "not mounted"
    };
    let mut rows = vec![(
        "nova",
        format!("{used} of {budget} used; the view is {mount}"),
    )];
    for problem in &nova.problems {
        rows.push(("nova problem", problem.clone()));
    }

    let mut counts = BTreeMap::<&str, usize>::new();
    for image in &nova.images {
        let count = counts.entry(&image.state).or_default();
        *count += 1;
        if *count > MAX_IMAGES_PER_STATE {
            continue;
        }
        let title = format_image_title(&image.id, &image.name);
        let on_disk = BinaryBytes(image.disk_bytes);
        let line = format!("{title} {}, {on_disk} on disk", image.state);
        let reason = image.reason.as_deref().unwrap_or_default();
        rows.push(("nova image", append_cause(&line, reason)));
    }
    for (state, count) in counts {
        if let more @ 1.. = count.saturating_sub(MAX_IMAGES_PER_STATE) {
            let line = format!("{more} more images are {state}; `-o json` lists all");
            rows.push(("not shown", line));
        }
    }

    for boot in &nova.boots {
        let started =
            jiff::Timestamp::from_second(boot.started_at.cast_signed()).unwrap_or_default();
        let seconds = boot.waited_seconds;
        let waited = BinaryBytes(boot.waited_bytes);
        let image = &boot.image;
        rows.push((
            "nova boot",
            format!("{image} at {started:.0} waited {seconds:.1} s for {waited}"),
        ));
    }
    rows
}

fn format_link(link: &LinkStatus) -> String {
    let received = BinaryBytes(link.bytes);
    let limit = match link.rate {
        0 => "no rate limit".to_owned(),
        rate => format!("at most {}/s", BinaryBytes(rate)),
    };
    format!(
        "{received} received, {limit}; {} of {} chunks in flight, {} waiting",
        link.in_flight, link.parallel, link.waiting
    )
}

fn format_sharing(sharing: &SharingStatus) -> String {
    let mut line = match (&sharing.problem, sharing.peers) {
        (Some(problem), _) => return append_cause("not announced", problem),
        (None, None) => "waiting for the upstream".to_owned(),
        (None, Some(1)) => "with 1 other host".to_owned(),
        (None, Some(peers)) => format!("with {peers} other hosts"),
    };
    if !sharing.group.is_empty() {
        line += &format!(", in group {}", sharing.group);
    }
    if let Some(address) = &sharing.address {
        line += &format!(", on {address}");
    }
    line
}

fn format_bytes_from_peers(edge: &EdgeDetails) -> String {
    let bytes = edge.site.received_bytes;
    let total = bytes.saturating_add(edge.link.bytes).max(1);
    let percent = bytes as f64 / total as f64 * 100.0;
    format!("{}, {percent:.1} % of all received", BinaryBytes(bytes))
}

fn format_server_health(server: &ServerHealth) -> String {
    if server.up {
        return format!("{} is up", server.url);
    }
    let cause = server.cause.as_deref().unwrap_or_default();
    append_cause(&format!("{} is down", server.url), cause)
}

fn format_audit_progress(audit: &AuditStatus) -> String {
    let pass = audit.passes.saturating_add(1);
    let mut line = format!(
        "slot {} of {} in pass {pass}, {} chunks verified",
        audit.next_slot, audit.slots, audit.verified_chunks
    );
    if let Some(time) = &audit.last_pass {
        line += &format!("; the last pass ended at {time}");
    }
    if audit.too_slow {
        line += "; too slow, raise cache.audit_rate";
    }
    line
}

fn format_offline_time(seconds: Option<u64>) -> String {
    let Some(time) = seconds.map(Duration::from_secs) else {
        return "no".to_owned();
    };
    let since = jiff::Timestamp::now().checked_sub(time).unwrap_or_default();
    format!("since {since:.0} ({})", HumanDuration(time))
}
