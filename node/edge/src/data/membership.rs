//! Keeps track of which edges of the site are up, with traffic per edge that does not grow with the size of the site.
//!
//! In each round, an edge checks the health of a few *neighbours*, and of a few peers that are not known to be up. The
//! response to a check carries the digest of the peer's member list, and the edge fetches the list when that digest has
//! changed. From the list it takes the ids of peers that it has not reached yet. Where the list contradicts what the
//! edge knows, the edge checks that peer itself in the next round. A change thus spreads from neighbour to neighbour,
//! and no edge considers another down only because a third edge says so.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use http::{HeaderName, Method};
use tokio::time::timeout;

use super::site::Site;
use crate::{caller, upstream::Endpoint};

pub(crate) const MEMBERS_PATH: &str = "/v1/members";

/// The header that carries [`MemberList::digest`] in the response to a health check.
pub(crate) const MEMBERS_DIGEST: HeaderName = HeaderName::from_static("glimpse-members");

/// Maximum number of reachable peers that an edge checks in every round.
const MAX_NEIGHBOURS: usize = 4;

/// Maximum number of peers that are down or have never responded that an edge tries in one round.
const MAX_RETRIED_PEERS: usize = 8;

/// Maximum size in bytes of a peer's member list. It has room for more than 10,000 edges.
const MAX_MEMBER_LIST_BYTES: usize = 1 << 20;

/// One address of the site, which may be this edge's own.
#[derive(Clone)]
pub(crate) struct Peer {
    /// The peer's id for rendezvous hashing, or `None` if neither the peer nor a member list has told it.
    pub(super) id: Option<u64>,
    pub(crate) endpoint: Arc<Endpoint>,
    /// A random number. The peers with the lowest numbers are this edge's neighbours.
    neighbour_rank: u64,
    /// The digest of the last member list that this edge took from the peer.
    merged_digest: Option<u64>,
    /// True if this edge has had reason to doubt its view of the peer since the peer's last check.
    is_disputed: bool,
}

impl Peer {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            id: None,
            endpoint,
            neighbour_rank: rand::random(),
            merged_digest: None,
            is_disputed: false,
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.id.is_some() && self.endpoint.is_up()
    }
}

/// What an edge tells its peers about the site.
#[derive(Default)]
pub(crate) struct MemberList {
    /// A line `URL ID up` or `URL ID down` for each address whose id is known.
    pub(crate) text: String,
    pub(crate) digest: u64,
}

impl MemberList {
    fn new(peers: &[Peer]) -> Self {
        let lines = peers.iter().filter_map(|peer| {
            let state = if peer.is_up() { "up" } else { "down" };
            Some(format!("{} {} {state}\n", peer.endpoint.url, peer.id?))
        });
        let text: String = lines.collect();
        let mut digest = [0; 8];
        digest.copy_from_slice(&blake3::hash(text.as_bytes()).as_bytes()[..8]);
        Self {
            text,
            digest: u64::from_le_bytes(digest),
        }
    }
}

/// Returns the positions in `peers` of the neighbours of the edge `own_id`. One is the reachable peer with the next
/// higher id, so that every edge is some edge's neighbour. The others are random, so that news needs few hops.
pub(super) fn neighbour_peer_indexes(own_id: u64, peers: &[Peer]) -> Vec<usize> {
    let is_candidate = |at: &usize| {
        let peer = &peers[*at];
        peer.is_up() && peer.id != Some(own_id)
    };
    let mut chosen = Vec::from_iter((0..peers.len()).filter(is_candidate));
    let distance = |at: &usize| peers[*at].id.map(|id| id.wrapping_sub(own_id));
    let successor = chosen.iter().copied().min_by_key(distance);
    chosen.sort_by_key(|&at| (Some(at) != successor, peers[at].neighbour_rank));
    chosen.truncate(MAX_NEIGHBOURS);
    chosen
}

/// Returns the positions in `peers` of those that the edge `own_id` checks in this round.
fn choose_peers_to_check(own_id: u64, peers: &[Peer]) -> BTreeSet<usize> {
    let mut retried = Vec::from_iter((0..peers.len()).filter(|&at| !peers[at].is_up()));
    retried.sort_by_cached_key(|_| rand::random::<u64>());
    retried.truncate(MAX_RETRIED_PEERS);
    let due = (0..peers.len()).filter(|&at| peers[at].is_disputed);
    let regular = neighbour_peer_indexes(own_id, peers)
        .into_iter()
        .chain(retried);
    regular.chain(due).collect()
}

/// Runs one round of health checks, and then publishes this edge's member list. Waits at most `list_timeout` for a
/// peer's list. Nothing else may change `site.peers` meanwhile.
pub(super) async fn check_peer_health(site: &Site, list_timeout: Duration) {
    let peers = site.peers.load_full();
    let watched = neighbour_peer_indexes(site.id, &peers);
    let (peers, checked) = (&peers, &choose_peers_to_check(site.id, &peers));

    // Store each result as soon as it arrives, without waiting for peers that are down to time out.
    let checks = checked.iter().copied().map(|at| async move {
        let peer = &peers[at];
        let probe = peer.endpoint.check_health(None).await;
        let probe = probe.as_ref();
        let id = probe.and_then(|probe| parse_number(probe.body()));
        let digest = probe.and_then(|probe| probe.headers().get(MEMBERS_DIGEST));
        let digest = digest.and_then(|digest| parse_number(digest.as_bytes()));

        if peer.is_disputed || (id.is_some() && id != peer.id) {
            update_peers(site, |peers| {
                peers[at].id = id.or(peer.id);
                // Without a response, the peer's id is unconfirmed. Check it again in the next round if it is still up.
                peers[at].is_disputed = peer.is_disputed && probe.is_none() && peer.is_up();
            });
        }

        if digest.is_some()
            && digest != peer.merged_digest
            && let Ok(Some(list)) = timeout(list_timeout, fetch_member_list(&peer.endpoint)).await
        {
            update_peers(site, |peers| {
                peers[at].merged_digest = digest;
                merge_member_list(peers, &list, checked);
            });
        }
    });
    join_all(Vec::from_iter(checks)).await;

    // An edge that has lost all of its neighbours at once may be cut off from many more, and nobody would tell it.
    if !watched.is_empty() && watched.iter().all(|&at| !peers[at].is_up()) {
        update_peers(site, |peers| {
            for peer in peers {
                peer.is_disputed |= peer.is_up();
            }
        });
    }

    let list = MemberList::new(&site.peers.load());
    site.member_list.store(Arc::new(list));
}

fn parse_number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn update_peers(site: &Site, change: impl FnOnce(&mut [Peer])) {
    let mut peers = Vec::clone(&site.peers.load());
    change(&mut peers);
    site.peers.store(Arc::new(peers));
}

async fn fetch_member_list(peer: &Arc<Endpoint>) -> Option<String> {
    let request = caller::anonymous_request(Method::GET, MEMBERS_PATH);
    let list = peer.fetch_body(request, MAX_MEMBER_LIST_BYTES).await?;
    String::from_utf8(list.into()).ok()
}

/// Applies another edge's member list to `peers`. The list does not change the state of those that this edge has
/// `checked` itself in this round. Addresses that are not in `peers` are ignored.
fn merge_member_list(peers: &mut [Peer], list: &str, checked: &BTreeSet<usize>) {
    let entries = list.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let (url, id) = (words.next()?, words.next()?.parse::<u64>().ok()?);
        Some((url, (id, words.next()? == "up")))
    });
    let entries: HashMap<_, _> = entries.collect();
    for (at, peer) in peers.iter_mut().enumerate() {
        let Some(&(id, is_up)) = entries.get(peer.endpoint.url.as_str()) else {
            continue;
        };
        // Only a peer with an id is in this edge's own list, from which other edges learn that the peer is down.
        if !is_up && !peer.endpoint.is_up() {
            peer.id = peer.id.or(Some(id));
        }
        if checked.contains(&at) {
            continue;
        }
        if peer.id.is_some() {
            peer.is_disputed |= peer.id != Some(id) || peer.is_up() != is_up;
        } else if is_up {
            peer.id = Some(id);
            peer.endpoint.assume_up();
        }
    }
}
