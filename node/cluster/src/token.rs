//! Join tokens, with which a node that has no certificate yet becomes a member.
//!
//! A token is not stored anywhere. It carries its own expiry and a MAC that any holder of the cluster CA's key can
//! check. It also fixes the Raft id of the node that joins with it. The registry accepts each id from one request only
//! and never forgets an id, so a token works once, whichever nodes restart or lead.

use std::{fmt, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use glimpse_base::{
    data_dir::new_raft_id,
    tls::{ServerCheck, Verifier, client_builder, root_store, signature_algorithms},
};
use glimpse_config::{peer_tls::authority::Authority, sections::cluster::parse};
use rustls::{
    CertificateError, ClientConfig, Error,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use serde::{Deserialize, Serialize};

/// The start of every token. The digit is the version of the format.
pub const TOKEN_PREFIX: &str = "glimpse1-";

/// The length of the checksum that reveals a token which was copied incompletely.
const CHECKSUM_BYTES: usize = 4;

/// What the joining node sends to prove that it has a token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinSecret {
    /// The token's expiry, in seconds since the Unix epoch.
    expires: u64,
    mac: [u8; 32],
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinSecret")
    }
}

impl JoinSecret {
    /// Checks that this cluster made the token for the node `raft_id`, and that it has not expired.
    pub(crate) fn verify(&self, authority: &Authority, raft_id: u64) -> Result<(), &'static str> {
        // Comparing a `blake3::Hash` takes constant time.
        if compute_join_token_mac(authority, raft_id, self.expires) != self.mac {
            return Err("the token is not valid for this cluster");
        }
        if UnixTime::now().as_secs() <= self.expires {
            Ok(())
        } else {
            Err("the token has expired: run `glimpse cluster token` on a member to get a new one")
        }
    }
}

fn compute_join_token_mac(authority: &Authority, raft_id: u64, expires: u64) -> blake3::Hash {
    let key = authority.derive_secret("glimpse 2026-12 join token");
    blake3::keyed_hash(
        &key,
        &[raft_id.to_le_bytes(), expires.to_le_bytes()].concat(),
    )
}

/// The contents of a join token.
pub(crate) struct JoinToken {
    /// The member to contact, as `name@host:port`.
    pub(crate) member: String,
    /// The Raft id that the joining node gets.
    pub(crate) raft_id: u64,
    pub(crate) secret: JoinSecret,
    /// The digest of the cluster CA's certificate.
    fingerprint: [u8; 32],
}

impl JoinToken {
    /// Creates a token for joining through `member`. `expires` is in seconds since the Unix epoch.
    pub(crate) fn new(authority: &Authority, member: String, expires: u64) -> Self {
        let raft_id = new_raft_id();
        let mac = compute_join_token_mac(authority, raft_id, expires).into();
        Self {
            member,
            raft_id,
            secret: JoinSecret { expires, mac },
            fingerprint: blake3::hash(authority.certificate()).into(),
        }
    }

    /// Returns the token as one word that needs no quotes in a shell.
    pub(crate) fn encode(&self) -> String {
        let mut bytes = self.fingerprint.to_vec();
        bytes.extend(self.raft_id.to_le_bytes());
        bytes.extend(self.secret.expires.to_le_bytes());
        bytes.extend(self.secret.mac);
        bytes.extend(self.member.as_bytes());
        let checksum = blake3::hash(&bytes);
        bytes.extend(&checksum.as_bytes()[..CHECKSUM_BYTES]);
        format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Returns the first token in `text`, which may be the whole output of `glimpse cluster token`.
    pub(crate) fn find_in_text(text: &str) -> Option<Self> {
        text.split(|c: char| c.is_whitespace() || c == '"')
            .find_map(Self::decode)
    }

    /// Parses the result of [`JoinToken::encode`]. Returns `None` if `text` is anything else.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD
            .decode(text.trim().strip_prefix(TOKEN_PREFIX)?)
            .ok()?;
        let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !blake3::hash(body).as_bytes().starts_with(checksum) {
            return None;
        }
        let (fingerprint, rest) = body.split_first_chunk::<32>()?;
        let (raft_id, rest) = rest.split_first_chunk::<8>()?;
        let (expires, rest) = rest.split_first_chunk::<8>()?;
        let (mac, member) = rest.split_first_chunk::<32>()?;
        let member = str::from_utf8(member).ok()?;
        parse(member)?;
        Some(Self {
            member: member.to_owned(),
            raft_id: u64::from_le_bytes(*raft_id),
            secret: JoinSecret {
                expires: u64::from_le_bytes(*expires),
                mac: *mac,
            },
            fingerprint: *fingerprint,
        })
    }

    /// Returns a TLS configuration that presents no certificate, and accepts only a member of the token's cluster.
    pub(crate) fn pinned_tls_client_config(&self) -> Result<Arc<ClientConfig>, Error> {
        let verifier = Verifier::for_certificates(PinnedCa {
            fingerprint: self.fingerprint,
        });
        let config = client_builder()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok(Arc::new(config))
    }
}

/// Accepts a server whose certificate was issued by the CA with a given fingerprint. A member sends the CA's
/// certificate after its own. Any member can admit a node, so the name does not matter.
#[derive(Debug)]
struct PinnedCa {
    fingerprint: [u8; 32],
}

impl ServerCheck for PinnedCa {
    fn check_server(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let pinned = intermediates
            .iter()
            .find(|ca| blake3::hash(ca) == self.fingerprint)
            .ok_or(CertificateError::UnknownIssuer)?;
        let roots = root_store(std::slice::from_ref(pinned))?;
        let server = ParsedCertificate::try_from(end_entity)?;
        let algorithms = signature_algorithms().all;
        verify_server_cert_signed_by_trust_anchor(&server, &roots, &[], now, algorithms)
    }
}

#[cfg(test)]
mod tests {
    use glimpse_config::peer_tls::authority::{create_root, generate_key};

    use super::*;

    fn authority() -> Authority {
        let key = generate_key().unwrap();
        Authority::from_pem(&create_root("test", &key).unwrap(), &key).unwrap()
    }

    #[test]
    fn altered_join_token_is_rejected() {
        let ours = authority();
        let later = UnixTime::now().as_secs() + 3600;
        let text = JoinToken::new(&ours, "one@[::1]:9393".to_owned(), later).encode();
        let JoinToken {
            raft_id, secret, ..
        } = JoinToken::decode(&text).unwrap();
        assert_eq!(secret.verify(&ours, raft_id), Ok(()));
        assert!(secret.verify(&ours, raft_id + 1).is_err());
        assert!(secret.verify(&authority(), raft_id).is_err());
        let extended = JoinSecret {
            expires: later + 1,
            ..secret
        };
        assert!(extended.verify(&ours, raft_id).is_err());
        assert!((0..text.len()).all(|length| JoinToken::decode(&text[..length]).is_none()));
    }
}
