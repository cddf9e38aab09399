//! Checks the certificate of another service with rustls, and falls back to the checks in [`lenient`] for certificates
//! that rustls rejects but OpenSSL accepts.

use rustls::{
    Error, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{Certificate, der::Decode as _};

use crate::tls::{ServerCheck, lenient, signature_algorithms};

/// Accepts a server that has one of these certificates, or one that they have issued.
#[derive(Debug)]
pub(crate) struct TrustedCertificates {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl TrustedCertificates {
    pub(crate) fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        Self { trusted, roots }
    }

    fn verify_strictly(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(der)?;
        let all = signature_algorithms().all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, all)?;
        verify_server_name(&parsed, name)
    }

    /// Verifies a certificate by the lenient rules. Returns `strict_error` if they do not apply to it.
    fn verify_leniently(
        &self,
        der: &CertificateDer<'_>,
        name: &ServerName<'_>,
        now: UnixTime,
        strict_error: Error,
    ) -> Result<(), Error> {
        let Ok(certificate) = Certificate::from_der(der) else {
            return Err(strict_error);
        };
        if !self.trusted.iter().any(|trusted| trusted[..] == der[..]) {
            let defect =
                lenient::rustls_certificate_rejection_reason(&certificate).ok_or(strict_error)?;
            let is_issuer = |issuer: &CertificateDer<'_>| {
                lenient::is_signed_by(&certificate, issuer, signature_algorithms().all)
            };
            if !self.trusted.iter().any(is_issuer) {
                return Err(Error::General(format!(
                    "the server's certificate is not trusted. It {defect}, so the CA file must hold this certificate \
                     or the one that signed it"
                )));
            }
        }
        lenient::check_server_certificate(&certificate, der, name, now)
    }
}

impl ServerCheck for TrustedCertificates {
    fn check_server(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.verify_strictly(der, intermediates, name, now)
            .or_else(|error| self.verify_leniently(der, name, now, error))
    }
}
