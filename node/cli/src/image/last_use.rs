//! Shows when images were last used, and says how far that knowledge reaches.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use crate::{
    json::{items, text},
    output::print_message,
};

/// Returns the cell of an image in the column `LAST_USE`.
pub(super) fn describe_last_use(image: &Value) -> &str {
    match image["os_glance_last_used_at"].as_str() {
        _ if image["os_glance_has_clones"] == true => "has clones",
        Some(time) => time,
        None if image["os_glance_unused_since"].is_string() => "not seen",
        None => "unknown",
    }
}

/// Prints what the server cannot know, given the `last_use` field of a page and the value of `--unused-for`.
pub(super) fn print_last_use_caveats(coverage: &Value, unused_for: Option<Duration>) {
    for node in items(&coverage["missing_nodes"]) {
        print_message(&format!("use on node {} is unknown", text(node)));
    }
    if let Ok(since) = text(&coverage["tracked_since"]).parse::<Timestamp>() {
        let tracked = Timestamp::now().duration_since(since).unsigned_abs();
        let consequence = if unused_for.is_some_and(|period| period > tracked) {
            ", so no image is known to be unused for that long"
        } else {
            ""
        };
        print_message(&format!(
            "use has been tracked since {since:.0}{consequence}"
        ));
    }
    print_message("Nova's own image cache can use an image unseen");
}
