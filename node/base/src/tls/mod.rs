//! What all TLS connections share: the crypto provider, PEM files, and the [`Verifier`] of a peer. It also has the
//! settings of the clients that connect to other services: which servers they trust, and their own certificate.
//!
//! Pass the result of [`client_config`] to `reqwest::ClientBuilder::tls_backend_preconfigured`, or to any other user of
//! rustls.

mod certificate;
mod lenient;
mod pem;
mod provider;
mod trusted;
mod verifier;
mod wording;

use std::{path::Path, sync::Arc};

use rustls::{
    ClientConfig,
    client::danger::ServerCertVerifier,
    pki_types::{CertificateDer, PrivateKeyDer},
};

pub use self::{
    certificate::{Certificate, check},
    pem::{PemFile, TlsError, read_certificates, read_pair},
    provider::{
        client_builder, client_verifier, install_provider, provider, root_store, server_builder,
        server_verifier, signature_algorithms,
    },
    verifier::{ClientCheck, ServerCheck, Verifier},
    wording::describe_error,
};
use self::{trusted::TrustedCertificates, verifier::AnyServer};

/// Which server certificates a client accepts.
#[derive(Debug, Clone, Copy)]
pub enum Trust<'a> {
    /// Trust the system's CA certificates.
    System,
    /// Trust the certificates in a PEM file, or in a directory of PEM files.
    File(&'a Path),
    /// No certificate is accepted. For clients that use only plain HTTP.
    Nothing,
    /// Accept every certificate without any check.
    Anything,
}

impl<'a> Trust<'a> {
    /// Chooses what to trust: anything if `insecure` is set, else `ca_file` if there is one, else the system's CAs.
    pub fn new(ca_file: Option<&'a Path>, insecure: bool) -> Self {
        match ca_file {
            _ if insecure => Self::Anything,
            Some(path) => Self::File(path),
            None => Self::System,
        }
    }

    fn load_certificates(self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let (found, place) = match self {
            Self::Nothing | Self::Anything => return Ok(Vec::new()),
            Self::File(path) if !path.is_dir() => {
                return read_certificates(path).map_err(|cause| Error::Trust(cause.to_string()));
            }
            Self::File(path) => (
                rustls_native_certs::load_certs_from_paths(None, Some(path)),
                path.display().to_string(),
            ),
            Self::System => (
                rustls_native_certs::load_native_certs(),
                "this system".to_owned(),
            ),
        };
        if found.certs.is_empty() {
            return Err(Error::Trust(format!("{place} has no CA certificates")));
        }
        Ok(found.certs)
    }
}

/// An unusable TLS setting. The message names the file but never quotes its contents.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The trusted certificates cannot be used.
    #[error("{0}")]
    Trust(String),
    /// The client's certificate cannot be used.
    #[error("{0}")]
    Certificate(String),
    /// The client's private key cannot be used.
    #[error("{0}")]
    Key(String),
}

/// Builds a TLS client configuration. `identity` holds the PEM files of the client's certificate and key, which may be
/// the same file. Does blocking I/O.
pub fn client_config(
    trust: Trust<'_>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, Error> {
    let verifier: Arc<dyn ServerCertVerifier> = if matches!(trust, Trust::Anything) {
        Arc::new(AnyServer::verifier())
    } else {
        let trusted = TrustedCertificates::new(trust.load_certificates()?);
        Arc::new(Verifier::for_any_x509_version(trusted))
    };
    let builder = client_builder()
        .map_err(|cause| Error::Trust(cause.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some((certificate, key)) = identity else {
        return Ok(builder.with_no_client_auth());
    };
    let chain =
        read_certificates(certificate).map_err(|cause| Error::Certificate(cause.to_string()))?;
    let key = read_client_key(key).map_err(|cause| Error::Key(cause.to_string()))?;
    let config = builder.with_client_auth_cert(chain, key);
    config.map_err(|cause| {
        Error::Certificate(format!(
            "{}: {}",
            certificate.display(),
            describe_error(&cause)
        ))
    })
}

/// Builds a TLS client configuration with [`client_config`], for a client that may need only plain HTTP. If the system
/// has no CA certificates, the configuration trusts no server instead of failing.
pub fn client_config_or_plain(
    trust: Trust<'_>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, Error> {
    match (client_config(trust, identity), trust) {
        (Err(Error::Trust(_)), Trust::System) => client_config(Trust::Nothing, identity),
        (config, _) => config,
    }
}

fn read_client_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let file = PemFile::read(path)?;
    file.private_key()
        .map_err(|_| file.lacks("unencrypted private key"))
}
