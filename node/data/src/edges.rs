//! The latest report of each edge, for the console. Each node keeps in memory the reports that it has received.
//!
//! An edge has no credentials, so anyone who reaches the API can send a report. Reports are therefore bounded in size
//! and number, and nothing but the console reads them.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use glimpse_protocol::reports::edge_contact::EdgeReport;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{peers::reports::collect_peer_reports, plane::DataPlane};

const MAX_EDGES: usize = 2000;

/// How long an edge stays in the list after its last report.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// A report, and what the node itself knows about it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Contact {
    report: EdgeReport,
    address: Option<IpAddr>,
    /// The project of the sender's subscriber key, or `None` if it had no valid key.
    project: Option<String>,
    /// The age of the report when it was listed. An age needs no agreement between the nodes' clocks.
    age_seconds: f64,
}

/// The latest contact with each edge and its time, by the edge's ID.
#[derive(Default)]
pub(crate) struct EdgeTable(Mutex<HashMap<String, (Instant, Contact)>>);

impl EdgeTable {
    fn insert(&self, contact: Contact) {
        let mut table = self.0.lock();
        table.insert(contact.report.id.clone(), (Instant::now(), contact));
        if table.len() > MAX_EDGES
            && let Some(id) = entry_to_evict(&table)
        {
            table.remove(&id);
        }
    }

    pub(crate) fn list(&self) -> Vec<Contact> {
        let mut table = self.0.lock();
        table.retain(|_, (time, _)| time.elapsed() < RETENTION);
        let contacts = table.values().map(|(time, contact)| Contact {
            age_seconds: time.elapsed().as_secs_f64(),
            ..contact.clone()
        });
        contacts.collect()
    }
}

/// Chooses the oldest entry of the project with the most entries, so that a flood of reports displaces its own. All
/// senders without a key count as one project.
fn entry_to_evict(table: &HashMap<String, (Instant, Contact)>) -> Option<String> {
    let mut counts = HashMap::<Option<&str>, usize>::new();
    for (_, contact) in table.values() {
        *counts.entry(contact.project.as_deref()).or_default() += 1;
    }
    let (largest, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let entries = table
        .values()
        .filter(|(_, contact)| contact.project.as_deref() == largest);
    let (_, oldest) = entries.min_by_key(|(time, _)| *time)?;
    Some(oldest.report.id.clone())
}

/// Keeps the report that an edge has sent. Fails if it is malformed.
pub fn record(
    plane: &DataPlane,
    report: &Value,
    address: Option<IpAddr>,
    project: Option<String>,
) -> serde_json::Result<()> {
    let report = EdgeReport::deserialize(report)?.bounded();
    plane.data.edges.insert(Contact {
        report,
        address,
        project,
        age_seconds: 0.0,
    });
    Ok(())
}

/// Returns the newest report of each edge that any node has, and the names of the nodes that did not answer.
pub async fn on_all_nodes(plane: &DataPlane) -> Value {
    let peers = collect_peer_reports::<Vec<Contact>>(plane, "/edge-reports").await;
    let mut edges = plane.data.edges.list();
    let mut missing_nodes = Vec::new();
    for (node, contacts) in peers {
        match contacts {
            Ok(contacts) => edges.extend(contacts),
            Err(_) => missing_nodes.push(node),
        }
    }

    // Behind a load balancer, an edge reports to several nodes.
    edges.sort_by(|a, b| {
        let by_id = a.report.id.cmp(&b.report.id);
        by_id.then(a.age_seconds.total_cmp(&b.age_seconds))
    });
    edges.dedup_by(|a, b| a.report.id == b.report.id);
    json!({"edges": edges, "missing_nodes": missing_nodes})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(id: usize, project: Option<&str>) -> Contact {
        Contact {
            report: EdgeReport {
                id: id.to_string(),
                name: String::new(),
                host: String::new(),
                version: String::new(),
                problems: Vec::new(),
                problem_count: 0,
                peer_bytes: None,
                upstream_bytes: None,
            },
            address: None,
            project: project.map(str::to_owned),
            age_seconds: 0.0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_reports_displaces_only_its_own_and_expires() {
        for sender in [None, Some("tenant")] {
            let table = EdgeTable::default();
            table.insert(contact(0, Some("service")));
            tokio::time::advance(Duration::from_secs(1)).await;
            for id in 1..MAX_EDGES + 10 {
                table.insert(contact(id, sender));
            }
            assert_eq!(table.list().len(), MAX_EDGES);
            assert!(table.list().iter().any(|it| it.report.id == "0"));

            tokio::time::advance(RETENTION).await;
            assert!(table.list().is_empty());
        }
    }
}
