//! Generated test certificates and TLS settings for clients.

use std::path::{Path, PathBuf};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use reqwest::tls::Version;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use toml::Table;

/// Returns the crypto provider of the tests' clients and servers.
pub fn crypto_provider() -> CryptoProvider {
    aws_lc_rs::default_provider()
}

/// Installs the crypto provider that every `reqwest` client needs, even for plain HTTP.
pub(crate) fn install_provider() {
    // An error only means that a provider is already installed.
    let _ = crypto_provider().install_default();
}

/// A self-signed certificate for 127.0.0.1 and its private key.
#[derive(Debug, Clone)]
pub struct TestCertificate {
    /// The certificate, in PEM format.
    pub cert: String,
    /// The private key, in PEM format.
    pub key: String,
}

impl TestCertificate {
    /// Generates a new certificate and key.
    pub fn generate() -> Self {
        let created = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]);
        let created = created.expect("a certificate");
        Self {
            cert: created.cert.pem(),
            key: created.signing_key.serialize_pem(),
        }
    }

    /// Writes the certificate and the key into `folder` and returns their paths.
    pub fn write(&self, folder: &Path) -> (PathBuf, PathBuf) {
        let (cert, key) = (folder.join("cert.pem"), folder.join("key.pem"));
        std::fs::write(&cert, &self.cert).expect("a certificate");
        std::fs::write(&key, &self.key).expect("a key");
        (cert, key)
    }

    /// Configures a client to trust only this certificate.
    pub(crate) fn trust(&self, builder: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
        let cert = reqwest::Certificate::from_pem(self.cert.as_bytes());
        builder.tls_certs_only([cert.expect("a certificate")])
    }
}

/// A CA that signs certificates for cluster nodes.
pub struct TestAuthority {
    cert: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestAuthority {
    /// Generates a new CA.
    pub fn generate() -> Self {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let cert = params.self_signed(&key).expect("a certificate").pem();
        Self {
            cert,
            issuer: Issuer::new(params, key),
        }
    }

    /// Issues a certificate for `name` and writes it, its key and the CA certificate into `folder`. Returns the
    /// matching `cluster.tls` table.
    pub fn write(&self, folder: &Path, name: &str) -> Table {
        let params = CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("a certificate");
        let files = [
            ("cert", cert.pem()),
            ("key", key.serialize_pem()),
            ("ca", self.cert.clone()),
        ];
        let written = files.map(|(kind, text)| {
            let path = folder.join(format!("cluster-{kind}.pem"));
            std::fs::write(&path, text).expect("a file");
            (kind.to_owned(), path.display().to_string().into())
        });
        written.into_iter().collect()
    }
}

/// A TLS version to which a client can be restricted.
#[derive(Debug, Clone, Copy)]
pub enum TlsVersion {
    /// TLS 1.2.
    V12,
    /// TLS 1.3.
    V13,
}

impl TlsVersion {
    pub(crate) fn restrict(self, builder: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
        let version = match self {
            Self::V12 => Version::TLS_1_2,
            Self::V13 => Version::TLS_1_3,
        };
        builder.tls_version_min(version).tls_version_max(version)
    }
}
