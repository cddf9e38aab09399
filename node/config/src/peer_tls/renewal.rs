//! A TLS certificate that a process issues to itself from a CA whose key it holds, and renews before it expires.
//!
//! The certificate and its key exist only in memory. Renewal therefore needs no other process and no disk, and a
//! process that was stopped for any length of time starts with a valid certificate.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustls::{
    SignatureScheme,
    client::{ResolvesClientCert, Resumption, danger::ServerCertVerifier},
    pki_types::UnixTime,
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::CertifiedKey,
};

use super::{TlsConfigs, authority::Authority};

/// A certificate that is replaced, with a new key, when it is used after half of its lifetime.
#[derive(Debug)]
pub struct RenewingCertificate {
    authority: Authority,
    name: String,
    lifetime_seconds: u64,
    current: Mutex<IssuedCertificate>,
}

#[derive(Debug)]
struct IssuedCertificate {
    key: Arc<CertifiedKey>,
    /// The expiry, in seconds since the Unix epoch.
    expires: u64,
}

impl RenewingCertificate {
    /// Issues the first certificate for `name`.
    pub fn new(authority: Authority, name: &str, lifetime: Duration) -> Result<Self, String> {
        let lifetime_seconds = lifetime.as_secs();
        let expires = UnixTime::now().as_secs().saturating_add(lifetime_seconds);
        let key = authority.issue_certificate(name, expires);
        let key = Arc::new(key.map_err(|cause| cause.to_string())?);
        Ok(Self {
            authority,
            name: name.to_owned(),
            lifetime_seconds,
            current: Mutex::new(IssuedCertificate { key, expires }),
        })
    }

    /// Returns the CA that issues the certificates.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns when the certificate for a new connection expires, in seconds since the Unix epoch.
    pub fn expires(&self) -> u64 {
        self.renew_if_due().1
    }

    /// Renews the certificate if that is due. Returns it with its expiry.
    pub(super) fn renew_if_due(&self) -> (Arc<CertifiedKey>, u64) {
        let mut current = self.current.lock();
        let now = UnixTime::now().as_secs();
        let is_due = current.expires.saturating_sub(now) <= self.lifetime_seconds / 2;
        let expires = now.saturating_add(self.lifetime_seconds);
        if is_due && expires != current.expires {
            match self.authority.issue_certificate(&self.name, expires) {
                Ok(key) => {
                    let key = Arc::new(key);
                    *current = IssuedCertificate { key, expires };
                    tracing::info!(expires, "renewed the certificate for connections to peers");
                }
                Err(cause) => {
                    tracing::error!(
                        cause = cause.to_string(),
                        "cannot renew the certificate for connections to peers"
                    );
                }
            }
        }
        (Arc::clone(&current.key), current.expires)
    }
}

impl ResolvesServerCert for RenewingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.renew_if_due().0)
    }
}

impl ResolvesClientCert for RenewingCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.renew_if_due().0)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Builds TLS configurations that ask `own` for the certificate at each handshake. Sessions are never resumed, because
/// a resumed session skips the checks for expiry and revocation.
pub fn tls_configs<R: ResolvesServerCert + ResolvesClientCert + 'static>(
    own: Arc<R>,
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<dyn ServerCertVerifier>,
) -> Result<TlsConfigs, rustls::Error> {
    let mut server = glimpse_base::tls::server_builder()?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::<R>::clone(&own));
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let mut client = glimpse_base::tls::client_builder()?
        .dangerous()
        .with_custom_certificate_verifier(servers)
        .with_client_cert_resolver(own);
    client.resumption = Resumption::disabled();
    Ok(TlsConfigs {
        server: Arc::new(server),
        client: Arc::new(client),
    })
}
