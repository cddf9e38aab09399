//! Verifying a peer has two parts. A [`ServerCheck`] or [`ClientCheck`] decides whether the certificate or key that the
//! peer presents is trusted, which differs for each kind of peer. [`Verifier`] adds the part that all kinds share: the
//! handshake's signature, which proves that the peer holds the private key.

use std::fmt::Debug;

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_cert::der::Encode as _;

use crate::tls::{lenient, signature_algorithms};

/// Decides which servers a client trusts.
pub trait ServerCheck: Debug + Send + Sync {
    /// Fails unless the presented certificate or raw key is trusted for the server `name`.
    fn check_server(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// Decides which clients a server trusts. A client that presents nothing is always refused.
pub trait ClientCheck: Debug + Send + Sync {
    /// Returns the CAs that the server names to the client, so that it can choose a certificate.
    fn root_hints(&self) -> &[DistinguishedName];

    /// Fails unless the presented certificate or raw key is trusted.
    fn check_client(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// A rustls verifier for the peers that a check trusts.
#[derive(Debug)]
pub struct Verifier<C> {
    check: C,
    presents: Presents,
}

impl<C> Verifier<C> {
    /// Verifies peers that present X.509 certificates.
    pub fn for_certificates(check: C) -> Self {
        Self {
            check,
            presents: Presents::Certificate,
        }
    }

    /// Verifies peers that present raw public keys (RFC 7250). They must use TLS 1.3.
    pub fn for_raw_keys(check: C) -> Self {
        Self {
            check,
            presents: Presents::RawKey,
        }
    }

    /// Like [`Self::for_certificates`], but also for X.509 version 1.
    pub(crate) fn for_any_x509_version(check: C) -> Self {
        Self {
            check,
            presents: Presents::AnyX509Version,
        }
    }

    /// Returns the check, for its state.
    pub fn check(&self) -> &C {
        &self.check
    }
}

/// The check of [`crate::tls::Trust::Anything`].
#[derive(Debug)]
pub(crate) struct AnyServer;

impl AnyServer {
    /// Returns a verifier that checks neither the certificate nor the signature.
    pub(crate) fn verifier() -> Verifier<Self> {
        Verifier {
            check: Self,
            presents: Presents::Anything,
        }
    }
}

impl ServerCheck for AnyServer {
    fn check_server(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<(), Error> {
        Ok(())
    }
}

/// What a peer presents, and so where the key for its signature is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presents {
    Certificate,
    AnyX509Version,
    RawKey,
    Anything,
}

impl Presents {
    fn verify_tls12(
        self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = signature_algorithms();
        match self {
            Self::Certificate => verify_tls12_signature(message, presented, signed, algorithms),
            Self::AnyX509Version => {
                let strict = verify_tls12_signature(message, presented, signed, algorithms);
                if strict.is_err()
                    && lenient::is_tls12_signature_of_v1_certificate(message, presented, signed)
                {
                    return Ok(HandshakeSignatureValid::assertion());
                }
                strict
            }
            Self::RawKey => Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into()),
            Self::Anything => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13(
        self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = signature_algorithms();
        match self {
            Self::Certificate => verify_tls13_signature(message, presented, signed, algorithms),
            Self::AnyX509Version => verify_tls13_signature(message, presented, signed, algorithms)
                .or_else(|error| {
                    let key =
                        lenient::x509_v1_public_key(presented).and_then(|key| key.to_der().ok());
                    let key = SubjectPublicKeyInfoDer::from(key.ok_or(error)?);
                    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
                }),
            Self::RawKey => {
                let key = SubjectPublicKeyInfoDer::from(&presented[..]);
                verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
            }
            Self::Anything => Ok(HandshakeSignatureValid::assertion()),
        }
    }
}

impl<C: ServerCheck> ServerCertVerifier for Verifier<C> {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check
            .check_server(presented, intermediates, name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.presents.verify_tls12(message, presented, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.presents.verify_tls13(message, presented, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        self.presents == Presents::RawKey
    }
}

impl<C: ClientCheck> ClientCertVerifier for Verifier<C> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.check.root_hints()
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check.check_client(presented, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.presents.verify_tls12(message, presented, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.presents.verify_tls13(message, presented, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        self.presents == Presents::RawKey
    }
}
