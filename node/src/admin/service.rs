//! Says whether reads, changes and uploads work for the clients of the whole cluster. `/status`, the metrics and the
//! console all show this one verdict.
//!
//! It sends no request, but uses what the members have last said about themselves. The faults of a member that has left
//! the load balancer harm no client, unless an upload needs that member for a copy.

use std::collections::BTreeMap;

use glimpse_base::{Finding, Severity};
use glimpse_data::{
    copies::{policy::CopyPolicy, roster::Roster},
    stores::named::NamedStore,
    usage::space::latest_space_rows,
};
use glimpse_http::faults::{Fault, FaultKind};
use glimpse_protocol::reports::status::{Outlook, Service};
use glimpse_workers::{metrics::WorkerMetrics, replicator::CopyCounter};

use crate::app::App;

/// This node or one of its peers.
struct Member {
    name: String,
    /// Whether the load balancer sends it requests.
    is_in_service: bool,
    /// Whether it answers, and can record a copy in its registry.
    is_responsive: bool,
    faults: Vec<Fault>,
}

impl Member {
    /// Returns whether this member can write to its part of a store.
    fn writes_to(&self, store: &str) -> Outlook {
        let mut outlook = Outlook::Work;
        for fault in self.faults.iter().filter(|fault| fault.subject == store) {
            let cause = format!("on {}, {}", self.name, fault.cause);
            if fault.kind == FaultKind::Store || fault.is_total {
                return Outlook::Fail(cause);
            }
            // This includes a store that is only slow, or still has room for a small image.
            if fault.kind == FaultKind::StoreWrites {
                outlook = Outlook::MayFail(cause);
            }
        }
        outlook
    }
}

/// Returns the verdict. `is_ready` says whether this node passes `/ready`. Blocks briefly.
pub(super) fn assess(app: &App, is_ready: bool) -> Service {
    let members = list_members(app, is_ready);
    let access = assess_access(app, &members);
    let (changes, growth) = assess_registry_writes(app);
    let changes = worse(access.clone(), changes);
    let growth = worse(growth, assess_data_directories(app, &members));
    Service {
        reads: worse(access, assess_image_data(app)),
        uploads: worse(worse(changes.clone(), growth), assess_stores(app, &members)),
        changes,
    }
}

/// Returns the worse outlook, or the first if they are equally bad, because that has the more basic cause.
fn worse(first: Outlook, second: Outlook) -> Outlook {
    if second.level() > first.level() {
        second
    } else {
        first
    }
}

fn list_members(app: &App, is_ready: bool) -> Vec<Member> {
    let mut own = Member {
        name: app.config.node.name.clone(),
        is_in_service: true,
        is_responsive: true,
        faults: app.faults().list(),
    };
    let Some(cluster) = &app.cluster else {
        return vec![own];
    };

    // A node that has just become ready has not told its peers yet.
    own.is_in_service = cluster.is_in_service(app.registry.node())
        || is_ready && cluster.disabling_faults().is_empty();
    let mut members = vec![own];
    for peer in cluster.others(None) {
        members.push(Member {
            is_in_service: cluster.is_in_service(peer.raft_id),
            is_responsive: cluster.can_append_to_log(peer.raft_id),
            faults: cluster.faults_of(peer.raft_id),
            name: peer.name,
        });
    }
    members
}

/// Assesses what every request needs: a node that has a current registry and can check the caller's token.
fn assess_access(app: &App, members: &[Member]) -> Outlook {
    let status = app.registry.status();
    let stopped = status
        .stopped
        .map(|cause| format!("the registry has stopped: {cause}"));
    let outage = stopped.or(status.away.map(|cause| cause.to_string()));
    if members.len() == 1
        && let Some(cause) = &outage
    {
        return Outlook::Fail(cause.clone());
    }
    if members.iter().all(|member| !member.is_in_service) {
        let cause = outage.or_else(|| lost_quorum(app));
        return Outlook::Fail(cause.unwrap_or_else(|| "no member is in service".to_owned()));
    }
    if let Some(reason) = app.registry.closed() {
        return Outlook::Fail(reason.to_string());
    }
    if let Some(warning) = app.lost_writes_finding() {
        return Outlook::MayFail(warning.message);
    }

    // Tokens that a node has already validated keep working.
    if let Some(outlook) = find_fault_in_service(members, FaultKind::Login) {
        return outlook;
    }
    if members.first().is_some_and(|own| own.is_in_service)
        && let Some(tokens) = app.auth.tokens()
        && let Some(failure) = tokens.keystone().last_failure()
    {
        return Outlook::MayFail(failure.message);
    }
    Outlook::Work
}

/// Assesses whether every image has a copy to download.
fn assess_image_data(app: &App) -> Outlook {
    let metrics = app.metrics.group::<WorkerMetrics>();
    if let count @ 1.. = metrics.images_unavailable.get() {
        return Outlook::MayFail(format!("images that cannot be downloaded now: {count}"));
    }

    // That metric counts a damaged copy only after its recheck, but downloads fail from the start.
    let view = app.registry.read_local();
    let counter = CopyCounter::new(&app.services, &view);
    match counter.and_then(|counter| counter.count_unreadable_damaged_images(&view)) {
        Ok(0) => Outlook::Work,
        Ok(count) => Outlook::MayFail(format!("damaged images without a readable copy: {count}")),
        Err(error) => Outlook::MayFail(error.to_string()),
    }
}

fn lost_quorum(app: &App) -> Option<String> {
    let quorum = app.cluster.as_ref()?.health(&app.registry).quorum?;
    let (reachable, voters) = (quorum.reachable, quorum.voters);
    (quorum.margin < 0)
        .then(|| format!("the quorum is lost: {reachable} of {voters} voters are reachable"))
}

/// Returns the outlook for changes, and that for those which make the registry grow.
fn assess_registry_writes(app: &App) -> (Outlook, Outlook) {
    if let Some(cause) = lost_quorum(app).or_else(|| app.registry.write_refusal()) {
        return (Outlook::Fail(cause.clone()), Outlook::Fail(cause));
    }
    // In a cluster, the other members take over from one whose own disk is hung or full.
    let blocked = app
        .registry
        .impairment()
        .filter(|impairment| !impairment.can_commit());
    match (blocked, &app.cluster, app.full_registry_finding()) {
        (Some(_), Some(_), _) | (None, _, None) => (Outlook::Work, Outlook::Work),
        (_, _, Some(full)) => (
            Outlook::MayFail(full.message.clone()),
            Outlook::Fail(full.message),
        ),
        (Some(cause), None, None) => (Outlook::Fail(cause.to_string()), Outlook::Work),
    }
}

/// With a database, a member whose own disk has failed can still make changes. Uploads fail if they are staged there, or
/// if the disk hangs.
fn assess_data_directories(app: &App, members: &[Member]) -> Outlook {
    if !app.config.registry.is_database() {
        return Outlook::Work;
    }
    find_fault_in_service(members, FaultKind::Registry).unwrap_or(Outlook::Work)
}

/// Returns an outlook that names the first fault of this kind on a member that receives requests.
fn find_fault_in_service(members: &[Member], kind: FaultKind) -> Option<Outlook> {
    let mut in_service = members.iter().filter(|member| member.is_in_service);
    in_service.find_map(|member| {
        let cause = &member.faults.iter().find(|fault| fault.kind == kind)?.cause;
        Some(Outlook::MayFail(format!("on {}, {cause}", member.name)))
    })
}

/// Assesses the writable stores together. Only the default store is needed by every upload.
fn assess_stores(app: &App, members: &[Member]) -> Outlook {
    let mut worst = Outlook::Work;
    for (name, outlook) in assess_each_store(app, members) {
        let outlook = match outlook {
            Outlook::Fail(cause) if name != app.stores.default => Outlook::MayFail(cause),
            Outlook::Work | Outlook::MayFail(_) | Outlook::Fail(_) => outlook,
        };
        worst = worse(worst, outlook);
    }
    worst
}

/// Returns the outlook for uploads to each writable store, by name. Blocks briefly.
pub(super) fn uploads_by_store(app: &App, is_ready: bool) -> BTreeMap<String, Outlook> {
    assess_each_store(app, &list_members(app, is_ready))
}

fn assess_each_store(app: &App, members: &[Member]) -> BTreeMap<String, Outlook> {
    let me = app
        .cluster
        .is_some()
        .then_some(app.config.node.name.as_str());
    let roster = Roster::read(&app.registry.read_local(), me, &[].into());

    let mut outlooks = BTreeMap::new();
    for (name, named) in &app.stores.by_name {
        if !named.store.capabilities().writable {
            continue;
        }
        let place = match &roster {
            Ok(roster) if roster.is_per_node_store(name) => {
                assess_further_copies(app, roster, members, name)
            }
            Ok(_) => assess_server(app, named),
            Err(error) => Outlook::MayFail(error.to_string()),
        };
        outlooks.insert(name.clone(), worse(assess_first_copy(members, name), place));
    }
    outlooks
}

fn assess_server(app: &App, named: &NamedStore) -> Outlook {
    let Some(finding) = server_refusal(app, named) else {
        return Outlook::Work;
    };
    let cause = format!(
        "{} {}; {}",
        finding.subject, finding.message, finding.remedy
    );
    if finding.severity == Severity::Warning {
        Outlook::MayFail(cause)
    } else {
        Outlook::Fail(cause)
    }
}

/// Reports a store whose server responds but takes no uploads. That is no member's fault, unlike a full directory.
pub(super) fn server_refusal(app: &App, named: &NamedStore) -> Option<Finding> {
    // With an account for each project, a refusal says nothing about the other projects.
    if !named.store.capabilities().one_server || named.store.projects().is_some() {
        return None;
    }

    let subject = format!("store {:?}", named.name);
    let rows = latest_space_rows(app);
    let space = rows
        .iter()
        .find(|row| row.name == named.name && row.store.is_none());
    if space.is_some_and(|row| row.free_bytes == Some(0)) {
        let remedy = "add space, raise its quota or delete images";
        return Some(Finding::new(subject, "is full", remedy));
    }

    let refusals = named.health.recent_refusals()?;
    let uploads = match refusals.count {
        1 => "upload".to_owned(),
        count => format!("{count} uploads"),
    };
    let message = format!("has refused the last {uploads}: {}", refusals.error);
    let remedy = "check its free space, its quota and the rights of its credentials";
    let finding = Finding::new(subject, message, remedy);
    Some(if refusals.is_total() {
        finding
    } else {
        finding.warning()
    })
}

/// Any member in service may receive an upload, and writes the first copy itself.
fn assess_first_copy(members: &[Member], store: &str) -> Outlook {
    let receivers = members.iter().filter(|member| member.is_in_service);
    let outlooks = Vec::from_iter(receivers.map(|member| member.writes_to(store)));
    let all_fail = outlooks
        .iter()
        .all(|outlook| matches!(outlook, Outlook::Fail(_)));
    match outlooks.into_iter().fold(Outlook::Work, worse) {
        Outlook::Fail(cause) if !all_fail => Outlook::MayFail(cause),
        worst @ (Outlook::Work | Outlook::MayFail(_) | Outlook::Fail(_)) => worst,
    }
}

/// Compares the copies that an upload needs with the members that can take one.
fn assess_further_copies(app: &App, roster: &Roster, members: &[Member], store: &str) -> Outlook {
    let mut holders = Vec::from_iter(members);
    holders.retain(|holder| {
        roster
            .member(&holder.name)
            .is_none_or(|one| !one.is_draining)
    });
    let names = Vec::from_iter(holders.iter().map(|holder| holder.name.as_str()));
    let policy = CopyPolicy::from_config(&app.config);
    let requirements = policy.common_requirements(store, names.len());
    let needed = policy.copies_before_acknowledgement(&requirements, &names);

    let (mut healthy, mut doubtful, mut causes) = (0, 0, Vec::new());
    for member in holders {
        match member.writes_to(store) {
            _ if !member.is_responsive => causes.push(format!("{} is not responding", member.name)),
            Outlook::Work => healthy += 1,
            Outlook::MayFail(cause) => {
                doubtful += 1;
                causes.push(cause);
            }
            Outlook::Fail(cause) => causes.push(cause),
        }
    }
    if healthy >= needed {
        return Outlook::Work;
    }

    if causes.is_empty() {
        causes.push(format!("only {healthy} may hold one"));
    }
    let cause = format!(
        "store {store:?} needs {needed} copies on different nodes (cluster.min_copies), but {}",
        causes.join(", and ")
    );
    if healthy + doubtful >= needed {
        Outlook::MayFail(cause)
    } else {
        Outlook::Fail(cause)
    }
}
