//! The API listener's certificate, which is reloaded when its files change.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio_util::sync::CancellationToken;

use crate::tls::{PemFile, TlsError, server_builder};

/// Reads a certificate chain and its key, and verifies that they match. Returns a digest of both files and the listener
/// configuration (TLS 1.2 and 1.3, HTTP/1.1).
fn load_tls_config_with_digest(
    cert: &Path,
    key: &Path,
) -> (blake3::Hash, Result<Arc<ServerConfig>, TlsError>) {
    let (chain, secret) = match (PemFile::read(cert), PemFile::read(key)) {
        (Ok(chain), Ok(secret)) => (chain, secret),
        (Err(error), _) | (_, Err(error)) => return (blake3::hash(b""), Err(error)),
    };
    let mut digest = blake3::Hasher::new();
    digest.update(blake3::hash(chain.as_bytes()).as_bytes());
    digest.update(blake3::hash(secret.as_bytes()).as_bytes());
    let config = build_tls_server_config(cert, &chain, key, &secret);
    (digest.finalize(), config)
}

fn build_tls_server_config(
    cert: &Path,
    chain: &PemFile<'_>,
    key: &Path,
    secret: &PemFile<'_>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let (chain, secret) = (chain.certificates()?, secret.private_key()?);
    let mut config = server_builder()
        .and_then(|config| config.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(|cause| TlsError::Refused {
            cert: cert.to_owned(),
            key: key.to_owned(),
            cause,
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config.ignore_client_order = true;
    Ok(Arc::new(config))
}

/// Checks that a certificate chain and its key can be used by a listener.
pub fn check(cert: &Path, key: &Path) -> Result<(), TlsError> {
    load_tls_config_with_digest(cert, key).1.map(drop)
}

/// A listener's certificate, which can be reloaded from its files.
pub struct Certificate {
    cert: PathBuf,
    key: PathBuf,
    current: Mutex<LoadedCertificate>,
}

struct LoadedCertificate {
    config: Arc<ServerConfig>,
    /// The digest of the files when they were last read, even if they were rejected.
    digest: blake3::Hash,
}

impl Certificate {
    /// Loads the certificate chain and its key from PEM files.
    pub fn open(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let (digest, config) = load_tls_config_with_digest(cert, key);
        Ok(Self {
            cert: cert.to_owned(),
            key: key.to_owned(),
            current: Mutex::new(LoadedCertificate {
                config: config?,
                digest,
            }),
        })
    }

    /// Wraps a TLS configuration that is never reloaded.
    pub fn fixed(config: Arc<ServerConfig>) -> Self {
        let digest = blake3::hash(b"");
        Self {
            cert: PathBuf::new(),
            key: PathBuf::new(),
            current: Mutex::new(LoadedCertificate { config, digest }),
        }
    }

    /// Returns the TLS configuration for new connections.
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.lock().config)
    }

    /// Reloads the certificate for new connections. Returns `None` if the files have not changed since the last call.
    /// If they are unusable, returns the error once and keeps the old certificate. Does blocking I/O.
    pub fn reload(&self) -> Option<Result<(), TlsError>> {
        let (digest, read) = load_tls_config_with_digest(&self.cert, &self.key);
        let mut current = self.current.lock();
        if current.digest == digest {
            return None;
        }
        current.digest = digest;
        match read {
            Ok(config) => {
                current.config = config;
                Some(Ok(()))
            }
            Err(error) => Some(Err(error)),
        }
    }

    /// Calls [`Certificate::reload`] and logs the result.
    pub fn reload_and_log(&self) {
        let cert = self.cert.display();
        match self.reload() {
            None => {}
            Some(Ok(())) => tracing::info!(%cert, "reloaded the certificate"),
            Some(Err(cause)) => tracing::error!(
                %cause,
                "api.tls: cannot load the new certificate; the previous one stays in use"
            ),
        }
    }

    /// Checks the files for changes every `interval`, until `stop` is cancelled.
    pub async fn watch(self: Arc<Self>, interval: Duration, stop: CancellationToken) {
        while let Some(()) = stop.run_until_cancelled(tokio::time::sleep(interval)).await {
            let this = Arc::clone(&self);
            // Ignore the join error, which occurs only while the process is exiting.
            let _ = crate::concurrency::spawn_blocking(move || this.reload_and_log()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a new self-signed certificate and its key to `folder`.
    fn write_certificate(folder: &Path) -> (PathBuf, PathBuf) {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        let (cert, key) = (folder.join("cert.pem"), folder.join("key.pem"));
        std::fs::write(&cert, made.cert.pem()).unwrap();
        std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
        (cert, key)
    }

    #[test]
    fn reload_applies_only_valid_certificates() {
        let folder = tempfile::tempdir().unwrap();
        let (cert, key) = write_certificate(folder.path());
        let certificate = Certificate::open(&cert, &key).unwrap();
        let first = certificate.config();
        assert!(certificate.reload().is_none());
        std::fs::write(&key, "no key").unwrap();
        let message = certificate.reload().unwrap().unwrap_err().to_string();
        assert!(
            message.ends_with("no private key in PEM format"),
            "{message}"
        );
        assert!(certificate.reload().is_none());
        assert!(Arc::ptr_eq(&first, &certificate.config()));
        write_certificate(folder.path());
        certificate.reload().unwrap().unwrap();
        assert!(!Arc::ptr_eq(&first, &certificate.config()));
        std::fs::remove_file(&cert).unwrap();
        assert!(certificate.reload().unwrap().is_err());
        assert!(certificate.reload().is_none());
    }

    #[test]
    fn tls_key_of_other_certificate_is_rejected() {
        let one = tempfile::tempdir().unwrap();
        let two = tempfile::tempdir().unwrap();
        let ((cert, _), (_, key)) = (write_certificate(one.path()), write_certificate(two.path()));
        assert!(matches!(check(&cert, &key), Err(TlsError::Refused { .. })));
        assert!(matches!(check(&key, &key), Err(TlsError::NotPem { .. })));
        let absent = one.path().join("absent");
        assert!(matches!(
            check(&absent, &key),
            Err(TlsError::Unreadable { .. })
        ));
    }
}
