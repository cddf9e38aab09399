//! The revoked edge certificates of a site.
//!
//! A revocation is a line of text: a certificate's ID and the site CA's signature of it. Each line stands alone and is
//! final, so edges merge their lists in any order, need no clock, and need not trust the edge that sent a line.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Instant,
};

use parking_lot::Mutex;
use rustls::{pki_types::CertificateDer, server::ParsedCertificate};

use super::authority::{Authority, extract_certificate_public_key};
use crate::ClusterTls;

/// The maximum number of revocations in one site.
pub const MAX_REVOCATIONS: usize = 1024;

/// The maximum size of a list in bytes. It has room for the signatures of the largest RSA keys.
pub const MAX_LIST_BYTES: usize = 4 << 20;

/// The number of bytes of a public key's digest that form an ID.
const ID_BYTES: usize = 16;

/// Returns the ID of a certificate, which is a digest of its public key. Returns `None` if it cannot be parsed.
pub fn certificate_id(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let digest = blake3::hash(&parsed.subject_public_key_info());
    Some(hex::encode(&digest.as_bytes()[..ID_BYTES]))
}

/// Returns true if `text` has the form of a certificate's ID.
pub fn is_certificate_id(text: &str) -> bool {
    let is_digit = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
    text.len() == 2 * ID_BYTES && text.bytes().all(is_digit)
}

/// Returns the file beside an edge's CA certificate in which `glimpse edge revoke` leaves revocations for that edge.
pub fn revocations_file(files: &ClusterTls) -> PathBuf {
    files.ca.with_extension("revoked")
}

/// Returns the line that revokes the certificate `id`.
pub fn revoke(authority: &Authority, id: &str) -> Result<String, String> {
    let signature = authority.sign(revocation_message_to_sign(id).as_bytes());
    let signature = signature.map_err(|cause| cause.to_string())?;
    Ok(format!("{id} {}\n", hex::encode(signature)))
}

fn revocation_message_to_sign(id: &str) -> String {
    format!("Glimpse site revocation 1: {id}")
}

/// Reads a list of revocations. A missing file is an empty list.
pub fn read_list(path: &Path) -> Result<String, String> {
    match glimpse_base::text::read_at_most(path, MAX_LIST_BYTES as u64) {
        Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|cause| format!("{}: {cause}", path.display())),
    }
}

/// The revocations that one edge knows and has verified.
#[derive(Debug)]
pub struct Revocations {
    /// The public keys of the site's CAs.
    signers: Vec<Vec<u8>>,
    /// The signature of each revoked ID, in hexadecimal.
    signatures: Mutex<BTreeMap<String, String>>,
    last_added: Mutex<Option<Instant>>,
}

impl Revocations {
    /// Creates an empty list that accepts revocations from any of the CAs `authorities`.
    pub fn new(authorities: &[CertificateDer<'_>]) -> Self {
        Self {
            signers: authorities
                .iter()
                .filter_map(|ca| extract_certificate_public_key(ca))
                .collect(),
            signatures: Mutex::default(),
            last_added: Mutex::default(),
        }
    }

    /// Adds the lines of `list` that are new and have a valid signature, and ignores all others.
    pub fn merge(&self, list: &str) {
        let lines = list.lines().take(MAX_REVOCATIONS);
        for (id, signature) in lines.filter_map(|line| line.split_once(' ')) {
            if self.contains(id)
                || self.count() >= MAX_REVOCATIONS
                || !self.has_valid_ca_signature(id, signature)
            {
                continue;
            }
            self.signatures
                .lock()
                .insert(id.to_owned(), signature.to_owned());
            *self.last_added.lock() = Some(Instant::now());
        }
    }

    fn has_valid_ca_signature(&self, id: &str, signature: &str) -> bool {
        let Ok(signature) = hex::decode(signature) else {
            return false;
        };
        let message = revocation_message_to_sign(id);
        let algorithms = glimpse_base::tls::signature_algorithms().all;
        self.signers.iter().any(|key| {
            algorithms.iter().any(|algorithm| {
                algorithm
                    .verify_signature(key, message.as_bytes(), &signature)
                    .is_ok()
            })
        })
    }

    /// Returns true if the certificate `id` is revoked.
    pub fn contains(&self, id: &str) -> bool {
        self.signatures.lock().contains_key(id)
    }

    /// Returns the number of revoked certificates.
    pub fn count(&self) -> usize {
        self.signatures.lock().len()
    }

    /// Returns when the latest revocation was added. A connection from before then may belong to a revoked edge.
    pub fn last_added(&self) -> Option<Instant> {
        *self.last_added.lock()
    }

    /// Returns the list in the format that [`Revocations::merge`] reads.
    pub fn to_list(&self) -> String {
        let signatures = self.signatures.lock();
        let lines = signatures
            .iter()
            .map(|(id, signature)| format!("{id} {signature}\n"));
        lines.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer_tls::authority::{create_root, generate_key};

    fn authority() -> Authority {
        let key = generate_key().unwrap();
        Authority::from_pem(&create_root("test", &key).unwrap(), &key).unwrap()
    }

    #[test]
    fn revocations_need_site_ca_signature() {
        let (ours, other) = (authority(), authority());
        let revocations = Revocations::new(std::slice::from_ref(ours.certificate()));
        let line = revoke(&ours, "first").unwrap();
        let foreign = revoke(&other, "second").unwrap();
        let altered = line.replace("first", "third");
        revocations.merge(&format!("{foreign}{altered}no signature\n\n{line}"));
        assert_eq!(revocations.to_list(), line);
    }
}
