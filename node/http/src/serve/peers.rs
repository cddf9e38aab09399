//! Counts the open connections of each client address (peer), so that one client cannot use up the connection limit.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;

/// The connection counts of one listener's peers. There are never more entries than open connections.
pub(super) struct PeerLimiter {
    /// Maximum number of concurrent connections from one peer, or 0 for no limit.
    limit: usize,
    open: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A permit for one connection from a peer. It is released when dropped.
pub(super) struct PeerPermit {
    peer: IpAddr,
    open: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

impl PeerLimiter {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            open: Arc::default(),
        }
    }

    /// Returns a permit for one more connection from `address`, or `None` if that peer is at its limit.
    pub(super) fn try_acquire(&self, address: IpAddr) -> Option<PeerPermit> {
        let peer = connection_limit_key(address);
        let mut open = self.open.lock();
        let count = open.entry(peer).or_default();
        if self.limit != 0 && *count >= self.limit {
            return None;
        }
        *count += 1;
        drop(open);
        Some(PeerPermit {
            peer,
            open: Arc::clone(&self.open),
        })
    }
}

impl PeerPermit {
    /// Leaves the connection out of its peer's count. [`Self::count_again`] must follow before the permit is dropped.
    pub(super) fn stop_counting(&self) {
        let mut open = self.open.lock();
        if let Some(count) = open.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.peer);
            }
        }
    }

    /// Counts the connection again, even if its peer has reached the limit meanwhile.
    pub(super) fn count_again(&self) {
        *self.open.lock().entry(self.peer).or_default() += 1;
    }
}

impl Drop for PeerPermit {
    fn drop(&mut self) {
        self.stop_counting();
    }
}

/// Returns the key under which an address's connections are counted: an IPv4 address itself, or the /64 network of an
/// IPv6 address, because a single client usually controls a whole /64.
fn connection_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = u128::from(address) & !u128::from(u64::MAX);
            IpAddr::V6(Ipv6Addr::from(network))
        }
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn connection_limit_is_per_peer() {
        let peers = PeerLimiter::new(2);
        let first = peers.try_acquire(ip("10.0.0.1")).unwrap();
        let _second = peers.try_acquire(ip("::ffff:10.0.0.1")).unwrap();
        assert!(peers.try_acquire(ip("10.0.0.1")).is_none());
        assert!(peers.try_acquire(ip("10.0.0.2")).is_some());
        drop(first);
        assert!(peers.try_acquire(ip("10.0.0.1")).is_some());
    }

    #[test]
    fn ipv6_network_counts_as_one_peer() {
        let peers = PeerLimiter::new(1);
        let _one = peers.try_acquire(ip("2001:db8::1")).unwrap();
        assert!(peers.try_acquire(ip("2001:db8::ffff:2")).is_none());
        assert!(peers.try_acquire(ip("2001:db8:0:1::1")).is_some());
    }

    #[test]
    fn disconnected_peers_are_forgotten() {
        let peers = PeerLimiter::new(0);
        let permits: Vec<_> = (0..9).map(|_| peers.try_acquire(ip("10.0.0.1"))).collect();
        assert!(permits.iter().all(Option::is_some));
        drop(permits);
        assert!(peers.open.lock().is_empty());
    }
}
