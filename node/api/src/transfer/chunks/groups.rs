//! The hosts that share chunks with each other, as this node has heard of them. A group consists of the hosts whose
//! logins are in one project and that give the same label. A host learns only of its own group.
//!
//! All of this is in memory and is rebuilt from the hosts' requests, so every node keeps its own.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    time::Duration,
};

use glimpse_auth::{Context, policy::image::check_project};
use glimpse_base::ImageId;
use glimpse_cache::ChunkName;
use glimpse_protocol::sharing::{self, Announcement, GroupState, Referral};
use glimpse_sharing::tracker::{ChunkKey, Tracker};
use http::HeaderMap;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use crate::{ApiError, ApiResult, responses, state::ApiState};

/// Maximum number of projects with hosts. The hosts of further ones get their chunks from the node.
const MAX_PROJECTS: usize = 256;
/// The numbers of hosts and of chunks of which each project may use an equal share.
const MAX_HOSTS: usize = 32_768;
const MAX_CHUNKS: usize = 32_768;

/// How long a silent host is remembered, and how long the callers of a chunk are remembered at least.
const MEMORY: Duration = Duration::from_secs(1800);
/// How long the hosts that have asked for parts of a chunk are remembered at least.
const PARTS_MEMORY: Duration = Duration::from_secs(3);
/// How long a host counts as running after a request. It sends one every 30 s, but not always to this node.
const RUNNING_TIME: Duration = Duration::from_secs(120);
/// How long nobody is referred to a host after a complaint. The complaining host repeats it for a while.
const SUSPENSION: Duration = Duration::from_secs(20);
const TICKET_LIFETIME: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The hosts of all projects.
#[derive(Default)]
pub(super) struct Groups(Mutex<Projects>);

#[derive(Default)]
struct Projects {
    by_id: HashMap<String, Project>,
    swept_at: Option<Instant>,
}

#[derive(Default)]
struct Project {
    /// The hosts by [`host_id`].
    hosts: BTreeMap<u64, Member>,
    tracker: Tracker,
    /// The hosts that have lately asked for parts. They cannot pass a chunk on, so nobody is referred to them.
    parts_tracker: Tracker,
}

struct Member {
    announcement: Announcement,
    announced_at: Instant,
    /// When a peer last complained of this host, and when one last failed to reach it.
    complaint_at: Option<Instant>,
    unreachable_at: Option<Instant>,
}

impl Member {
    fn is_running(&self) -> bool {
        self.announced_at.elapsed() < RUNNING_TIME
    }

    fn is_usable(&self) -> bool {
        self.is_running() && !is_within(self.complaint_at, SUSPENSION)
    }
}

/// A host that has made a request, and the project of its login.
pub(super) struct Applicant<'a> {
    project: &'a str,
    announcement: Announcement,
}

impl<'a> Applicant<'a> {
    /// Returns `None` unless the request has a valid announcement and comes from a user of a project.
    pub(super) fn from_request(context: &'a Context, headers: &HeaderMap) -> Option<Self> {
        let project = context.project_id.as_deref();
        if context.read_only {
            return None;
        }
        Some(Self {
            project: project?,
            announcement: Announcement::from_headers(headers)?,
        })
    }
}

/// Identifies a host within its project. It survives a restart of the host, as the cached chunks do. Sites with
/// different labels may use the same private addresses.
fn host_id(group: &str, address: SocketAddr) -> u64 {
    let hash = blake3::hash(format!("{group} {address}").as_bytes());
    u64::from_le_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
}

fn chunk_key(group: &str, (image, index, digest): (ImageId, u32, ChunkName)) -> ChunkKey {
    let mut key = blake3::Hasher::new_keyed(&digest.0);
    key.update(&image.0).update(&index.to_le_bytes());
    key.update(group.as_bytes()).finalize().into()
}

fn is_within(time: Option<Instant>, period: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < period)
}

impl Groups {
    /// Records that a host asks for a chunk, and returns the peers from which it should get the chunk instead. The
    /// caller must have checked that the host may download the image.
    pub(super) fn refer(
        &self,
        applicant: &Applicant<'_>,
        (image, index, digest): (ImageId, u32, ChunkName),
        is_urgent: bool,
    ) -> Vec<Referral> {
        let mut projects = self.0.lock();
        let Some((Project { hosts, tracker, .. }, id)) = projects.admit(applicant) else {
            return Vec::new();
        };
        let Announcement { host, group, .. } = &applicant.announcement;

        let key = chunk_key(group, (image, index, digest));
        let is_usable = |peer: u64| hosts.get(&peer).is_some_and(Member::is_usable);
        let peers = tracker.refer(key, id, is_urgent, is_usable);

        let peers = peers.iter().filter_map(|peer| hosts.get(peer));
        let referrals = peers.map(|peer| {
            let seconds = (peer.announced_at.elapsed() + TICKET_LIFETIME).as_secs();
            Referral {
                host: peer.announcement.host.clone(),
                ticket: peer.announcement.issue_ticket(&host.key, digest, seconds),
            }
        });
        referrals.collect()
    }

    /// Records that a host asks for parts of a chunk. Returns true if it should ask for the whole chunk instead, because
    /// another host has that or wants parts of it too. Hosts share only whole chunks, so the node would otherwise send
    /// the parts to each of them.
    pub(super) fn should_share_whole(
        &self,
        applicant: &Applicant<'_>,
        chunk: (ImageId, u32, ChunkName),
        is_urgent: bool,
    ) -> bool {
        let mut projects = self.0.lock();
        let Some((project, id)) = projects.admit(applicant) else {
            return false;
        };
        let key = chunk_key(&applicant.announcement.group, chunk);
        let is_usable = |peer: u64| project.hosts.get(&peer).is_some_and(Member::is_usable);
        let others = project.parts_tracker.refer(key, id, true, is_usable);
        !others.is_empty() || project.tracker.would_refer(key, id, is_urgent, is_usable)
    }

    fn group_state(&self, applicant: &Applicant<'_>) -> Option<GroupState> {
        let mut projects = self.0.lock();
        let (Project { hosts, .. }, id) = projects.admit(applicant)?;

        // Each host checks the next one in a ring, so that all ports are checked at a constant cost for each.
        let ring = hosts.range(id..).skip(1).chain(hosts.range(..id));
        let mut peers = ring.map(|(_, peer)| peer).filter(|peer| {
            peer.announcement.group == applicant.announcement.group && peer.is_running()
        });
        let check = peers.next().map(|peer| peer.announcement.host.clone());
        Some(GroupState {
            peers: usize::from(check.is_some()) + peers.count(),
            check,
            is_unreachable: is_within(hosts.get(&id)?.unreachable_at, RUNNING_TIME),
        })
    }
}

impl Projects {
    /// Records a host and its complaint, and returns its project and its ID. Returns `None` if there is no room for it.
    fn admit(&mut self, applicant: &Applicant<'_>) -> Option<(&mut Project, u64)> {
        if !is_within(self.swept_at, SWEEP_INTERVAL) {
            self.sweep();
        }
        let others = self.by_id.len() - usize::from(self.by_id.contains_key(applicant.project));
        if others >= MAX_PROJECTS {
            return None;
        }
        let project = self.by_id.entry(applicant.project.to_owned()).or_default();
        project.tracker.expire(MEMORY, MAX_CHUNKS / (others + 1));
        project
            .parts_tracker
            .expire(PARTS_MEMORY, MAX_CHUNKS / (others + 1));

        let mut announcement = applicant.announcement.clone();
        let id = host_id(&announcement.group, announcement.host.address);
        if !project.hosts.contains_key(&id) && project.hosts.len() >= MAX_HOSTS / (others + 1) {
            return None;
        }

        // A complaint names a key, so it ends when the peer restarts.
        if let Some(complaint) = announcement.complaint.take()
            && let peer_id = host_id(&announcement.group, complaint.host.address)
            && let Some(peer) = project.hosts.get_mut(&peer_id)
            && peer.announcement.host == complaint.host
        {
            peer.complaint_at = Some(Instant::now());
            if complaint.is_unreachable {
                peer.unreachable_at = peer.complaint_at;
            }
        }

        let known = project.hosts.get(&id);
        let known = known.filter(|known| known.announcement.host == announcement.host);
        let member = Member {
            complaint_at: known.and_then(|known| known.complaint_at),
            unreachable_at: known.and_then(|known| known.unreachable_at),
            announced_at: Instant::now(),
            announcement,
        };
        project.hosts.insert(id, member);
        Some((project, id))
    }

    /// Forgets silent hosts, and cuts each project down to its share, which shrinks when other projects appear.
    fn sweep(&mut self) {
        self.swept_at = Some(Instant::now());
        let count = self.by_id.len();
        self.by_id.retain(|_, project| {
            let hosts = &mut project.hosts;
            hosts.retain(|_, host| host.announced_at.elapsed() < MEMORY);
            while hosts.len() > MAX_HOSTS / count {
                hosts.pop_last();
            }
            project.tracker.expire(MEMORY, MAX_CHUNKS / count);
            project
                .parts_tracker
                .expire(PARTS_MEMORY, MAX_CHUNKS / count);
            !hosts.is_empty()
        });
    }
}

/// `GET /v2/glimpse/v1/peers`: records a host, and tells it about its group.
pub(crate) fn show_group(app: &ApiState, context: &Context, headers: &HeaderMap) -> ApiResult {
    check_project(&app.policy, "get_images", context)?;
    if context.read_only || context.project_id.is_none() {
        return Err(ApiError::forbidden(
            "Only a user of a project can share chunks.",
        ));
    }
    let applicant = Applicant::from_request(context, headers).ok_or_else(|| {
        let header = sharing::HEADER;
        ApiError::bad_request(format!("The header {header} is missing or invalid."))
    })?;
    let state = app.edges.groups.group_state(&applicant);
    let state = state.ok_or_else(|| ApiError::conflict("Too many hosts share chunks."))?;
    Ok(responses::json(json!(state).to_string()))
}
