//! Mutual TLS between nodes. Each side presents a certificate that is signed by the cluster's own CA and issued for its
//! `node.name`.
//!
//! This module loads certificates from files. [`authority`] and [`renewal`] issue and renew them, and [`site`] and
//! [`revocations`] add what the edges of a site need. Peers without a CA use `keys` instead.

pub mod authority;
pub mod keys;
pub mod renewal;
pub mod revocations;
pub mod site;

use std::{path::Path, sync::Arc, time::Duration};

use glimpse_base::tls::{
    TlsError, client_builder, client_verifier, read_certificates, read_pair, root_store,
    server_builder,
};
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use crate::ClusterTls;

/// The node warns about a certificate when it expires within this time.
pub(crate) const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The TLS configurations for incoming and outgoing connections.
#[derive(Clone)]
pub struct TlsConfigs {
    /// The configuration for connections from other nodes.
    pub server: Arc<ServerConfig>,
    /// The configuration for connections to other nodes.
    pub client: Arc<ClientConfig>,
}

/// The paths of the cluster's certificate files, and the TLS configurations that were last loaded from them.
pub struct PeerTls {
    files: ClusterTls,
    last: Mutex<TlsConfigs>,
}

/// Checks that the certificate files are usable. Succeeds if none are configured.
pub fn check(files: &ClusterTls) -> Result<(), TlsError> {
    PeerTls::open(files).map(drop)
}

/// Returns true if the certificate in `files` is issued for `name`.
pub(crate) fn certificate_file_has_name(files: &ClusterTls, name: &str) -> bool {
    let read = read_pair(&files.cert, &files.key);
    read.is_ok_and(|(chain, _)| {
        chain
            .first()
            .is_some_and(|own| certificate_has_name(own, name))
    })
}

/// Returns a warning if other nodes would reject the certificate of the node `name`, now or within 30 days. Only this
/// node's own files are consulted.
pub(crate) fn certificate_warning(files: &ClusterTls, name: &str) -> Option<String> {
    let (chain, _) = read_pair(&files.cert, &files.key).ok()?;
    let (own, others) = chain.split_first()?;
    if !certificate_has_name(own, name) {
        return Some(format!(
            "the certificate is not issued for {name:?} (node.name)"
        ));
    }
    let (_, roots) = load_ca(files).ok()?;
    let verifier = client_verifier(&roots).build().ok()?;
    let now = UnixTime::now();
    let soon =
        UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + EXPIRY_WARNING_PERIOD);
    let refused = |at| verifier.verify_client_cert(own, others, at).err();
    if let Some(cause) = refused(now) {
        return Some(format!("other nodes reject the certificate: {cause}"));
    }
    let cause = refused(soon)?;
    Some(format!(
        "other nodes will reject the certificate within 30 days: {cause}"
    ))
}

impl PeerTls {
    /// Loads the certificate files. Returns `None` if none are configured, in which case connections do not use TLS.
    pub fn open(files: &ClusterTls) -> Result<Option<Self>, TlsError> {
        if files.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            files: files.clone(),
            last: Mutex::new(read(files)?),
        }))
    }

    /// Returns the TLS configurations for a new connection. The files are reloaded each time, so new certificates take
    /// effect immediately. While the files are unusable, the last good configurations stay in use.
    pub fn configs(&self) -> TlsConfigs {
        let mut last = self.last.lock();
        match read(&self.files) {
            Ok(keys) => *last = keys,
            Err(cause) => tracing::error!(
                %cause,
                "cluster.tls: cannot load the certificate files; the previous certificate stays in use"
            ),
        }
        last.clone()
    }

    /// Returns when the certificate in the files expires, in seconds since the Unix epoch.
    pub fn expires(&self) -> Option<u64> {
        read_certificate_expiry(&self.files.cert, &self.files.key)
    }
}

/// Returns when a certificate expires, in Unix seconds, or `None` if its files are unusable. Blocks.
pub(crate) fn read_certificate_expiry(cert: &Path, key: &Path) -> Option<u64> {
    let (chain, _) = read_pair(cert, key).ok()?;
    authority::parse_certificate_expiry(chain.first()?)
}

/// Builds the TLS configurations from the current contents of the files.
pub fn read(files: &ClusterTls) -> Result<TlsConfigs, TlsError> {
    let (chain, key) = read_pair(&files.cert, &files.key)?;
    let refused = |cause: rustls::Error| TlsError::Refused {
        cert: files.cert.clone(),
        key: files.key.clone(),
        cause,
    };
    let (_, roots) = load_ca(files)?;
    let verifier = client_verifier(&roots)
        .build()
        .map_err(|cause| refused(rustls::Error::General(cause.to_string())))?;
    let server = server_builder()
        .and_then(|config| {
            let config = config.with_client_cert_verifier(verifier);
            config.with_single_cert(chain.clone(), key.clone_key())
        })
        .map_err(refused)?;
    let client = client_builder()
        .and_then(|config| {
            let config = config.with_root_certificates(roots);
            config.with_client_auth_cert(chain, key)
        })
        .map_err(refused)?;
    Ok(TlsConfigs {
        server: Arc::new(server),
        client: Arc::new(client),
    })
}

/// Loads the certificates of the cluster's CA, and the trust anchors that they make.
fn load_ca(
    files: &ClusterTls,
) -> Result<(Vec<CertificateDer<'static>>, Arc<RootCertStore>), TlsError> {
    let unusable = || TlsError::NotPem {
        path: files.ca.clone(),
        what: "certificate",
    };
    let certificates = read_certificates(&files.ca).map_err(|_| unusable())?;
    let roots = root_store(&certificates).map_err(|_| unusable())?;
    Ok((certificates, roots))
}

/// Returns true if a certificate is issued for the node `name`.
pub fn certificate_has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(name) = ServerName::try_from(name) else {
        return false;
    };
    ParsedCertificate::try_from(certificate)
        .is_ok_and(|certificate| verify_server_name(&certificate, &name).is_ok())
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    /// Returns the warning, if any, for a certificate that expires in `days` days.
    fn expiry_warning(days: u64) -> Option<String> {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let mut authority = CertificateParams::new(Vec::new()).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let ca = write("ca", authority.self_signed(&key).unwrap().pem());
        let issuer = Issuer::new(authority, key);
        let mut params = CertificateParams::new(vec!["one".to_owned()]).unwrap();
        let ends = UnixTime::now().as_secs() + days * 24 * 3600;
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(ends);
        let key = KeyPair::generate().unwrap();
        let cert = write("cert", params.signed_by(&key, &issuer).unwrap().pem());
        let key = write("key", key.serialize_pem());
        certificate_warning(&ClusterTls { cert, key, ca }, "one")
    }

    #[test]
    fn certificate_expiry_warns_weeks_ahead() {
        assert_eq!(expiry_warning(60), None);
        assert!(expiry_warning(10).unwrap().contains("will reject"));
    }
}
