//! The source of a node's cluster certificate: the operator's files in `cluster.tls`, or else the cluster's own CA.
//! A node on a database that has neither uses a key without a certificate (`node_keys`).
//!
//! Every member keeps the CA, with its key, in one file of its data directory, and issues its own certificate from it.
//! The file is created by `glimpse cluster init`, and sent to each node that joins with a token. It is never part of
//! the registry.

use std::{fmt, io, path::Path, sync::Arc};

use anyhow::{Error, Result};
use glimpse_base::{
    data_dir::{CLUSTER_CA, DataDir},
    tls::{client_verifier, root_store, server_verifier},
};
use glimpse_config::{
    Config,
    peer_tls::{
        PeerTls, TlsConfigs,
        authority::{self, Authority},
        renewal::{RenewingCertificate, tls_configs},
    },
};
use serde::{Deserialize, Serialize};

use crate::{MembersError, node_keys::NodeKeys};

/// The certificate and the private key of a cluster's CA, in PEM format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ClusterCa(String);

impl fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterCa")
    }
}

impl ClusterCa {
    /// Creates a new CA.
    pub(crate) fn generate() -> Result<Self> {
        let key = authority::generate_key().map_err(Error::msg)?;
        let certificate = authority::create_root("Glimpse cluster CA", &key).map_err(Error::msg)?;
        Ok(Self(format!("{certificate}{key}")))
    }

    /// Reads the CA from the data directory `root`. Returns `None` if the directory has none.
    pub(crate) fn read(root: &Path) -> Result<Option<Self>, MembersError> {
        match std::fs::read(root.join(CLUSTER_CA)) {
            Ok(bytes) => Ok(Some(Self(String::from_utf8_lossy(&bytes).into_owned()))),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => {
                let remedy = "run this command as the node's user, who owns the data directory, for example with \
                    `runuser -u glimpse --`";
                Err(unusable_ca_error(root, &format!("{cause}; {remedy}")))
            }
            Err(cause) => Err(unusable_ca_error(root, &cause)),
        }
    }

    /// Durably saves the CA in the data directory `root`, which is created if needed.
    pub(crate) fn save(&self, root: &Path) -> Result<()> {
        Ok(DataDir::save_cluster_ca(root, &self.0)?)
    }

    /// Parses the CA, which is from the data directory `root`.
    pub(crate) fn parse_authority(&self, root: &Path) -> Result<Authority, MembersError> {
        let remedy = "copy this file from another member";
        Authority::from_pem(&self.0, &self.0)
            .map_err(|cause| unusable_ca_error(root, &format!("{cause}; {remedy}")))
    }
}

fn unusable_ca_error(root: &Path, cause: &dyn fmt::Display) -> MembersError {
    MembersError::ClusterCa {
        path: root.join(CLUSTER_CA),
        cause: cause.to_string(),
    }
}

/// What a node needs for TLS on the cluster port.
pub(crate) enum Credentials {
    /// The files in `cluster.tls`.
    Files(PeerTls),
    /// A certificate that the node issues to itself from the cluster's CA.
    Issued {
        ca: ClusterCa,
        certificate: Arc<RenewingCertificate>,
        configs: TlsConfigs,
    },
    /// The keys that the nodes publish in their database.
    Keys(NodeKeys),
}

impl Credentials {
    /// Loads the node's credentials. Returns `None` if it has none, in which case connections do not use TLS.
    pub(crate) fn open(config: &Config) -> Result<Option<Self>, MembersError> {
        if let Some(files) = PeerTls::open(&config.cluster.tls)? {
            return Ok(Some(Self::Files(files)));
        }
        if config.uses_node_keys() {
            return Ok(Some(Self::Keys(NodeKeys::open(config)?)));
        }
        let root = &config.node.data_dir;
        let Some(ca) = ClusterCa::read(root)? else {
            return Ok(None);
        };
        let authority = ca.parse_authority(root)?;
        Self::issue_certificate(config, ca, authority)
            .map(Some)
            .map_err(|cause| unusable_ca_error(root, &cause))
    }

    fn issue_certificate(config: &Config, ca: ClusterCa, authority: Authority) -> Result<Self> {
        let roots = root_store(std::slice::from_ref(authority.certificate()))?;
        // A joining node has no certificate yet. The listener lets such a connection do nothing but redeem a token.
        let clients = client_verifier(&roots).allow_unauthenticated().build()?;
        let servers = server_verifier(&roots).build()?;
        let lifetime = config.cluster.certificate_lifetime;
        let certificate = RenewingCertificate::new(authority, &config.node.name, lifetime);
        let certificate = Arc::new(certificate.map_err(Error::msg)?);
        let configs = tls_configs(Arc::clone(&certificate), clients, servers)?;
        Ok(Self::Issued {
            ca,
            certificate,
            configs,
        })
    }

    /// Returns the TLS configurations for a new connection.
    pub(crate) fn configs(&self) -> TlsConfigs {
        match self {
            Self::Files(files) => files.configs(),
            Self::Issued { configs, .. } => configs.clone(),
            Self::Keys(keys) => keys.configs(),
        }
    }

    /// Returns when the certificate for a new connection expires, in seconds since the Unix epoch.
    pub(crate) fn expires(&self) -> Option<u64> {
        match self {
            Self::Files(files) => files.expires(),
            Self::Issued { certificate, .. } => Some(certificate.expires()),
            Self::Keys(_) => None,
        }
    }

    /// Returns the cluster's CA as it is stored and as it is parsed, or `None` if the nodes issue no certificates.
    pub(crate) fn certificate_authority(&self) -> Option<(&ClusterCa, &Authority)> {
        match self {
            Self::Files(_) | Self::Keys(_) => None,
            Self::Issued {
                ca, certificate, ..
            } => Some((ca, certificate.authority())),
        }
    }
}
