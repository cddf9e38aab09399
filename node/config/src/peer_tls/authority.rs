//! Creates certificate authorities (CAs) and issues certificates from them, for the nodes of a cluster and for the
//! edges of a site. Errors are messages for the operator, and never contain key material.
//!
//! A CA's own certificate does not expire. Every certificate is valid from 1970 on, so that a peer whose clock is
//! behind accepts it.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PublicKeyData as _, SigningKey as _, date_time_ymd,
};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use x509_cert::{
    Certificate,
    der::{Decode as _, Tag, Tagged as _},
    ext::pkix,
};

/// The latest expiry that a certificate gets, in seconds since the Unix epoch: the start of the year 9999.
const MAX_EXPIRY_SECONDS: u64 = 253_370_764_800;

/// A CA with its private key.
#[derive(Debug)]
pub struct Authority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

/// Generates a private key, in PEM format.
pub fn generate_key() -> Result<String, String> {
    let key = KeyPair::generate().map_err(|cause| cause.to_string())?;
    Ok(key.serialize_pem())
}

/// Creates the certificate of a new root CA for the private key `key`. Both are in PEM format.
pub fn create_root(common_name: &str, key: &str) -> Result<String, String> {
    let key = KeyPair::from_pem(key).map_err(|_| NO_KEY)?;
    let certificate = ca_certificate_params(common_name, 1).self_signed(&key);
    Ok(certificate.map_err(|cause| cause.to_string())?.pem())
}

const NO_KEY: &str = "there is no private key (PKCS #8, PEM)";
const NO_CERTIFICATE: &str = "there is no PEM certificate with a supported subject";

impl Authority {
    /// Builds a CA from the first certificate in `certificate` and the first private key in `key`.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, String> {
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes());
        let certificate = certificate.map_err(|_| NO_CERTIFICATE)?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| NO_KEY)?;
        Self::new(certificate, &key).map_err(|cause| cause.to_string())
    }

    /// Builds a CA from its certificate and its private key. Fails if they do not belong together.
    pub(super) fn new(
        certificate: CertificateDer<'static>,
        key: &PrivateKeyDer<'_>,
    ) -> anyhow::Result<Self> {
        let key = KeyPair::try_from(key).map_err(|_| anyhow!(NO_KEY))?;
        let mut params = CertificateParams::default();
        params.distinguished_name =
            parse_certificate_subject(&certificate).context(NO_CERTIFICATE)?;
        if extract_certificate_public_key(&certificate).as_deref() != Some(key.der_bytes()) {
            bail!("the private key does not belong to the certificate");
        }
        Ok(Self {
            certificate,
            issuer: Issuer::new(params, key),
        })
    }

    /// Returns the CA's certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Derives a secret for the purpose `context` that only the holders of the CA's key can compute.
    pub fn derive_secret(&self, context: &str) -> [u8; 32] {
        blake3::derive_key(context, self.issuer.key().serialized_der())
    }

    /// Creates an intermediate CA that can issue certificates only for the DNS name `name` and its subdomains. Returns
    /// its certificate and its private key in PEM format.
    pub fn delegate(&self, name: &str) -> Result<(String, String), String> {
        let create = || -> Result<(String, String), rcgen::Error> {
            let mut params = ca_certificate_params("Glimpse edge", 0);
            params.subject_alt_names = CertificateParams::new([name.to_owned()])?.subject_alt_names;
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName(name.to_owned())],
                excluded_subtrees: Vec::new(),
            });
            let key = KeyPair::generate()?;
            let certificate = params.signed_by(&key, &self.issuer)?;
            Ok((certificate.pem(), key.serialize_pem()))
        };
        create().map_err(|cause| cause.to_string())
    }

    /// Issues a TLS certificate for `name` with a new key. `expires` is in seconds since the Unix epoch. The chain ends
    /// with the CA's certificate.
    pub(super) fn issue_certificate(
        &self,
        name: &str,
        expires: u64,
    ) -> anyhow::Result<CertifiedKey> {
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.distinguished_name = distinguished_name(name);
        params.not_before = date_time_ymd(1970, 1, 1);
        params.not_after = params.not_before + Duration::from_secs(expires.min(MAX_EXPIRY_SECONDS));
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        let chain = vec![certificate.der().clone(), self.certificate.clone()];
        Ok(CertifiedKey::from_der(
            chain,
            key.into(),
            &glimpse_base::tls::provider(),
        )?)
    }

    /// Signs `message` with the CA's key.
    pub(super) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.issuer.key().sign(message)
    }
}

/// Returns the parameters of a CA below which a chain may have `intermediates` further CAs.
fn ca_certificate_params(common_name: &str, intermediates: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(common_name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(intermediates));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params
}

fn distinguished_name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// Extracts a certificate's subject. Preserves the ASN.1 string types, because issuer names are compared byte for byte.
fn parse_certificate_subject(certificate: &[u8]) -> Option<DistinguishedName> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let mut name = DistinguishedName::new();
    for part in certificate.tbs_certificate().subject().iter() {
        let tag = part.value.tag();
        let text = str::from_utf8(part.value.value()).ok()?;
        let value = if tag == Tag::PrintableString {
            DnValue::PrintableString(text.try_into().ok()?)
        } else if tag == Tag::Ia5String {
            DnValue::Ia5String(text.try_into().ok()?)
        } else {
            text.into()
        };
        let oid: Vec<u64> = part.oid.arcs().map(u64::from).collect();
        name.push(DnType::from_oid(&oid), value);
    }
    Some(name)
}

/// Extracts a certificate's public key, without its algorithm.
pub(super) fn extract_certificate_public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let info = certificate.tbs_certificate().subject_public_key_info();
    Some(info.subject_public_key.raw_bytes().to_vec())
}

/// Returns when a certificate expires, in seconds since the Unix epoch.
pub(crate) fn parse_certificate_expiry(certificate: &[u8]) -> Option<u64> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let not_after = certificate.tbs_certificate().validity().not_after;
    Some(not_after.to_unix_duration().as_secs())
}

/// Returns true if a certificate is that of a CA.
pub(super) fn is_ca(certificate: &[u8]) -> bool {
    let Ok(certificate) = Certificate::from_der(certificate) else {
        return false;
    };
    let contents = certificate.tbs_certificate();
    let extension = contents.get_extension::<pkix::BasicConstraints>();
    matches!(extension, Ok(Some((_, constraints))) if constraints.ca)
}
