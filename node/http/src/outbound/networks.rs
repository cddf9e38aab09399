//! Lists the networks on which this machine has an address. They usually hold the cloud's internal services, so the
//! filter keeps users' URLs out of them.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use parking_lot::Mutex;

/// How long a list is reused. Addresses come and go while a node runs, but a network host can have thousands of
/// interfaces, which are too slow to list for each request.
const MAX_AGE: Duration = Duration::from_secs(5);

/// Addresses with the lengths of their networks' prefixes, or `None` if they cannot be listed.
pub(super) type Networks = Option<Arc<[IpNet]>>;

/// The latest list, and when it was made.
static LATEST: Mutex<Option<(Instant, Networks)>> = Mutex::new(None);

/// Returns the networks of all of this machine's interfaces.
pub(super) fn own_networks() -> Networks {
    let mut latest = LATEST.lock();
    if let Some((time, networks)) = &*latest
        && time.elapsed() < MAX_AGE
    {
        return networks.clone();
    }

    let networks = list_networks();
    *latest = Some((Instant::now(), networks.clone()));
    networks
}

fn list_networks() -> Networks {
    let interfaces = match getifaddrs() {
        Ok(interfaces) => interfaces,
        Err(error) => {
            tracing::error!(
                %error,
                "cannot list this machine's addresses, so only the hosts that [import.uri_filter] lists can be fetched; \
                 a systemd unit must have AF_NETLINK in RestrictAddressFamilies"
            );
            return None;
        }
    };

    let mut networks = Vec::new();
    for interface in interfaces {
        let Some(address) = interface.address.as_ref().and_then(ip_address) else {
            continue;
        };
        let mask = interface.netmask.as_ref().and_then(ip_address);
        let network = mask.and_then(|mask| IpNet::with_netmask(address, mask).ok());
        networks.push(network.unwrap_or(IpNet::from(address)));
    }
    Some(Arc::from(networks))
}

/// Returns `None` for an address of another family, such as a hardware address.
fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(IpAddr::V4(v4.ip())),
        None => address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_has_the_loopback_address_with_its_prefix() {
        let loopback: IpNet = "127.0.0.1/8".parse().unwrap();
        assert!(own_networks().unwrap().contains(&loopback));
    }
}
