//! What a node and the hosts that share chunks tell each other.
//!
//! A host describes itself in a header of each chunk request, so a node needs no registration, and nodes that know
//! nothing of each other can serve the same hosts. The node may answer with [`Referral`]s instead of the chunk.

use std::{fmt, net::SocketAddr};

use glimpse_cache::ChunkName;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

/// The request header that carries an [`Announcement`] as JSON.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-host");

/// The response header that tells a host which fetches in the background that a boot on another host needs the node's
/// link. An edge of a site, which sends no [`Announcement`], asks for it with the same header in its request.
pub const BOOT_WAITING: HeaderName = HeaderName::from_static("glimpse-boot-waiting");

/// Maximum length in bytes of a group's label, a key's fingerprint and a secret.
const MAX_NAME_BYTES: usize = 63;

/// How to reach a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The address of its listener.
    pub address: SocketAddr,
    /// The fingerprint of its TLS key. It changes when the host's edge restarts.
    pub key: String,
}

/// What a host tells a node about itself. It contains a secret, so it does not implement `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Announcement {
    /// The host itself.
    pub host: Host,
    /// The label that separates it from other hosts of its project. It may be empty.
    pub group: String,
    /// The key with which the node signs tickets for this host.
    pub secret: String,
    /// The seconds since the host's edge started. Tickets expire by this clock, so no two clocks need to agree.
    pub uptime: u64,
    /// The last peer that has failed the host, if that was lately.
    pub complaint: Option<Complaint>,
}

/// A peer to which the node should refer nobody for a while.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Complaint {
    /// The peer.
    pub host: Host,
    /// True if it did not respond at all, and false if it was slow or sent wrong data.
    pub is_unreachable: bool,
}

/// A host that has a chunk or is receiving it, and the permission to get the chunk from there.
///
/// It is written as `ADDRESS KEY TICKET`. A node sends three for each host and chunk, so they must be short.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Referral {
    /// The host that can send the chunk.
    pub host: Host,
    /// The result of [`Announcement::issue_ticket`].
    pub ticket: String,
}

/// The response to `GET /v2/glimpse/v1/peers`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GroupState {
    /// How many other hosts of the group the node has heard from lately.
    pub peers: usize,
    /// The host whose port the caller should check.
    pub check: Option<Host>,
    /// True if another host has lately failed to reach the caller.
    pub is_unreachable: bool,
}

/// Returns true if the text can be a group's label.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    name.len() <= MAX_NAME_BYTES && name.bytes().all(is_allowed)
}

impl Host {
    /// Returns true if the address is that of one machine, and the key has the form of a fingerprint.
    pub fn is_valid(&self) -> bool {
        let ip = self.address.ip().to_canonical();
        let is_unusable = ip.is_unspecified() || ip.is_multicast() || self.address.port() == 0;
        !is_unusable && !self.key.is_empty() && is_valid_name(&self.key)
    }
}

impl Referral {
    /// Parses the written form.
    pub fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        Some(Self {
            host: Host {
                address: words.next()?.parse().ok()?,
                key: words.next()?.to_owned(),
            },
            ticket: words.next()?.to_owned(),
        })
    }
}

impl fmt::Display for Referral {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, ticket } = self;
        write!(formatter, "{} {} {ticket}", host.address, host.key)
    }
}

impl Announcement {
    /// Returns the request's announcement, or `None` if it has no valid one.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let parsed: Self = serde_json::from_slice(headers.get(HEADER)?.as_bytes()).ok()?;
        let is_valid =
            parsed.host.is_valid() && is_valid_name(&parsed.group) && is_valid_name(&parsed.secret);
        is_valid.then_some(parsed)
    }

    /// Returns the value of [`HEADER`].
    pub fn to_header_value(&self) -> Option<HeaderValue> {
        let mut value = HeaderValue::try_from(serde_json::to_vec(self).ok()?).ok()?;
        value.set_sensitive(true);
        Some(value)
    }

    /// Returns a ticket that lets the holder of the key `caller` get one chunk from this host, until the host's uptime
    /// has grown by `seconds`.
    pub fn issue_ticket(&self, caller: &str, chunk: ChunkName, seconds: u64) -> String {
        sign_ticket(
            &self.secret,
            caller,
            chunk,
            self.uptime.saturating_add(seconds),
        )
    }
}

/// Returns true if `ticket` was issued with `secret` for this caller and this chunk, and has not expired.
pub fn is_valid_ticket(
    ticket: &str,
    secret: &str,
    uptime: u64,
    caller: &str,
    chunk: ChunkName,
) -> bool {
    let expires = ticket.split('.').next().and_then(|text| text.parse().ok());
    expires.is_some_and(|expires| {
        // Hashes are compared in constant time, unlike strings.
        let expected = sign_ticket(secret, caller, chunk, expires);
        uptime <= expires && blake3::hash(ticket.as_bytes()) == blake3::hash(expected.as_bytes())
    })
}

fn sign_ticket(secret: &str, caller: &str, chunk: ChunkName, expires: u64) -> String {
    let mut hasher = blake3::Hasher::new_keyed(blake3::hash(secret.as_bytes()).as_bytes());
    hasher.update(&chunk.0).update(&expires.to_le_bytes());
    let signature = hasher.update(caller.as_bytes()).finalize();
    format!("{expires}.{}", hex::encode(&signature.as_bytes()[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(address: &str, group: &str) -> Announcement {
        Announcement {
            host: Host {
                address: address.parse().unwrap(),
                key: "key".to_owned(),
            },
            group: group.to_owned(),
            secret: "secret".to_owned(),
            uptime: 100,
            complaint: None,
        }
    }

    #[test]
    fn ticket_is_for_one_host_caller_chunk_and_time() {
        let chunk = ChunkName([1; 32]);
        let ticket = announcement("192.0.2.1:1", "").issue_ticket("caller", chunk, 30);
        assert!(is_valid_ticket(&ticket, "secret", 130, "caller", chunk));

        assert!(!is_valid_ticket(&ticket, "secret", 131, "caller", chunk));
        assert!(!is_valid_ticket(&ticket, "other", 130, "caller", chunk));
        assert!(!is_valid_ticket(&ticket, "secret", 130, "other", chunk));
        let other_chunk = ChunkName([2; 32]);
        assert!(!is_valid_ticket(
            &ticket,
            "secret",
            130,
            "caller",
            other_chunk
        ));
        let extended = ticket.replacen("130.", "999.", 1);
        assert!(!is_valid_ticket(&extended, "secret", 131, "caller", chunk));
    }

    #[test]
    fn announcement_needs_a_usable_address_and_label() {
        for (address, group, is_valid) in [
            ("192.0.2.1:9394", "rack-1", true),
            ("[2001:db8::1]:9394", "", true),
            ("0.0.0.0:9394", "", false),
            ("224.0.0.1:9394", "", false),
            ("192.0.2.1:0", "", false),
            ("192.0.2.1:9394", "rack 1", false),
        ] {
            let value = announcement(address, group).to_header_value().unwrap();
            let headers = HeaderMap::from_iter([(HEADER, value)]);
            let parsed = Announcement::from_headers(&headers);
            assert_eq!(parsed.is_some(), is_valid, "{address} {group}");
        }
    }
}
