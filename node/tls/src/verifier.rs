//! Verifies a server's certificate with rustls, and falls back to the checks in [`lenient`] for certificates that
//! rustls rejects but OpenSSL accepts.

use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{
        WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
        verify_tls13_signature_with_raw_key,
    },
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{
    Certificate, SubjectPublicKeyInfo, Version,
    der::{Decode as _, Encode as _},
};

use crate::lenient;

#[derive(Debug)]
pub(crate) struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    accepts_anything: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(crate) fn new(
        trusted: Vec<CertificateDer<'static>>,
        accepts_anything: bool,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        Self {
            trusted,
            roots,
            accepts_anything,
            algorithms,
        }
    }

    fn verify_strictly(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(der)?;
        let all = self.algorithms.all;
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
                lenient::is_signed_by(&certificate, issuer, self.algorithms.all)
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

/// The key of an X.509 version 1 certificate, which rustls cannot parse. `None` for any other certificate.
fn x509_v1_public_key(der: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfo> {
    let certificate = Certificate::from_der(der).ok()?;
    let fields = certificate.tbs_certificate();
    (fields.version() == Version::V1).then(|| fields.subject_public_key_info().clone())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.accepts_anything {
            self.verify_strictly(der, intermediates, name, now)
                .or_else(|error| self.verify_leniently(der, name, now, error))?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.accepts_anything {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, der, signed, &self.algorithms).or_else(|error| {
            let mut schemes = self.algorithms.mapping.iter();
            let scheme = schemes.find(|(scheme, _)| *scheme == signed.scheme);
            if let Some((_, algorithms)) = scheme
                && let Some(key) = x509_v1_public_key(der)
                && algorithms
                    .iter()
                    .any(|it| lenient::is_valid_signature(*it, &key, message, signed.signature()))
            {
                return Ok(HandshakeSignatureValid::assertion());
            }
            Err(error)
        })
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.accepts_anything {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, der, signed, &self.algorithms).or_else(|error| {
            let key = x509_v1_public_key(der).and_then(|key| key.to_der().ok());
            let key = SubjectPublicKeyInfoDer::from(key.ok_or(error)?);
            verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
        })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
