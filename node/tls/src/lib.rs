//! TLS settings of the clients that connect to other services: which servers they trust, and their own certificate.
//!
//! Pass the result of [`client_config`] to `reqwest::ClientBuilder::tls_backend_preconfigured`, or to any other user of
//! rustls.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

mod lenient;
mod verifier;

use std::{fmt::Display, path::Path, sync::Arc};

use rustls::{
    ClientConfig,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use self::verifier::Verifier;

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
            Self::File(path) if !path.is_dir() => return read_certificates(path, Error::Trust),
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
    let provider = Arc::new(ring::default_provider());
    let verifier = Verifier::new(
        trust.load_certificates()?,
        matches!(trust, Trust::Anything),
        provider.signature_verification_algorithms,
    );
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|cause| Error::Trust(cause.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((certificate, key)) = identity else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = read_certificates(certificate, Error::Certificate)?;
    let key = read_private_key(key)?;
    let config = builder.with_client_auth_cert(chain, key);
    config.map_err(|cause| Error::Certificate(describe_file_error(certificate, cause)))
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

/// Reads a PEM file of certificates. `error` is the variant for the setting that names the file.
fn read_certificates(
    path: &Path,
    error: fn(String) -> Error,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text =
        glimpse_text::read_pem(path).map_err(|cause| error(describe_file_error(path, cause)))?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.ok().filter(|found| !found.is_empty());
    let cause = "the file contains no certificate in PEM format";
    found.ok_or_else(|| error(describe_file_error(path, cause)))
}

fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    let text = glimpse_text::read_pem(path)
        .map_err(|cause| Error::Key(describe_file_error(path, cause)))?;
    let cause = "the file contains no unencrypted private key in PEM format";
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| Error::Key(describe_file_error(path, cause)))
}

fn describe_file_error(path: &Path, cause: impl Display) -> String {
    format!("{}: {cause}", path.display())
}
