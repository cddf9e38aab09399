//! Mutual TLS between the edges of a site, with renewal and revocation.
//!
//! `glimpse edge up` gives each edge an intermediate CA of its own, from which the edge issues its TLS certificates.
//! The edge can therefore renew them while it is offline, and revoking the intermediate CA excludes it for good. An
//! edge whose certificate file holds an ordinary certificate presents that one unchanged.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use glimpse_base::{
    data_dir,
    tls::{
        ClientCheck, ServerCheck, Verifier, client_verifier, describe_error, provider, read_pair,
        server_verifier,
    },
};
use rustls::{
    CertificateError, ClientConfig, DistinguishedName, Error, ServerConfig,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::ClientCertVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    authority::{self, Authority},
    load_ca,
    renewal::{RenewingCertificate, tls_configs},
    revocations::{self, Revocations},
};
use crate::EdgeSiteConfig;

/// The file in an edge's data directory that holds the revocations that it has learned.
const REVOKED: &str = "REVOKED";

/// The TLS state of one edge. Cheap to clone.
#[derive(Clone)]
pub struct SiteTls {
    /// The configuration for connections from other edges.
    pub server: Arc<ServerConfig>,
    /// The configuration for connections to other edges.
    pub client: Arc<ClientConfig>,
    /// The ID by which this edge's certificate is revoked.
    pub id: String,
    verifier: Arc<Verifier<SiteCheck>>,
    /// This edge's certificate, unless it comes unchanged from a file.
    renewing: Option<Arc<RenewingCertificate>>,
    /// The certificate from `edge.site.tls`, with its key.
    configured: Arc<CertifiedKey>,
    revocations_file: PathBuf,
}

impl SiteTls {
    /// Loads the edge's certificate, and the revocations in its data directory `data_dir` and beside its CA file.
    pub fn open(site: &EdgeSiteConfig, data_dir: &Path) -> Result<Self, String> {
        let tls = Self::from_files(site).map_err(|cause| describe_error(&cause))?;
        tls.revocations()
            .merge(&revocations::read_list(&data_dir.join(REVOKED))?);
        tls.read_revocations_file()?;
        Ok(tls)
    }

    /// Checks that the edge's own CA file accepts the certificate that the edge would present now, and returns its ID.
    pub fn verify_files(site: &EdgeSiteConfig) -> Result<String, String> {
        let tls = Self::from_files(site).map_err(|cause| describe_error(&cause))?;
        let presented = tls.current_certificate();
        let (own, others) = presented
            .cert
            .split_first()
            .ok_or("there is no certificate")?;
        let name = ServerName::try_from(site.name.as_str()).map_err(|cause| cause.to_string())?;
        let verified = tls
            .verifier
            .verify_server_cert(own, others, &name, &[], UnixTime::now());
        verified.map_err(|cause| describe_error(&cause))?;
        Ok(tls.id)
    }

    fn from_files(site: &EdgeSiteConfig) -> anyhow::Result<Self> {
        let files = &site.tls;
        let (chain, key) = read_pair(&files.cert, &files.key)?;
        let own = chain.first().context("there is no certificate")?;
        let id = revocations::certificate_id(own).context("the certificate cannot be parsed")?;
        let mut renewing = None;
        if authority::is_ca(own) {
            let authority = Authority::new(own.clone(), &key)?;
            let issued = RenewingCertificate::new(authority, &site.name, site.certificate_lifetime)
                .map_err(anyhow::Error::msg)?;
            renewing = Some(Arc::new(issued));
        }
        let configured = Arc::new(CertifiedKey::from_der(chain, key, &provider())?);

        let (authorities, roots) = load_ca(files)?;
        let verifier = Arc::new(Verifier::for_certificates(SiteCheck {
            clients: client_verifier(&roots).build()?,
            servers: server_verifier(&roots).build()?,
            revocations: Revocations::new(&authorities),
        }));
        let clients: Arc<dyn ClientCertVerifier> = Arc::<Verifier<SiteCheck>>::clone(&verifier);
        let servers: Arc<dyn ServerCertVerifier> = Arc::<Verifier<SiteCheck>>::clone(&verifier);
        let configs = match renewing.clone() {
            Some(own) => tls_configs(own, clients, servers),
            None => {
                let own = SingleCertAndKey::from(Arc::clone(&configured));
                tls_configs(Arc::new(own), clients, servers)
            }
        }?;
        Ok(Self {
            server: configs.server,
            client: configs.client,
            id,
            verifier,
            renewing,
            configured,
            revocations_file: revocations::revocations_file(files),
        })
    }

    /// Returns the certificate chain for a new connection.
    fn current_certificate(&self) -> Arc<CertifiedKey> {
        match &self.renewing {
            Some(own) => own.renew_if_due().0,
            None => Arc::clone(&self.configured),
        }
    }

    /// Returns when the certificate for a new connection expires, in seconds since the Unix epoch.
    pub fn expires(&self) -> Option<u64> {
        let presented = self.current_certificate();
        authority::parse_certificate_expiry(presented.cert.first()?)
    }

    /// Returns the revocations that apply to new connections.
    pub fn revocations(&self) -> &Revocations {
        &self.verifier.check().revocations
    }

    /// Adds the revocations that `glimpse edge revoke` has left for this edge. Blocks on disk I/O.
    pub fn read_revocations_file(&self) -> Result<(), String> {
        self.revocations()
            .merge(&revocations::read_list(&self.revocations_file)?);
        Ok(())
    }

    /// Durably saves the revocations in the data directory `data_dir`. Blocks on disk I/O.
    pub fn save_revocations(&self, data_dir: &Path) -> Result<(), String> {
        let saved = data_dir::replace(data_dir, REVOKED, &self.revocations().to_list());
        saved.map_err(|cause| cause.to_string())
    }
}

/// Checks the certificate of another edge against the site's CA and its revocations.
#[derive(Debug)]
struct SiteCheck {
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
    revocations: Revocations,
}

impl SiteCheck {
    fn reject_revoked(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        // A certificate without an ID cannot be parsed, so it is no part of the verified path.
        let others = intermediates.iter().filter_map(revocations::certificate_id);
        let mut ids = others.chain(revocations::certificate_id(end_entity));
        if ids.any(|id| self.revocations.contains(&id)) {
            Err(CertificateError::Revoked.into())
        } else {
            Ok(())
        }
    }
}

impl ServerCheck for SiteCheck {
    fn check_server(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.servers
            .verify_server_cert(end_entity, intermediates, name, &[], now)?;
        self.reject_revoked(end_entity, intermediates)
    }
}

impl ClientCheck for SiteCheck {
    fn root_hints(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn check_client(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.clients
            .verify_client_cert(end_entity, intermediates, now)?;
        self.reject_revoked(end_entity, intermediates)
    }
}
