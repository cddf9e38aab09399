//! Decides which URLs bypass a proxy. It accepts the entries of the variable `no_proxy` that Python's `urllib` and
//! `requests` accept.

use std::net::IpAddr;

use reqwest::Url;

use crate::Network;

/// Whether one of the entries names the host of `url`. Host names are not resolved.
pub fn matches(entries: &[String], url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let port = url.port_or_known_default().unwrap_or_default();
    let host_and_port = format!("{host}:{port}");

    entries.iter().any(|entry| {
        if let Some(network) = Network::parse(entry) {
            return address.is_some_and(|address| network.contains(address));
        }
        let domain = entry.trim_start_matches('.').to_ascii_lowercase();
        entry == "*" || is_in_domain(host, &domain) || is_in_domain(&host_and_port, &domain)
    })
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    let rest = if domain.is_empty() {
        None
    } else {
        host.strip_suffix(domain)
    };
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_entries_match_hosts_domains_ports_and_networks() {
        for (entry, url, expected) in [
            ("*", "http://example.org/", true),
            ("Example.org", "http://example.org:81/", true),
            (".example.org", "https://images.example.org/", true),
            ("example.org", "http://other-example.org/", false),
            ("example.org:443", "https://example.org/", true),
            ("example.org:443", "http://example.org/", false),
            ("192.0.2.1", "http://192.0.2.1/", true),
            ("192.0.2.1", "http://192.0.2.10/", false),
            ("192.0.2.0/24", "http://192.0.2.10/", true),
            ("192.0.2.0/24", "http://example.org/", false),
            ("::1", "http://[::1]/", true),
            ("[::1]", "http://[::1]/", true),
            ("", "http://example.org./", false),
        ] {
            let found = matches(&[entry.to_owned()], &url.parse().unwrap());
            assert_eq!(found, expected, "{entry} for {url}");
        }
    }
}
