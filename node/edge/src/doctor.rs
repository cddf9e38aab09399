//! The checks that `glimpse doctor` runs on an edge. Apart from trying the logins and reading Nova's directories and
//! configuration, they use only state that the edge has in memory. Their results have the same form as those of a node.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_auth::metrics::AuthMetrics;
use glimpse_base::Finding;
use glimpse_protocol::reports::{listener::CheckResult, status::Outlook};

use crate::{
    Edge, logins::check_logins, offline_report, port_check::find_network_problems, reload,
    upstream::Endpoint,
};

type CheckFn = fn(&Edge) -> Vec<Finding>;

/// All checks, by name.
const CHECKS: &[(&str, CheckFn)] = &[
    ("configuration", check_configuration),
    ("upstream", check_upstream),
    ("site", check_site),
    ("cache", check_cache),
    ("nova", check_nova),
];

/// The parts of the checks that find problems without asking the upstream.
const LOCAL_CHECKS: &[(&str, CheckFn)] = &[
    ("cache", check_cache),
    ("nova", check_nova),
    ("configuration", check_reload),
    ("site", check_site),
];

/// Returns the names of all checks.
pub(crate) fn doctor_check_names() -> Vec<&'static str> {
    CHECKS.iter().map(|(name, _)| *name).collect()
}

/// Runs a check and returns its result, or `None` if there is no check with this name. It blocks.
pub(crate) fn run_check(edge: &Edge, name: &str) -> Option<CheckResult> {
    let (_, check) = CHECKS.iter().find(|(known, _)| *known == name)?;
    Some(CheckResult::new(name, check(edge), usize::MAX))
}

/// Returns the problems that the edge reports to its upstream. It runs often, so it tries no login. It blocks.
pub(crate) fn current_problems(edge: &Edge) -> Vec<Finding> {
    let local = LOCAL_CHECKS.iter().flat_map(|(_, check)| check(edge));
    local.chain(check_link(edge)).collect()
}

/// Counts the problems in each check that the console's overview does not cover by itself. It blocks.
pub(crate) fn count_local_problems(edge: &Edge) -> BTreeMap<&'static str, usize> {
    let counts = LOCAL_CHECKS
        .iter()
        .map(|(name, check)| (*name, check(edge).len()));
    counts.collect()
}

fn check_configuration(edge: &Edge) -> Vec<Finding> {
    let warnings = reload::config_and_policy_warnings(edge).into_iter();
    let mut found = Vec::from_iter(warnings.map(Finding::advice));
    found.extend(edge.nova.iter().flat_map(|nova| nova.notes()));
    found.extend(check_reload(edge));
    found.extend(sharing_notes(edge));
    found.into_iter().map(Finding::warning).collect()
}

fn check_reload(edge: &Edge) -> Vec<Finding> {
    let mut found = Vec::new();
    let metrics = edge.all_metrics.group::<AuthMetrics>();
    if metrics.config_stale.get() > 0 {
        let problem = "rejected its last reload, and still uses the previous configuration";
        let remedy = "run `glimpse reload` to see why";
        found.push(Finding::new("this edge", problem, remedy));
    } else if metrics.config_pending_restart.get() > 0 {
        let problem = "has changed keys that need a restart; `glimpse reload` lists them";
        found.push(Finding::new("this edge", problem, "restart the edge"));
    }
    found
}

fn check_link(edge: &Edge) -> Vec<Finding> {
    let remedy = "check the upstream and the link to it; the edge retries automatically";
    let down = edge
        .upstream
        .endpoints
        .iter()
        .filter(|endpoint| !endpoint.is_up());
    let mut found = Vec::from_iter(down.map(|endpoint| endpoint_down_finding(endpoint, remedy)));
    if edge.upstream.is_offline() {
        let offline = offline_report::collect(edge, &edge.inventory.list(edge));
        let problem = format!("is offline, and can serve {}", offline.summary);
        let remedy = "restore the connection to the upstream";
        found.push(Finding::new("this edge", problem, remedy));
    } else {
        found.extend(failing_downloads(edge));
    }
    found
}

/// Reports an upstream that responds, but does not serve.
fn failing_downloads(edge: &Edge) -> Option<Finding> {
    let finding = |message: String| {
        let remedy = "run `glimpse doctor` on the upstream, or read its log";
        Finding::new("downloads", message, remedy).with_code("downloads")
    };
    match edge.upstream.failures.outlook() {
        Outlook::Work => None,
        Outlook::MayFail(cause) => Some(finding(format!("may fail: {cause}")).warning()),
        Outlook::Fail(cause) => Some(finding(format!("fail: {cause}"))),
    }
}

fn check_upstream(edge: &Edge) -> Vec<Finding> {
    let mut found = check_link(edge);
    let logins = tokio::runtime::Handle::current().block_on(check_logins(&edge.config));
    let remedy = "fix the login; work that needs it fails until then";
    found.extend(
        logins
            .into_iter()
            .map(|problem| Finding::for_setting(problem, remedy)),
    );
    found
}

/// Reports a blocked port, stalled responses, and running peers that do not agree with this edge about a certificate.
fn check_site(edge: &Edge) -> Vec<Finding> {
    let remedy = "check both edges' certificates, or remove that edge from edge.site.peers";
    let refusing = down_peers(edge).filter(|endpoint| endpoint.has_failed_tls());
    let found = refusing.map(|endpoint| endpoint_down_finding(&endpoint, remedy));
    found.chain(find_network_problems(edge)).collect()
}

fn down_peers(edge: &Edge) -> impl Iterator<Item = Arc<Endpoint>> {
    let peers = edge.peers.site_members();
    peers.filter_map(|peer| (!peer.is_up()).then_some(peer.endpoint))
}

/// Returns why chunks may not come from other edges. None of this is a fault of this edge: a host may be switched off,
/// and the upstream may not support sharing.
fn sharing_notes(edge: &Edge) -> Vec<Finding> {
    let remedy = "start that edge, or open its port if it is running";
    let silent = down_peers(edge).filter(|endpoint| !endpoint.has_failed_tls());
    let mut found = Vec::from_iter(silent.map(|endpoint| endpoint_down_finding(&endpoint, remedy)));

    if let Some(problem) = edge.peers.group().and_then(|group| group.status().problem) {
        let problem = format!("this host cannot announce itself: {problem}");
        let remedy = "until that is solved, its port is not checked, and it may get no chunks from other hosts";
        found.push(Finding::new("edge.sharing", problem, remedy));
    }
    if edge
        .peers
        .group()
        .is_some_and(|group| group.announces_loopback())
    {
        let problem = "the upstream has a loopback address, so other hosts are given one too";
        let remedy = "name an address of this host that the others can reach";
        found.push(Finding::new("edge.sharing.listen", problem, remedy));
    }
    found
}

fn check_nova(edge: &Edge) -> Vec<Finding> {
    let found = edge.nova.iter().flat_map(|nova| nova.findings());
    found.collect()
}

fn endpoint_down_finding(endpoint: &Endpoint, remedy: &str) -> Finding {
    let problem = match endpoint.down_reason() {
        Some(cause) => format!("is down: {cause}"),
        None => "has not responded yet".to_owned(),
    };
    Finding::new(&endpoint.url, problem, remedy)
}

/// Reports a missing disk cache and an audit that is too slow. Corrupt chunks are not reported, because the edge has
/// already dropped them.
fn check_cache(edge: &Edge) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(cause) = edge.cache.no_pool() {
        let problem = format!("the edge started without its disk cache: {cause}");
        let remedy = "repair that disk, and restart the edge";
        found.push(Finding::new("node.data_dir", problem, remedy));
    }
    if let Some(audit) = &edge.audit
        && audit.lock().progress().is_too_slow
    {
        let problem = "the cache cannot be verified within cache.audit_interval";
        let remedy = "raise the rate, and restart the edge";
        found.push(Finding::new("cache.audit_rate", problem, remedy));
    }
    found
}
