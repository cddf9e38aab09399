//! Parses oslo.messaging's transport URL: `rabbit://user:password@host:port,user:password@host:port/vhost`.
//!
//! It is not a standard URL, because it lists several hosts, each with its own login. Errors never quote it.

use std::{fmt, net::Ipv6Addr};

use glimpse_base::Secret;
use percent_encoding::percent_decode_str;

use crate::AmqpConfig;

/// The port that oslo.messaging uses if a host has none, with or without TLS.
const DEFAULT_PORT: u16 = 5672;

/// One broker of a transport URL. It is displayed as `host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// The host name or IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The user to log in as.
    pub username: String,
    /// The user's password.
    pub password: Secret,
    /// The virtual host.
    pub vhost: String,
}

impl fmt::Display for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl AmqpConfig {
    /// Returns the brokers of `transport_url`, of which there is at least one.
    pub fn brokers(&self) -> Result<Vec<Broker>, &'static str> {
        parse_transport_url(self.transport_url.reveal())
    }
}

fn parse_transport_url(url: &str) -> Result<Vec<Broker>, &'static str> {
    let rest = url.strip_prefix("rabbit://");
    let rest = rest.ok_or("must begin with rabbit://, because only RabbitMQ is supported")?;
    if rest.contains(['?', '#']) {
        return Err("must have no query; write '?' and '#' in a password as %3F and %23");
    }
    let (hosts, vhost) = rest.split_once('/').unwrap_or((rest, ""));
    if vhost.contains('@') {
        return Err("has an '@' after its first '/'; write '/' in a password as %2F");
    }
    let vhost = percent_decode_part(if vhost.is_empty() { "/" } else { vhost })?;
    if vhost.len() > 255 {
        return Err("has a virtual host that is longer than 255 bytes");
    }
    // Requiring a login for each host also keeps the part of a password before a comma from being taken for a host.
    let brokers = hosts.split(',').filter(|text| !text.is_empty());
    let brokers = brokers.map(|text| parse_broker(text, &vhost));
    let brokers = brokers.collect::<Result<Vec<_>, _>>()?;
    if brokers.is_empty() {
        Err("names no broker")
    } else {
        Ok(brokers)
    }
}

fn parse_broker(text: &str, vhost: &str) -> Result<Broker, &'static str> {
    let (login, address) = text.rsplit_once('@').ok_or(
        "must give each broker as user:password@host:port; write ',' in a password as %2C",
    )?;
    let (username, password) = login.split_once(':').unwrap_or((login, ""));
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse::<u16>().ok()),
        Some(_) | None => (address, Some(DEFAULT_PORT)),
    };
    let port = port.filter(|port| *port != 0);
    let in_brackets = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let host = match in_brackets {
        Some(inner) if inner.parse::<Ipv6Addr>().is_ok() => inner,
        None if !host.is_empty() && host.chars().all(is_plain) => host,
        Some(_) | None => return Err("has an invalid host; write an IPv6 address in brackets"),
    };
    Ok(Broker {
        host: host.to_owned(),
        port: port.ok_or("has a port that is not a number from 1 to 65535")?,
        username: percent_decode_part(username)?,
        password: Secret::new(percent_decode_part(password)?),
        vhost: vhost.to_owned(),
    })
}

fn percent_decode_part(text: &str) -> Result<String, &'static str> {
    let decoded = percent_decode_str(text).decode_utf8().map(String::from);
    decoded.map_err(|_| "has percent-encoded text that is not UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transport_url_parses_login_and_address_per_broker() {
        let brokers =
            parse_transport_url("rabbit://a:p%2Fw@x@one:5671,b%40c:q:r@[::1],d:@two/my%2Fhost")
                .unwrap();
        let found = brokers.iter().map(|broker| {
            let password = broker.password.reveal();
            format!("{} {password} {broker} {}", broker.username, broker.vhost)
        });
        let expected = [
            "a p/w@x one:5671 my/host",
            "b@c q:r [::1]:5672 my/host",
            "d  two:5672 my/host",
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }

    #[test]
    fn default_virtual_host_accepts_four_spellings() {
        for path in ["", "/", "//", "/%2F"] {
            let brokers = parse_transport_url(&format!("rabbit://a:b@host{path}")).unwrap();
            assert_eq!(brokers[0].vhost, "/", "{path}");
        }
    }

    #[test]
    fn invalid_transport_url_is_rejected() {
        for url in [
            "kafka://a:b@host",
            "rabbit://",
            "rabbit://host",
            "rabbit://a:b,c@host",
            "rabbit://a:b/c@host",
            "rabbit://a:b@",
            "rabbit://a:b@host:0",
            "rabbit://a:b@host:65536",
            "rabbit://a:b@::1",
            "rabbit://a:%FF@host",
            "rabbit://a:b@host/?ssl=1",
        ] {
            assert!(parse_transport_url(url).is_err(), "{url}");
        }
    }
}
