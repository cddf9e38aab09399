//! The latest report of each edge, for the console. Each node keeps in memory the reports that it has received.
//!
//! An edge may have no credentials, so anyone who reaches the API can send a report. Reports are therefore bounded in
//! size, and they cause at most a warning. Each project has a share of the list, for the edges that present its
//! subscriber key, and all senders without a key have a small one together.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use glimpse_base::Finding;
use glimpse_protocol::reports::edge_contact::EdgeReport;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{peers::reports::collect_peer_reports, plane::DataPlane};

/// The whole list has room for the compute hosts' project, and for a flood from one tenant and from anonymous callers.
const MAX_EDGES: usize = 5000;
const MAX_EDGES_PER_PROJECT: usize = 2000;
const MAX_EDGES_WITHOUT_KEY: usize = 100;

/// After this time without a report, an edge has missed several.
const SILENCE: Duration = Duration::from_secs(100);

/// How long an edge stays in the list after its last report.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// A report, and what the node itself knows about it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Contact {
    report: EdgeReport,
    address: Option<IpAddr>,
    /// The project in whose share the report is, or `None` for the share of the senders without a subscriber key.
    project: Option<String>,
    /// The age of the report when it was listed. An age needs no agreement between the nodes' clocks.
    age_seconds: f64,
    /// The age of the edge's first report. Release 0.3.0 does not send it.
    first_age_seconds: Option<f64>,
}

impl Contact {
    fn is_silent(&self) -> bool {
        self.age_seconds > SILENCE.as_secs_f64()
    }

    /// Returns true if `other`, which has the same address, host and name, is this edge with a new data directory. It
    /// then began to report after this one had stopped.
    fn is_replaced_by(&self, other: &Self) -> bool {
        // Behind a shared address, a sender without the project's key must not hide an edge that is still reporting.
        let may_replace =
            self.project.is_none() || self.project == other.project || self.is_silent();
        may_replace
            && other
                .first_age_seconds
                .is_some_and(|age| age < self.age_seconds)
    }
}

struct Entry {
    contact: Contact,
    first_received_at: Instant,
    received_at: Instant,
    /// True once the edge has reported twice, as a real one soon does. No other report can then take its place in its
    /// share.
    is_established: bool,
}

/// The entries by the edge's ID.
type Entries = HashMap<String, Entry>;

/// The latest contact with each edge.
#[derive(Default)]
pub(crate) struct EdgeTable(Mutex<Entries>);

impl EdgeTable {
    fn insert(&self, report: EdgeReport, address: Option<IpAddr>, projects: &[String]) {
        let mut table = self.0.lock();
        forget_expired(&mut table);
        let previous = table.remove(&report.id);

        // An edge stays in its project, even after a restart has cost it its keys.
        let kept = previous
            .as_ref()
            .and_then(|edge| edge.contact.project.as_ref());
        let mut shares = kept.into_iter().chain(projects).map(Some).chain([None]);
        let Some(project) = shares.find(|project| make_room(&mut table, *project)) else {
            return;
        };

        let entry = Entry {
            contact: Contact {
                report,
                address,
                project: project.cloned(),
                age_seconds: 0.0,
                first_age_seconds: None,
            },
            first_received_at: (previous.as_ref())
                .map_or_else(Instant::now, |edge| edge.first_received_at),
            received_at: Instant::now(),
            is_established: previous.is_some(),
        };
        table.insert(entry.contact.report.id.clone(), entry);
        if table.len() > MAX_EDGES
            && let Some(id) = entry_to_evict(&table)
        {
            table.remove(&id);
        }
    }

    pub(crate) fn list(&self) -> Vec<Contact> {
        let mut table = self.0.lock();
        forget_expired(&mut table);
        let contacts = table.values().map(|entry| Contact {
            age_seconds: entry.received_at.elapsed().as_secs_f64(),
            first_age_seconds: Some(entry.first_received_at.elapsed().as_secs_f64()),
            ..entry.contact.clone()
        });
        contacts.collect()
    }
}

fn forget_expired(table: &mut Entries) {
    if let Some(oldest) = Instant::now().checked_sub(RETENTION) {
        table.retain(|_, entry| entry.received_at > oldest);
    }
}

fn entries_of<'a>(table: &'a Entries, project: Option<&String>) -> impl Iterator<Item = &'a Entry> {
    let entries = table.values();
    entries.filter(move |entry| entry.contact.project.as_ref() == project)
}

/// Makes room for one more entry in the share of `project`. Returns false if the share is full of established edges.
fn make_room(table: &mut Entries, project: Option<&String>) -> bool {
    let limit = project.map_or(MAX_EDGES_WITHOUT_KEY, |_| MAX_EDGES_PER_PROJECT);
    if entries_of(table, project).count() < limit {
        return true;
    }

    // Unless an entry is silent, drop the newest, so that a flood replaces its own reports and no earlier ones.
    let dropped = entries_of(table, project)
        .filter(|entry| !entry.is_established)
        .max_by_key(|entry| (entry.received_at.elapsed() >= SILENCE, entry.received_at))
        .map(|entry| entry.contact.report.id.clone());
    dropped.is_some_and(|id| table.remove(&id).is_some())
}

/// Chooses the oldest entry of the project with the most entries. It takes several projects to fill the whole list.
fn entry_to_evict(table: &Entries) -> Option<String> {
    let mut counts = HashMap::<Option<&String>, usize>::new();
    for entry in table.values() {
        *counts.entry(entry.contact.project.as_ref()).or_default() += 1;
    }
    let (largest, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let oldest = entries_of(table, largest).min_by_key(|entry| entry.received_at)?;
    Some(oldest.contact.report.id.clone())
}

/// Keeps the report that an edge has sent with the subscriber keys of `projects`, if there is room. Fails if it is
/// malformed.
pub fn record(
    plane: &DataPlane,
    report: &Value,
    address: Option<IpAddr>,
    projects: &[String],
) -> serde_json::Result<()> {
    let report = EdgeReport::deserialize(report)?.bounded();
    plane.data.edges.insert(report, address, projects);
    Ok(())
}

/// Describes the edges of all nodes for the console.
pub async fn on_all_nodes(plane: &DataPlane) -> Value {
    let (edges, missing_nodes) = collect_contacts(plane).await;
    let rows = edges.iter().map(|contact| {
        let mut row = json!(contact);
        row["is_silent"] = contact.is_silent().into();
        row
    });
    json!({"edges": Value::from_iter(rows), "missing_nodes": missing_nodes, "findings": judge(&edges)})
}

/// Warns of the edges that are silent or have problems. It asks all nodes.
pub async fn findings(plane: &DataPlane) -> Vec<Finding> {
    judge(&collect_contacts(plane).await.0)
}

/// These are only warnings, because a host may be switched off, and anyone can send a report.
fn judge(edges: &[Contact]) -> Vec<Finding> {
    let (silent, connected): (Vec<_>, Vec<_>) = edges.iter().partition(|edge| edge.is_silent());
    let troubled = connected
        .iter()
        .filter(|edge| edge.report.problem_count > 0)
        .count();

    let mut found = Vec::new();
    for (count, what) in [(silent.len(), "no contact with"), (troubled, "problems on")] {
        if count > 0 {
            let message = format!("{what} {count} edge{}", if count == 1 { "" } else { "s" });
            let remedy = "the console's page Edges names them; run `glimpse doctor` there";
            found.push(
                Finding::new("edges", message, remedy)
                    .with_code("edges")
                    .warning(),
            );
        }
    }
    found
}

/// Returns the newest report of each edge that any node has, and the names of the nodes that did not answer.
async fn collect_contacts(plane: &DataPlane) -> (Vec<Contact>, Vec<String>) {
    let peers = collect_peer_reports::<Vec<Contact>>(plane, "/edge-reports").await;
    let mut edges = plane.data.edges.list();
    let mut missing_nodes = Vec::new();
    for (node, contacts) in peers {
        match contacts {
            Ok(contacts) => edges.extend(contacts),
            Err(_) => missing_nodes.push(node),
        }
    }
    (one_for_each_edge(edges), missing_nodes)
}

fn one_for_each_edge(mut edges: Vec<Contact>) -> Vec<Contact> {
    // Behind a load balancer, an edge reports to several nodes.
    edges.sort_by(|a, b| {
        let by_id = a.report.id.cmp(&b.report.id);
        by_id.then(a.age_seconds.total_cmp(&b.age_seconds))
    });
    edges.dedup_by(|older, kept| {
        let is_same = older.report.id == kept.report.id;
        if is_same && older.first_age_seconds > kept.first_age_seconds {
            kept.first_age_seconds = older.first_age_seconds;
        }
        is_same
    });

    // A reinstalled edge has a new ID.
    edges.sort_by(|a, b| a.age_seconds.total_cmp(&b.age_seconds));
    let mut newest = HashMap::new();
    edges.retain(|edge| {
        let machine = (
            edge.address,
            edge.report.host.clone(),
            edge.report.name.clone(),
        );
        !edge.is_replaced_by(newest.entry(machine).or_insert_with(|| edge.clone()))
    });
    edges
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a report with the subscriber keys of `projects`, a moment after the previous one.
    async fn send(table: &EdgeTable, id: &str, projects: &[&str]) {
        tokio::time::advance(Duration::from_millis(1)).await;
        let report = EdgeReport {
            id: id.to_owned(),
            name: String::new(),
            host: String::new(),
            version: String::new(),
            problems: Vec::new(),
            problem_count: 0,
            peer_bytes: None,
            upstream_bytes: None,
        };
        let projects = Vec::from_iter(projects.iter().copied().map(str::to_owned));
        table.insert(report, None, &projects);
    }

    /// Sends each of `count` false reports `times` times.
    async fn flood(table: &EdgeTable, projects: &[&str], count: usize, times: usize) {
        for number in 0..count {
            for _ in 0..times {
                send(table, &format!("false {projects:?} {number}"), projects).await;
            }
        }
    }

    fn find(table: &EdgeTable, id: &str) -> Option<Contact> {
        table.list().into_iter().find(|edge| edge.report.id == id)
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_flood_displaces_no_edge_and_expires() {
        for times in [1, 2] {
            let table = EdgeTable::default();
            send(&table, "down", &[]).await;
            send(&table, "down", &[]).await;
            tokio::time::advance(SILENCE).await;
            send(&table, "new", &[]).await;

            flood(&table, &[], 3 * MAX_EDGES_WITHOUT_KEY, times).await;
            assert_eq!(table.list().len(), MAX_EDGES_WITHOUT_KEY);
            assert!(find(&table, "down").is_some());
            send(&table, "host", &["compute"]).await;
            assert!(find(&table, "host").is_some());
            // Once all others are established, an edge that has reported only once is the only one that can go.
            assert_eq!(find(&table, "new").is_some(), times == 1);

            tokio::time::advance(RETENTION).await;
            assert!(table.list().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn edges_take_the_places_of_a_past_flood() {
        let table = EdgeTable::default();
        flood(&table, &[], MAX_EDGES_WITHOUT_KEY, 1).await;
        tokio::time::advance(SILENCE).await;
        for id in ["first", "second"] {
            send(&table, id, &[]).await;
        }
        assert!(find(&table, "first").is_some() && find(&table, "second").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn tenant_displaces_no_edge_that_has_its_key() {
        let table = EdgeTable::default();
        send(&table, "site", &["tenant"]).await;
        send(&table, "site", &["tenant"]).await;
        flood(&table, &["tenant"], MAX_EDGES_PER_PROJECT + 200, 2).await;
        assert_eq!(
            table.list().len(),
            MAX_EDGES_PER_PROJECT + MAX_EDGES_WITHOUT_KEY
        );
        assert!(find(&table, "site").is_some());

        send(&table, "later", &["tenant", "other"]).await;
        assert_eq!(find(&table, "later").unwrap().project.unwrap(), "other");
    }

    #[tokio::test(start_paused = true)]
    async fn new_id_replaces_only_an_edge_that_has_stopped_reporting() {
        let table = EdgeTable::default();
        let rows = || one_for_each_edge(table.list()).len();
        send(&table, "old", &["compute"]).await;
        send(&table, "new", &["compute"]).await;
        assert_eq!(rows(), 1);
        send(&table, "old", &["compute"]).await;
        assert_eq!(rows(), 2, "two edges run on one host");

        send(&table, "without a key", &[]).await;
        assert_eq!(rows(), 3);
        tokio::time::advance(SILENCE).await;
        assert_eq!(rows(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn edge_stays_in_its_first_project() {
        let table = EdgeTable::default();
        for projects in [&[][..], &["compute"], &["tenant", "compute"], &[]] {
            send(&table, "host", projects).await;
        }
        assert_eq!(find(&table, "host").unwrap().project.unwrap(), "compute");
    }

    #[tokio::test(start_paused = true)]
    async fn full_list_drops_reports_of_the_largest_project() {
        let table = EdgeTable::default();
        send(&table, "host", &["compute"]).await;
        for project in ["first", "second", "third"] {
            flood(&table, &[project], MAX_EDGES / 3 + 10, 1).await;
        }
        assert_eq!(table.list().len(), MAX_EDGES);
        assert!(find(&table, "host").is_some());
    }
}
