//! What an edge tells its upstream about itself.

use serde::{Deserialize, Serialize};

const MAX_LABEL_BYTES: usize = 64;
const MAX_PROBLEMS: usize = 5;
const MAX_PROBLEM_BYTES: usize = 300;

/// The field `edge` in a request to `/v2/glimpse/v1/events`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EdgeReport {
    /// Stays the same across restarts. Other clients cannot guess it, so they cannot replace this edge's report.
    pub id: String,
    pub name: String,
    pub host: String,
    pub version: String,
    pub problems: Vec<String>,
    /// The number of problems, including those that are not listed.
    pub problem_count: usize,
    /// The bytes that have come from other edges and from the upstream since the edge started.
    pub peer_bytes: Option<u64>,
    pub upstream_bytes: Option<u64>,
}

impl EdgeReport {
    /// Returns a copy of bounded size without control characters. Both the sender and the receiver apply this.
    pub fn bounded(&self) -> Self {
        let problems = self.problems.iter().take(MAX_PROBLEMS);
        Self {
            id: shorten(&self.id, MAX_LABEL_BYTES),
            name: shorten(&self.name, MAX_LABEL_BYTES),
            host: shorten(&self.host, MAX_LABEL_BYTES),
            version: shorten(&self.version, MAX_LABEL_BYTES),
            problems: problems
                .map(|problem| shorten(problem, MAX_PROBLEM_BYTES))
                .collect(),
            problem_count: self.problem_count.max(self.problems.len()),
            peer_bytes: self.peer_bytes,
            upstream_bytes: self.upstream_bytes,
        }
    }
}

fn shorten(text: &str, max_bytes: usize) -> String {
    let mut short = String::new();
    for character in text.chars() {
        if short.len() + character.len_utf8() > max_bytes {
            short.push('…');
            break;
        }
        short.push(character);
    }
    short.replace(char::is_control, " ")
}
