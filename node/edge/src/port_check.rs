//! Finds out whether other edges can reach this edge's port. An edge that cannot reach a peer does not know whether
//! that one is switched off or behind a firewall, so the edge whose port is blocked has to report it.
//! It also reports a network that connects the edges, but passes no chunks.

use std::time::Duration;

use glimpse_base::Finding;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Edge;

/// For how long a request from another host of the group shows that the port is open. One checks it every 30 s.
const GROUP_SILENCE: Duration = Duration::from_secs(90);

/// The same for a site, in health intervals. A peer tries only a few edges that are down in each interval.
const SITE_SILENCE_INTERVALS: u32 = 30;

/// When another edge last made a request.
#[derive(Default)]
pub(crate) struct PortCheck {
    requested_at: Mutex<Option<Instant>>,
}

impl PortCheck {
    pub(crate) fn record_request(&self) {
        *self.requested_at.lock() = Some(Instant::now());
    }

    fn is_silent_for(&self, period: Duration) -> bool {
        self.requested_at
            .lock()
            .is_none_or(|at| at.elapsed() >= period)
    }
}

/// Returns what keeps chunks from passing between this edge and others that are running.
pub(crate) fn find_network_problems(edge: &Edge) -> Vec<Finding> {
    let stalled = edge.sharing.stall_check.stalled_peer().map(|url| {
        let problem = "responds, but its large responses stall, so no chunks arrive from this peer";
        let remedy = "check that both hosts and every switch between them have the same MTU";
        Finding::new(url, problem, remedy)
    });
    find_blocked_port(edge).into_iter().chain(stalled).collect()
}

/// Returns a finding if other edges are running, and cannot connect to this one.
fn find_blocked_port(edge: &Edge) -> Option<Finding> {
    if let Some(site) = edge.peers.site() {
        let period = edge.config.edge.health_interval * SITE_SILENCE_INTERVALS;
        let is_blocked = site.has_had_peers_for(period) && edge.port_check.is_silent_for(period);
        let listen = &edge.config.edge.site.listen;
        let problem = format!("other edges of the site are running, but none connects to {listen}");
        let remedy =
            "open that TCP port for them, and check that their edge.site.peers has this edge";
        return is_blocked.then(|| Finding::new("edge.site.listen", problem, remedy));
    }

    let group = edge.peers.group()?;
    let is_blocked =
        group.is_reported_unreachable() && edge.port_check.is_silent_for(GROUP_SILENCE);
    let problem = format!("other hosts cannot connect to {}", group.status().address?);
    let remedy = "open that TCP port between the hosts and check their MTU, or listen on an address that they can reach";
    is_blocked.then(|| Finding::new("edge.sharing.listen", problem, remedy))
}
