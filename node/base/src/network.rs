//! Parses IP networks in CIDR notation and tests addresses against them.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::Ipv6Net;

/// An IP network in CIDR form. IPv4 addresses are stored as IPv4-mapped IPv6 addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network(Ipv6Net);

impl Network {
    /// Parses `address/bits` or a single address.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits.parse::<u8>().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let all: u8 = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.unwrap_or(all);
        let bits = 128 - all.checked_sub(bits)?;
        Some(Self(Ipv6Net::new(map_to_ipv6(address), bits).ok()?.trunc()))
    }

    /// Returns true if the network contains `address`.
    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&map_to_ipv6(address))
    }
}

fn map_to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_addresses_with_its_prefix() {
        let has = |network: &str, address: &str| {
            let network = Network::parse(network).unwrap();
            network.contains(address.parse().unwrap())
        };
        assert!(has("10.0.0.0/8", "10.255.0.1") && !has("10.0.0.0/8", "11.0.0.1"));
        assert!(has("10.1.2.3/8", "10.9.9.9") && has("10.1.2.3", "10.1.2.3"));
        assert!(has("0.0.0.0/0", "9.9.9.9") && !has("0.0.0.0/0", "2001:db8::1"));
        assert!(has("::1", "::1") && has("2001:db8::/32", "2001:db8:1::"));
        for wrong in ["", "10.0.0.0/33", "::/129", "10.0.0.0/a", "host", "/8"] {
            assert_eq!(Network::parse(wrong), None, "{wrong}");
        }
    }
}
