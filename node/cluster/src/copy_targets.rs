//! Chooses the peer for an upload's second copy: the one that receives the fewest uploads and copies.
//!
//! The probes report each member's running copies, but too late for uploads that begin together, which would all choose
//! the same peer. So one member chooses for all, and counts its own recent choices. Its answer is only advice: without
//! it, an upload ranks the peers by the image's ID.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{body::Body, response::Response};
use http::{HeaderName, Request};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{Cluster, Peer, RequestPurpose};

/// The path of the request. Its query lists the Raft ids of the candidates.
pub(crate) const PATH: &str = "/copy-target";

/// Response header with the Raft id of the chosen member.
const TARGET_HEADER: HeaderName = HeaderName::from_static("node");

/// How long an upload waits for the choice.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// How long choices are added to the reported numbers before those are read again.
const COUNT_PERIOD: Duration = Duration::from_secs(5);

/// A number of transfers for each Raft id.
pub(crate) type Transfers = BTreeMap<u64, usize>;

/// The estimate, and when it was read from the reports.
#[derive(Default)]
pub(crate) struct IncomingTransfers(Mutex<Option<(Instant, Estimate)>>);

/// The transfers that each member receives.
#[derive(Default)]
struct Estimate {
    /// The reported uploads and copies, and the copies that were assigned since.
    transfers: Transfers,
    /// The uploads that have begun since.
    new_uploads: Transfers,
}

impl Estimate {
    /// Chooses and counts the target for a copy from the member `from`.
    fn assign(&mut self, from: u64, candidates: &[u64]) -> Option<u64> {
        // Each member is expected to get at least its share of a burst. The one whose uploads arrive last would
        // otherwise seem idle, and get most of the copies as well.
        let share = self
            .new_uploads
            .values()
            .sum::<usize>()
            .div_ceil(candidates.len() + 1);
        let target = *candidates.iter().min_by_key(|id| {
            let [transfers, uploads] =
                [&self.transfers, &self.new_uploads].map(|all| all.get(id).copied().unwrap_or(0));
            (
                transfers.saturating_add(uploads.max(share)),
                transfers,
                uploads,
            )
        })?;

        add(&mut self.transfers, target, 1);
        add(&mut self.new_uploads, from, 1);
        Some(target)
    }

    /// Counts each reported copy for its receiver, and for its sender, which receives the upload.
    fn add_report(&mut self, sender: u64, copies: &Transfers) {
        for (&receiver, &count) in copies {
            add(&mut self.transfers, sender, count);
            add(&mut self.transfers, receiver, count);
        }
    }
}

fn add(transfers: &mut Transfers, member: u64, count: usize) {
    let total = transfers.entry(member).or_default();
    *total = total.saturating_add(count);
}

impl Cluster {
    /// Returns the Raft id of the candidate that should get a copy from this node. The first wins a tie.
    pub async fn choose_copy_target(self: &Arc<Self>, candidates: &[Peer]) -> Option<u64> {
        let ids = Vec::from_iter(candidates.iter().map(|peer| peer.raft_id));
        let mut choosers = self.owners(PATH.as_bytes());
        choosers.retain(|peer| !self.has_failed_probe(peer));
        let Some(chooser) = choosers.first() else {
            return self.assign_copy(self.members.own_id, &ids);
        };

        let query = Vec::from_iter(ids.iter().map(u64::to_string)).join(",");
        let request = Request::get(format!("{PATH}?{query}")).body(Body::empty());
        // The connections for probes are already open, and carry no image data.
        let call = self.call(chooser.raft_id, RequestPurpose::Probe, request.ok()?);
        let response = timeout(MAX_WAIT, call).await.ok()?.ok()?;
        let target = response.headers().get(TARGET_HEADER)?;
        target.to_str().ok()?.parse().ok()
    }

    /// Answers a request that [`Self::choose_copy_target`] has sent on the member `from`.
    pub(crate) fn serve_copy_target(&self, from: u64, query: &str) -> Response {
        let ids = Vec::from_iter(query.split(',').filter_map(|id| id.parse::<u64>().ok()));
        let mut response = Response::new(Body::empty());
        if let Some(target) = self.assign_copy(from, &ids) {
            response.headers_mut().insert(TARGET_HEADER, target.into());
        }
        response
    }

    /// Returns how many copies this node is sending to each peer that gets any.
    pub(crate) fn running_copies(&self) -> Transfers {
        let ids = self.others(None).into_iter().map(|peer| peer.raft_id);
        ids.map(|id| (id, self.pools.running(id, RequestPurpose::Copy)))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    fn assign_copy(&self, from: u64, candidates: &[u64]) -> Option<u64> {
        let mut estimate = self.incoming_transfers.0.lock();
        estimate.take_if(|(since, _)| since.elapsed() >= COUNT_PERIOD);
        let (_, incoming) =
            estimate.get_or_insert_with(|| (Instant::now(), self.reported_transfers()));
        incoming.assign(from, candidates)
    }

    /// Returns the transfers that each member receives, according to the last probes.
    fn reported_transfers(&self) -> Estimate {
        let mut incoming = Estimate::default();
        incoming.add_report(self.members.own_id, &self.running_copies());
        for peer in self.others(None) {
            if let Some(condition) = self.condition_of(peer.raft_id) {
                incoming.add_report(peer.raft_id, &condition.copies);
            }
        }
        incoming
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the copies that each member gets, given the members at which uploads arrive.
    fn copies_for<const N: usize>(uploads: impl Iterator<Item = u64>) -> [usize; N] {
        let mut estimate = Estimate::default();
        let mut copies = [0; N];
        for from in uploads {
            let others = Vec::from_iter((0..N as u64).filter(|id| *id != from));
            copies[estimate.assign(from, &others).unwrap() as usize] += 1;
        }
        copies
    }

    #[test]
    fn member_whose_uploads_arrive_last_gets_no_more_copies() {
        let uploads = (0..48).map(|upload| upload % 8).chain([8; 6]);
        assert_eq!(copies_for(uploads), [6; 9]);
    }

    #[test]
    fn member_with_most_uploads_gets_fewest_copies() {
        assert_eq!(copies_for([0; 20].into_iter().chain([1; 10])), [5, 10, 15]);
    }

    #[test]
    fn members_with_running_transfers_are_avoided() {
        let mut estimate = Estimate::default();
        estimate.add_report(1, &[(2, 2)].into());
        assert_eq!(
            [0; 3].map(|from| estimate.assign(from, &[1, 2, 3]).unwrap()),
            [3, 3, 1]
        );
    }
}
