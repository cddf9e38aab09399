//! This host's membership in a sharing group (`[edge.sharing]`).
//!
//! The host makes a new TLS key and a new secret at each start, and tells the upstream of both with each chunk request
//! that it makes with the login of `[edge.nova]`. It keeps no list of the other hosts: each referral names a peer's
//! address and key, and carries a ticket that only the upstream and that peer can have signed.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use glimpse_cache::ChunkName;
use glimpse_config::{
    Config, EdgeConfig,
    peer_tls::{
        authority::generate_key,
        keys::{KeyTls, fingerprint},
    },
};
use glimpse_protocol::{
    reports::edge::SharingStatus,
    sharing::{self, Announcement, Complaint, GroupState, Host},
};
use glimpse_sharing::history::AVOIDANCE;
use http::{HeaderValue, Method, StatusCode, Uri};
use parking_lot::Mutex;
use rustls::{ClientConfig, ServerConfig};
use tokio::{
    net::{UdpSocket, lookup_host},
    time::{Instant, sleep, timeout},
};

use crate::{
    account::{Account, AccountError},
    caller::Caller,
    data::EdgePlane,
    error::EdgeError,
    upstream::Endpoint,
};

/// The pause between announcements doubles from the first value to the second.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(30);
pub(super) const PAUSES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(FIRST_PAUSE)
    .with_max_delay(INTERVAL)
    .without_max_times();
/// The pause after the upstream has refused an announcement, as Glance does.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(300);

const MAX_RESPONSE_BYTES: usize = 1024;

/// Maximum number of peers to which connections are kept.
const MAX_ENDPOINTS: usize = 32;

/// After this many peers in a row have not responded, the host asks for no referrals for a while.
const MAX_UNREACHABLE_PEERS: u32 = 3;

/// This host's identity in its group, and what it knows of the group.
pub(crate) struct Group {
    pub(crate) listen: SocketAddr,
    label: String,
    tls: KeyTls,
    secret: String,
    started: Instant,
    config: EdgeConfig,
    /// The peers that were used last, latest first.
    endpoints: Mutex<VecDeque<(Host, Arc<Endpoint>)>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The address that the other hosts are given. `None` until it is known.
    address: Option<SocketAddr>,
    complaint: Option<(Complaint, Instant)>,
    /// How many peers in a row have not answered a request for a chunk, and when the last one did not.
    unreachable_peers: u32,
    unreachable_at: Option<Instant>,
    /// The result of the latest announcement.
    response: Option<Result<GroupState, String>>,
}

impl Group {
    /// Returns `None` unless the configuration turns sharing on.
    pub(crate) fn new(config: &Config) -> Result<Option<Self>, String> {
        let (edge, sharing) = (&config.edge, &config.edge.sharing);
        let listen = sharing.listen.parse::<SocketAddr>().ok();
        let (Some(listen), Some(_)) = (listen, &edge.nova.instances_path) else {
            return Ok(None);
        };

        let key = generate_key().map_err(|cause| cause.to_string())?;
        Ok(Some(Self {
            listen,
            label: sharing.group.clone(),
            tls: KeyTls::named_by_fingerprints(&key)?,
            secret: hex::encode(rand::random::<[u8; 24]>()),
            started: Instant::now(),
            config: edge.clone(),
            endpoints: Mutex::default(),
            state: Mutex::default(),
        }))
    }

    pub(crate) fn server_tls(&self) -> Arc<ServerConfig> {
        self.tls.configs().server
    }

    /// Returns true if the chunks that are fetched for `caller` may come from other hosts. The upstream puts a host into
    /// the group of the login that announces it, so no other login may be used for that.
    pub(crate) fn applies_to(&self, caller: &Caller) -> bool {
        let state = self.state.lock();
        let is_cut_off = state.unreachable_peers >= MAX_UNREACHABLE_PEERS
            && state
                .unreachable_at
                .is_some_and(|at| at.elapsed() < AVOIDANCE);
        caller.is_host_login && state.address.is_some() && !is_cut_off
    }

    /// Returns the header with which `caller` announces this host, or `None` if it must not.
    pub(crate) fn announcement(&self, caller: &Caller) -> Option<HeaderValue> {
        if !caller.is_host_login {
            return None;
        }
        let state = self.state.lock();
        let announcement = Announcement {
            host: Host {
                address: state.address?,
                key: self.tls.fingerprint().to_owned(),
            },
            group: self.label.clone(),
            secret: self.secret.clone(),
            uptime: self.started.elapsed().as_secs(),
            complaint: state.recent_complaint().cloned(),
        };
        announcement.to_header_value()
    }

    /// Returns true if the upstream has issued `ticket` to the holder of the TLS key `client_key`, for this chunk.
    pub(crate) fn accepts_ticket(&self, ticket: &str, client_key: &[u8], chunk: ChunkName) -> bool {
        let uptime = self.started.elapsed().as_secs();
        sharing::is_valid_ticket(
            ticket,
            &self.secret,
            uptime,
            &fingerprint(client_key),
            chunk,
        )
    }

    /// Returns the connections to a host, which accept only that host's key.
    pub(super) fn endpoint(&self, host: &Host) -> Option<Arc<Endpoint>> {
        let mut endpoints = self.endpoints.lock();
        let known = endpoints.iter().position(|(known, _)| known == host);
        let endpoint = match known.and_then(|position| endpoints.remove(position)) {
            Some((_, endpoint)) => endpoint,
            None if host.is_valid() => {
                let tls = ClientConfig::clone(&self.tls.configs().client);
                let url = format!("https://{}", host.address);
                Endpoint::for_peer(&url, &host.key, tls, &self.config).ok()?
            }
            None => return None,
        };
        endpoints.push_front((host.clone(), Arc::clone(&endpoint)));
        endpoints.truncate(MAX_ENDPOINTS);
        Some(endpoint)
    }

    /// Notes that a peer has failed to send a chunk, and tells the upstream with the next requests.
    pub(super) fn record_failure(&self, host: &Host, is_unreachable: bool) {
        let mut state = self.state.lock();
        let is_repeated = state
            .recent_complaint()
            .is_some_and(|last| last.host == *host);
        if is_unreachable && !is_repeated {
            state.unreachable_peers = state.unreachable_peers.saturating_add(1);
            state.unreachable_at = Some(Instant::now());
        }
        state.complain(host, is_unreachable);
    }

    /// Notes that a peer has responded.
    pub(super) fn record_response(&self) {
        self.state.lock().unreachable_peers = 0;
    }

    /// Returns true if the upstream has heard from another host that it cannot reach this one.
    pub(crate) fn is_reported_unreachable(&self) -> bool {
        matches!(&self.state.lock().response, Some(Ok(group)) if group.is_unreachable)
    }

    /// Returns true if this host reaches the upstream over loopback, and so gives the others a useless address.
    pub(crate) fn announces_loopback(&self) -> bool {
        let address = self.state.lock().address;
        self.listen.ip().is_unspecified()
            && address.is_some_and(|address| address.ip().is_loopback())
    }

    pub(crate) fn status(&self) -> SharingStatus {
        let state = self.state.lock();
        let response = state.response.clone().transpose();
        SharingStatus {
            address: state.address.map(|address| address.to_string()),
            group: self.label.clone(),
            peers: response.clone().ok().flatten().map(|group| group.peers),
            problem: response.err(),
        }
    }

    /// Announces this host once, and checks the port of the peer that the upstream names.
    async fn announce(&self, plane: &EdgePlane, caller: &Caller) -> Result<GroupState, EdgeError> {
        let request = || {
            let mut request =
                caller.build_authenticated_request(Method::GET, "/v2/glimpse/v1/peers");
            let announcement = self.announcement(caller);
            request
                .headers_mut()
                .extend(announcement.map(|value| (sharing::HEADER, value)));
            request
        };
        let body = plane.upstream.get(request, MAX_RESPONSE_BYTES).await?;
        let state: GroupState = serde_json::from_slice(&body).or(Err(
            EdgeError::InvalidResponse("it does not describe a group"),
        ))?;

        let mut responsive = None;
        if let Some(host) = &state.check
            && let Some(endpoint) = self.endpoint(host)
        {
            match timeout(self.config.health_timeout, endpoint.probe(None)).await {
                Ok(Ok(_)) => {
                    self.record_response();
                    responsive = Some(Arc::clone(&endpoint));
                }
                Ok(Err(_)) | Err(_) => self.state.lock().complain(host, true),
            }
        }
        plane.sharing.stall_check.run(responsive).await;
        Ok(state)
    }

    /// Finds the address that the other hosts are given. It is looked up again and again, because an edge may start
    /// before its network, and a load balancer hides the address from the upstream.
    async fn update_address(&self, bound: SocketAddr) -> io::Result<()> {
        let mut ip = bound.ip();
        if ip.is_unspecified() {
            let route = async {
                let addresses = resolve(&self.config.upstream).await?;
                source_address(order_routes(addresses, self.listen, bound)).await
            };
            ip = timeout(self.config.health_timeout, route).await??;
        }
        self.state.lock().address = Some(SocketAddr::new(ip, bound.port()));
        Ok(())
    }
}

impl State {
    fn complain(&mut self, host: &Host, is_unreachable: bool) {
        let complaint = Complaint {
            host: host.clone(),
            is_unreachable,
        };
        self.complaint = Some((complaint, Instant::now()));
    }

    /// Returns the last complaint for long enough that the next regular announcement carries it.
    fn recent_complaint(&self) -> Option<&Complaint> {
        let (complaint, at) = self.complaint.as_ref()?;
        (at.elapsed() < AVOIDANCE.max(INTERVAL) + FIRST_PAUSE).then_some(complaint)
    }
}

async fn resolve(url: &str) -> io::Result<Vec<SocketAddr>> {
    let uri = Uri::try_from(url).map_err(io::Error::other)?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let addresses = lookup_host((host, uri.port_u16().unwrap_or(443))).await?;
    Ok(addresses.collect())
}

/// Returns those of the upstream's addresses whose family the `bound` listener accepts, in the order in which to try
/// them. If the `configured` address is `0.0.0.0`, IPv6 is used only for lack of IPv4, because the firewall may be open
/// only for IPv4.
fn order_routes(
    mut addresses: Vec<SocketAddr>,
    configured: SocketAddr,
    bound: SocketAddr,
) -> Vec<SocketAddr> {
    addresses.retain(|address| address.is_ipv4() || bound.is_ipv6());
    addresses.sort_by_key(|address| address.is_ipv6() && configured.is_ipv4());
    addresses
}

/// Returns the address from which this host reaches the first of `targets` to which it has a route. It sends nothing.
async fn source_address(targets: Vec<SocketAddr>) -> io::Result<IpAddr> {
    let mut failure =
        io::Error::other("the upstream has no IPv4 address, and this host cannot listen on IPv6");
    for target in targets {
        let any = match target {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        match socket.connect(target).await {
            Ok(()) => return Ok(socket.local_addr()?.ip()),
            Err(cause) => failure = cause,
        }
    }
    Err(failure)
}

/// Announces this host, whose listener is `bound`, for as long as the edge runs. Sharing itself needs only the address.
/// The announcements let the hosts check each other's ports before any image is booted.
pub(crate) async fn announce_periodically(
    plane: Arc<EdgePlane>,
    account: Arc<Account>,
    bound: SocketAddr,
) {
    let Some(group) = plane.peers.group() else {
        return;
    };
    for mut pause in PAUSES.build() {
        let response = match group.update_address(bound).await {
            Ok(()) => {
                let plane = &*plane;
                let announce =
                    |caller: Arc<Caller>| async move { group.announce(plane, &caller).await };
                account.run_as_host(announce).await.map_err(|error| {
                    let (problem, is_refusal) = describe_failure(&error);
                    if is_refusal {
                        pause = PAUSE_AFTER_REFUSAL;
                    }
                    problem
                })
            }
            Err(cause) => Err(format!("this host's address is unknown: {cause}")),
        };
        group.state.lock().response = Some(response);
        sleep(pause).await;
    }
}

/// Returns why an announcement has failed, and whether repeating it soon would be useless.
fn describe_failure(error: &AccountError) -> (String, bool) {
    match error {
        AccountError::Edge(EdgeError::UpstreamStatus(StatusCode::NOT_FOUND)) => {
            let problem = "the upstream is not Glimpse, or its chunk API is off";
            (problem.to_owned(), true)
        }
        AccountError::Edge(EdgeError::UpstreamStatus(StatusCode::UNAUTHORIZED)) => {
            let problem = "its login may not GET /v2/glimpse/v1/peers; check its access rules";
            (problem.to_owned(), true)
        }
        AccountError::Edge(cause) => (cause.to_string(), cause.is_denial()),
        // Failed logins can lock the account.
        AccountError::Login => (error.to_string(), true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_is_used_for_lack_of_ipv4_and_only_if_the_listener_has_it() {
        let [v4, v6, any_v4, any_v6] = ["192.0.2.1:1", "[2001:db8::1]:1", "0.0.0.0:2", "[::]:2"]
            .map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(order_routes(vec![v6], any_v4, any_v6), [v6]);
        assert_eq!(order_routes(vec![v6, v4], any_v4, any_v6), [v4, v6]);
        assert_eq!(order_routes(vec![v6, v4], any_v6, any_v6), [v6, v4]);
        assert_eq!(order_routes(vec![v6, v4], any_v6, any_v4), [v4]);
    }
}
