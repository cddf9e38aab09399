//! Decides which URLs may be fetched. The checks depend only on a URL, the addresses that its host resolves to, and
//! the networks that this machine is on.
//!
//! Each URL is parsed twice: by the `url` crate, whose result is used to connect, and literally as it is written. If
//! the crate reads the host as an IP address, the host must be written in the standard form. Otherwise spellings such
//! as `2130706433`, `0x7f.1` or full-width digits, which the crate accepts, could evade the lists of hosts.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use glimpse_config::UriFilter;
use ipnet::IpNet;
use url::{Host, Url};

use super::networks::Networks;

/// The error for a URL that may not be fetched. A client sees only the generic message, and the reason is for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("The URL is not allowed.")]
pub struct UrlRejected(
    /// The rule that rejected the URL.
    pub &'static str,
);

impl UrlRejected {
    /// The host's addresses could not be checked, so no rule has rejected the URL.
    pub const UNRESOLVED: Self = Self("the host name cannot be resolved");

    /// Returns true if a rule forbids the URL. Only such a URL may get the internal client: any other may be an
    /// external server's, which must not be able to redirect into this machine's networks.
    pub fn is_forbidden(self) -> bool {
        self != Self::UNRESOLVED
    }

    /// Returns the details for the log, for a `url` that `[import.uri_filter]` has rejected.
    pub fn cause(self, url: &str) -> String {
        let rule = format!("[import.uri_filter]: {}", self.0);
        let Some(url) = Url::parse(&super::without_credentials(url))
            .ok()
            .filter(Url::has_host)
        else {
            return rule;
        };

        // The rules concern only these parts. The path may hold a token, or the password of a mistyped URL.
        let (scheme, host) = (url.scheme(), url.host_str().unwrap_or_default());
        match url.port() {
            Some(port) => format!("{rule}: {scheme}://{host}:{port}"),
            None => format!("{rule}: {scheme}://{host}"),
        }
    }
}

/// The rules of `[import.uri_filter]`.
#[derive(Debug, Clone)]
pub struct UrlFilter {
    rules: UriFilter,
    /// Lists the networks in which only a listed host may be reached.
    closed_networks: Option<fn() -> Networks>,
}

impl UrlFilter {
    /// Builds the filter from its configuration. Host names are compared ignoring case and a trailing dot.
    pub fn new(config: &UriFilter) -> Self {
        let mut config = config.clone();
        for hosts in [
            &mut config.allowed_hosts,
            &mut config.disallowed_hosts,
            &mut config.internal_hosts,
        ] {
            for host in hosts {
                *host = normalize_host(host);
            }
        }
        for schemes in [&mut config.allowed_schemes, &mut config.disallowed_schemes] {
            schemes
                .iter_mut()
                .for_each(|name| name.make_ascii_lowercase());
        }
        Self {
            rules: config,
            closed_networks: None,
        }
    }

    /// Also rejects the addresses in the networks that `list` returns at the time of a check.
    pub(super) fn with_closed_networks(mut self, list: fn() -> Networks) -> Self {
        self.closed_networks = Some(list);
        self
    }

    /// Returns true if the operator has listed `host`, which may then have any address.
    pub(super) fn is_listed(&self, host: &str) -> bool {
        let host = normalize_host(host);
        self.rules.allowed_hosts.contains(&host) || self.rules.internal_hosts.contains(&host)
    }

    /// Parses a URL and applies every check that needs no DNS lookup.
    pub fn url(&self, text: &str) -> Result<Url, UrlRejected> {
        let url = Url::parse(text).map_err(|_| UrlRejected("the URL is invalid"))?;
        let raw = RawAuthority::parse(text).ok_or(UrlRejected("the URL has no valid host part"))?;

        let rules = &self.rules;
        let scheme = url.scheme();
        let is_allowed =
            passes_allow_and_deny_lists(&rules.allowed_schemes, &rules.disallowed_schemes, scheme);
        if !is_allowed || !matches!(scheme, "http" | "https") {
            return Err(UrlRejected(
                "the scheme is not allowed; see allowed_schemes and disallowed_schemes",
            ));
        }

        if let Some(port) = raw.port {
            let port: u16 = port
                .parse()
                .map_err(|_| UrlRejected("the port is invalid"))?;
            let is_allowed =
                passes_allow_and_deny_lists(&rules.allowed_ports, &rules.disallowed_ports, &port);
            if !is_allowed || url.port_or_known_default() != Some(port) {
                return Err(UrlRejected(
                    "the port is not allowed; see allowed_ports and disallowed_ports",
                ));
            }
        }

        let host = url.host().ok_or(UrlRejected("the URL has no host"))?;
        let is_standard_form = match host {
            Host::Ipv4(address) => raw.host.parse() == Ok(address),
            Host::Ipv6(address) => {
                let inner = raw.host.strip_prefix('[');
                let inner = inner.and_then(|host| host.strip_suffix(']'));
                inner.is_some_and(|inner| inner.parse() == Ok(address))
            }
            Host::Domain(_) => true,
        };
        if !is_standard_form {
            return Err(UrlRejected("the IP address is in a non-standard form"));
        }

        // The host lists have IPv6 addresses without the brackets that `Host` would print.
        let address = host_ip_address(&host);
        let name = address.map_or_else(|| host.to_string(), |address| address.to_string());
        let plain = normalize_host(&name);
        if !self.is_listed(&name)
            && !passes_allow_and_deny_lists(&rules.allowed_hosts, &rules.disallowed_hosts, &plain)
        {
            return Err(UrlRejected(
                "the host is not allowed; see allowed_hosts and disallowed_hosts",
            ));
        }
        if let Some(address) = address {
            self.addresses(&name, &[address])?;
        }
        Ok(url)
    }

    /// Returns the addresses of `host` that may be connected to. Fails if there are none.
    pub fn addresses(&self, host: &str, resolved: &[IpAddr]) -> Result<Vec<IpAddr>, UrlRejected> {
        if self.is_listed(host) {
            return Some(resolved.to_vec())
                .filter(|all| !all.is_empty())
                .ok_or(UrlRejected("the host has no address"));
        }

        let closed = match self.closed_networks {
            Some(list) => list().ok_or(UrlRejected("this machine's networks are unknown"))?,
            None => Arc::from(Vec::new()),
        };
        let denied = |address: IpAddr| {
            let denied = self.rules.disallowed_hosts.iter();
            self.rules.allowed_hosts.is_empty()
                && denied
                    .filter_map(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().ok())
                    .any(|host| host.to_canonical() == address.to_canonical())
        };
        let passed: Vec<IpAddr> = resolved
            .iter()
            .copied()
            .filter(|address| !is_local_or_special_ip(*address) && !denied(*address))
            .filter(|address| !is_in_networks(*address, &closed))
            .collect();
        if passed.is_empty() {
            return Err(UrlRejected(
                "the host's addresses are internal or denied; see internal_hosts",
            ));
        }
        Ok(passed)
    }
}

/// Returns true if `value` is in `allowed` or, when that list is empty, if it is not in `disallowed`.
fn passes_allow_and_deny_lists<T: PartialEq<U>, U: ?Sized>(
    allowed: &[T],
    disallowed: &[T],
    value: &U,
) -> bool {
    if allowed.is_empty() {
        !disallowed.iter().any(|denied| denied == value)
    } else {
        allowed.iter().any(|allowed| allowed == value)
    }
}

fn host_ip_address(host: &Host<&str>) -> Option<IpAddr> {
    match *host {
        Host::Ipv4(address) => Some(address.into()),
        Host::Ipv6(address) => Some(address.into()),
        Host::Domain(_) => None,
    }
}

/// Spells a host as a parsed URL does, so that an entry in a list matches however the operator has written it.
fn normalize_host(host: &str) -> String {
    let host = host.strip_suffix('.').unwrap_or(host);
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return address.to_string();
    }
    match Host::parse(host) {
        Ok(Host::Domain(name)) => name,
        _ => host.to_ascii_lowercase(),
    }
}

/// Returns true for a loopback, link-local, unspecified, broadcast or multicast address, including such an IPv4 address
/// embedded in an IPv6 address.
fn is_local_or_special_ip(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_local_or_special_v4(address),
        IpAddr::V6(address) => {
            address.is_loopback()
                || address.is_unspecified()
                || address.is_unicast_link_local()
                || address.is_multicast()
                || embedded_ipv4(address).is_some_and(is_local_or_special_v4)
        }
    }
}

fn is_local_or_special_v4(address: Ipv4Addr) -> bool {
    address.is_loopback()
        || address.is_link_local()
        || address.is_broadcast()
        || address.is_multicast()
        || address.octets()[0] == 0
}

/// Returns true if one of `networks` contains `address`, or the IPv4 address that is embedded in it.
fn is_in_networks(address: IpAddr, networks: &[IpNet]) -> bool {
    let embedded = match address {
        IpAddr::V4(_) => None,
        IpAddr::V6(address) => embedded_ipv4(address).map(IpAddr::V4),
    };
    networks.iter().any(|network| {
        network.contains(&address) || embedded.is_some_and(|inner| network.contains(&inner))
    })
}

/// Extracts the IPv4 address from an IPv4-mapped, IPv4-compatible, NAT64 or 6to4 address.
fn embedded_ipv4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let v4 = |high: u16, low: u16| Ipv4Addr::from(u32::from(high) << 16 | u32::from(low));
    match address.segments() {
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low] => Some(v4(high, low)),
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => Some(v4(high, low)),
        // Prefixes from RFC 8215 (local-use NAT64) and RFC 2765 (IPv4-translated addresses).
        [0x64, 0xff9b, 1, .., high, low] | [0, 0, 0, 0, 0xffff, 0, high, low] => {
            Some(v4(high, low))
        }
        [0x2002, high, low, ..] => Some(v4(high, low)),
        _ => None,
    }
}

/// The host and port of a URL exactly as they are written.
struct RawAuthority<'a> {
    host: &'a str,
    port: Option<&'a str>,
}

impl<'a> RawAuthority<'a> {
    /// Extracts the host and port. Returns `None` if the URL is ambiguous, for example because it contains whitespace,
    /// control characters or backslashes, which some parsers drop or convert.
    fn parse(text: &'a str) -> Option<Self> {
        if text.contains(|c: char| c.is_control() || c.is_whitespace() || c == '\\') {
            return None;
        }
        let (_, rest) = text.split_once("://")?;
        let authority = rest.split(['/', '?', '#']).next()?;
        let (before, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        if before.contains('@') {
            return None;
        }
        let bracket = host.rfind(']').unwrap_or(0);
        let port_at = host.get(bracket..)?.find(':').map(|at| bracket + at);
        let (host, port) = match port_at {
            Some(at) => (host.get(..at)?, host.get(at + 1..)),
            None => (host, None),
        };
        (!host.is_empty()).then_some(Self {
            host,
            port: port.filter(|port| !port.is_empty()),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn filter(change: impl FnOnce(&mut UriFilter)) -> UrlFilter {
        let mut config = UriFilter::default();
        change(&mut config);
        UrlFilter::new(&config)
    }

    fn any_port() -> UrlFilter {
        filter(|rules| rules.allowed_ports.clear())
    }

    #[test]
    fn allow_lists_override_deny_lists() {
        let plain = filter(|_| {});
        for good in [
            "http://images.example.org/a.img?x=1",
            "HTTPS://images.example.org:443/",
            "http://192.0.2.7/",
            "http://10.0.0.1:80/rfc1918",
            "http://[2001:db8::1]/",
            "http://user:secret@images.example.org/",
            "http://images.example.org:/",
        ] {
            assert!(plain.url(good).is_ok(), "{good}");
        }
        for bad in [
            "ftp://images.example.org/",
            "file:///etc/passwd",
            "http://images.example.org:22/",
            "http:///a",
            "http:a",
            "//images.example.org/",
            "images.example.org",
            "",
        ] {
            assert!(plain.url(bad).is_err(), "{bad}");
        }
        let hosts = filter(|rules| {
            rules.allowed_hosts = vec!["Good.example.".to_owned()];
            rules.disallowed_hosts = vec!["good.example".to_owned()];
            rules.disallowed_schemes = vec!["http".to_owned()];
        });
        assert!(hosts.url("http://GOOD.example./").is_ok());
        assert!(hosts.url("http://other.example/").is_err());
        let denied = filter(|rules| {
            rules.allowed_schemes.clear();
            rules.disallowed_schemes = vec!["http".to_owned()];
            rules.disallowed_hosts = vec!["bad.example".to_owned(), "192.0.2.1".to_owned()];
            rules.allowed_ports.clear();
            rules.disallowed_ports = vec![80];
        });
        assert!(denied.url("http://good.example/").is_err());
        assert!(denied.url("https://bad.example./").is_err());
        assert!(denied.url("https://good.example:80/").is_err());
        assert!(denied.url("https://good.example:8080/").is_ok());
        assert!(denied.url("https://[::ffff:192.0.2.1]/").is_err());
        let by_address: IpAddr = "192.0.2.1".parse().unwrap();
        assert!(denied.addresses("alias.example", &[by_address]).is_err());
    }

    #[test]
    fn local_addresses_are_rejected() {
        for host in [
            "127.0.0.1",
            "127.9.9.9",
            "127.0.0.1.",
            "2130706433",
            "0x7f000001",
            "0x7f.1",
            "0X7F.0.0.1",
            "017700000001",
            "0177.0.0.1",
            "127.1",
            "127.0.1",
            "0",
            "0.0.0.0",
            "%31%32%37.0.0.1",
            "１２７.0.0.1",
            "①②⑦.0.0.1",
            "127。0。0。1",
            "169.254.169.254",
            "2852039166",
            "0xa9fea9fe",
            "0251.0376.0251.0376",
            "[::1]",
            "[::]",
            "[::ffff:127.0.0.1]",
            "[::ffff:7f00:1]",
            "[::127.0.0.1]",
            "[0:0:0:0:0:ffff:a9fe:a9fe]",
            "[64:ff9b::127.0.0.1]",
            "[2002:7f00:1::]",
            "[fe80::1]",
            "[fe80::1%25eth0]",
            "[ff02::1]",
            "224.0.0.1",
            "255.255.255.255",
            "user@127.0.0.1",
            "good.example@127.0.0.1",
            "127.0.0.1\\@good.example",
            "127.0.0.1\t",
            "good.example@evil@127.0.0.1",
        ] {
            for url in [format!("http://{host}/"), format!("http://{host}:8080/x")] {
                assert!(any_port().url(&url).is_err(), "{url}");
            }
        }
        // Public addresses in these forms are rejected too.
        for host in [
            "3221225991",
            "0xc0000207",
            "192.0.519",
            "0300.0.2.7",
            "192.0.2.7.",
        ] {
            assert!(
                any_port().url(&format!("http://{host}/")).is_err(),
                "{host}"
            );
        }
    }

    #[test]
    fn allowed_host_may_be_local() {
        let filter = filter(|rules| {
            rules.allowed_hosts = ["127.0.0.1", "localhost", "::1"]
                .map(str::to_owned)
                .to_vec();
            rules.allowed_ports.clear();
        });
        assert!(filter.url("http://127.0.0.1:8080/x").is_ok());
        assert!(filter.url("http://[::1]:8080/x").is_ok());
        assert!(filter.url("http://2130706433:8080/x").is_err());
        let near = ["127.0.0.1".parse().unwrap()];
        assert_eq!(filter.addresses("localhost", &near), Ok(near.to_vec()));
        assert!(filter.addresses("other.example", &near).is_err());
        assert!(filter.addresses("localhost", &[]).is_err());
    }

    #[test]
    fn resolved_local_addresses_are_dropped() {
        let parse = |text: &str| text.parse::<IpAddr>().unwrap();
        let far = parse("192.0.2.1");
        let mixed = [parse("127.0.0.1"), far, parse("::1"), parse("169.254.1.1")];
        assert_eq!(any_port().addresses("x.example", &mixed), Ok(vec![far]));
        assert!(any_port().addresses("x.example", &mixed[2..]).is_err());
    }

    fn two_interfaces() -> Networks {
        let networks = ["198.51.100.70/26", "2001:db8:1::5/64"];
        Some(
            networks
                .iter()
                .map(|text| text.parse::<IpNet>().unwrap())
                .collect(),
        )
    }

    #[test]
    fn closed_networks_are_rejected_in_every_form() {
        let filter = any_port().with_closed_networks(two_interfaces);
        for (host, is_allowed) in [
            ("198.51.100.70", false),
            ("198.51.100.64", false),
            ("198.51.100.127", false),
            ("[::ffff:198.51.100.71]", false),
            ("[64:ff9b::198.51.100.71]", false),
            ("[2001:db8:1::ffff]", false),
            ("198.51.100.63", true),
            ("198.51.100.128", true),
            ("[2001:db8:2::5]", true),
        ] {
            let url = format!("http://{host}/");
            assert_eq!(filter.url(&url).is_ok(), is_allowed, "{url}");
        }

        let resolved = ["198.51.100.71", "203.0.113.1"].map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(
            filter.addresses("x.example", &resolved),
            Ok(vec![resolved[1]])
        );
        assert!(filter.addresses("x.example", &resolved[..1]).is_err());
    }

    #[test]
    fn listed_host_may_be_in_a_closed_network() {
        let inside: [IpAddr; 1] = ["198.51.100.71".parse().unwrap()];
        let hosts = vec!["Mirror.example".to_owned()];
        let allowed = filter(|rules| rules.allowed_hosts.clone_from(&hosts));
        let internal = filter(|rules| rules.internal_hosts.clone_from(&hosts));
        for (listing, allows_others) in [(allowed, false), (internal, true)] {
            let listing = listing.with_closed_networks(two_interfaces);
            assert!(listing.url("http://mirror.example/").is_ok());
            assert!(listing.addresses("mirror.example", &inside).is_ok());
            assert!(listing.addresses("other.example", &inside).is_err());
            assert_eq!(listing.url("http://other.example/").is_ok(), allows_others);
        }
    }

    #[test]
    fn only_listed_hosts_pass_if_the_networks_are_unknown() {
        let listing = filter(|rules| rules.internal_hosts = vec!["203.0.113.1".to_owned()]);
        let listing = listing.with_closed_networks(|| None);
        assert!(listing.url("http://203.0.113.1/").is_ok());
        assert!(listing.url("http://203.0.113.2/").is_err());
    }

    proptest! {
        #[test]
        fn obfuscated_local_addresses_are_rejected(
            near in prop_oneof![
                any::<[u8; 3]>().prop_map(|[b, c, d]| Ipv4Addr::new(127, b, c, d)),
                any::<[u8; 2]>().prop_map(|[c, d]| Ipv4Addr::new(169, 254, c, d)),
                any::<[u8; 3]>().prop_map(|[b, c, d]| Ipv4Addr::new(0, b, c, d)),
            ],
            form in 0usize..9,
            tail in "(:[0-9]{1,5})?(/[a-z@:.]{0,8})?",
        ) {
            let [a, b, c, d] = near.octets();
            let number = u32::from(near);
            let host = match form {
                0 => near.to_string(),
                1 => number.to_string(),
                2 => format!("{number:#x}"),
                3 => format!("0{number:o}"),
                4 => format!("{a:#x}.{b}.0{c:o}.{d:#04x}"),
                5 => format!("{a}.{}", number & 0xff_ffff),
                6 => format!("[::ffff:{near}]"),
                7 => format!("[64:ff9b::{near}]"),
                _ => format!("user:pw@{near}"),
            };
            let url = format!("http://{host}{tail}");
            prop_assert!(any_port().url(&url).is_err(), "{}", url);
        }

        #[test]
        fn accepted_urls_are_never_local(text in "https?://\\PC{0,40}") {
            if let Ok(url) = any_port().url(&text) {
                let host = url.host().unwrap();
                prop_assert!(host_ip_address(&host).is_none_or(|address| !is_local_or_special_ip(address)), "{}", url);
            }
        }
    }

    #[test]
    fn cause_names_only_the_scheme_host_and_port() {
        for (url, place) in [
            (
                "http://user:secret@mirror:81/secret?secret",
                ": http://mirror:81",
            ),
            ("s3://key:sec/ret@mirror/bucket", ": s3://mirror"),
            ("user:secret@mirror/disk.img", ""),
            ("htps:/user:secret@mirror/disk.img", ""),
        ] {
            let cause = UrlRejected("rule").cause(url);
            assert_eq!(cause, format!("[import.uri_filter]: rule{place}"));
        }
    }

    #[test]
    fn listed_host_matches_in_any_spelling() {
        for (entry, url) in [
            ("[2001:DB8:0::1]", "http://[2001:db8::1]/"),
            ("bücher.example", "http://bücher.example/"),
        ] {
            let allowing = filter(|rules| rules.allowed_hosts = vec![entry.to_owned()]);
            allowing.url(url).unwrap();
            let denying = filter(|rules| rules.disallowed_hosts = vec![entry.to_owned()]);
            denying.url(url).unwrap_err();
        }
    }
}
