//! Verifies signatures of image data. An image that has all four `img_signature…` properties accepts only data that
//! matches its signature.
//!
//! The certificate is fetched with the caller's token when the request starts. An unusable signature is therefore
//! rejected before any data is read, and an import task needs no stored token. The upload pipeline computes the
//! signature's hash along with the image's other hashes as the data streams through, and then verifies the signature.

mod key;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::SystemTime};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use glimpse_model::image::{Image, Signed};
use glimpse_protocol::hashes::Algorithm;
use http::HeaderValue;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use uuid::Uuid;
use x509_cert::{Certificate, der::Decode as _};

use self::key::{KeyType, VerificationKey};
use crate::key_manager::{self, KeyManager};

const SIGNATURE: &str = "img_signature";
const HASH_METHOD: &str = "img_signature_hash_method";
const KEY_TYPE: &str = "img_signature_key_type";
const CERTIFICATE: &str = "img_signature_certificate_uuid";

/// Why an image's signature properties or its certificate are unusable, so that no data could pass verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSignature {
    /// A signature property exists but has no value.
    #[error("{0} has no value")]
    Missing(&'static str),
    /// `img_signature` is empty or not valid Base64.
    #[error("img_signature is not base64")]
    Encoding,
    /// `img_signature_hash_method` is not supported.
    #[error("img_signature_hash_method must be SHA-224, SHA-256, SHA-384 or SHA-512, not {0:?}")]
    HashMethod(String),
    /// `img_signature_key_type` is not supported.
    #[error(
        "img_signature_key_type must be RSA-PSS, DSA, ECC_SECP384R1 or ECC_SECP521R1, not {0:?}"
    )]
    KeyType(String),
    /// The key type is a binary-field elliptic curve (`ECC_SECT…`), which Glance lists but cannot verify either.
    #[error("signatures of img_signature_key_type {0} cannot be verified: its curve is obsolete")]
    Curve(String),
    /// `img_signature_certificate_uuid` is not a UUID.
    #[error("img_signature_certificate_uuid is not a UUID")]
    Id,
    /// The key manager does not provide the certificate to this caller.
    #[error("cannot retrieve the certificate {id}: {cause}")]
    NoCertificate {
        /// The ID of the certificate.
        id: Uuid,
        /// The key manager's error.
        cause: key_manager::Error,
    },
    /// The secret is not an X.509 certificate.
    #[error("the secret {0} is not an X.509 certificate")]
    NotACertificate(Uuid),
    /// The certificate has expired or is not valid yet.
    #[error("the certificate has expired or is not valid yet")]
    Dates,
    /// The certificate has no usable key of the declared type.
    #[error("the certificate has no usable key of type {0}")]
    Key(KeyType),
}

/// Why a signed image cannot accept data.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The signature is unusable (400).
    #[error("Signature verification failed: {0}")]
    Unusable(#[from] InvalidSignature),
    /// The key manager is unavailable (503).
    #[error(transparent)]
    KeyManager(key_manager::Error),
}

/// A parsed signature with the hash algorithm and public key needed to verify it.
#[derive(Debug)]
pub struct Signature {
    method: Algorithm,
    key: VerificationKey,
    value: Vec<u8>,
}

impl Signature {
    /// Parses the signature, hash method, key type and DER certificate in `signed`.
    pub fn new(signed: &Signed) -> Result<Self, InvalidSignature> {
        let method = parse_signature_hash_method(&signed.hash_method)?;
        let value = decode_signature(&signed.signature)?;
        let kind = KeyType::parse(&signed.key_type)?;
        let certificate = Certificate::from_der(&signed.certificate);
        let certificate = certificate.map_err(|_| InvalidSignature::Key(kind))?;
        let key = certificate.tbs_certificate().subject_public_key_info();
        Ok(Self {
            method,
            key: VerificationKey::from_public_key_info(kind, key)
                .ok_or(InvalidSignature::Key(kind))?,
            value,
        })
    }

    /// Returns the hash algorithm that the signature uses.
    pub fn method(&self) -> Algorithm {
        self.method
    }

    /// Returns true if the signature is valid for data with this hash. Takes milliseconds of CPU time.
    pub fn matches_hash(&self, hash: &[u8]) -> bool {
        self.key.is_valid_signature(self.method, hash, &self.value)
    }
}

/// Returns true if the image has all four signature properties, and so accepts only data that matches its signature.
pub fn is_signed(image: &Image) -> bool {
    let properties = &image.attributes.properties;
    let names = [SIGNATURE, HASH_METHOD, KEY_TYPE, CERTIFICATE];
    names.iter().all(|name| properties.contains_key(*name))
}

/// Reads an image's signature properties and fetches its certificate. Returns `None` if the image is not signed, and
/// fails if the signature is unusable.
pub async fn from_image(
    image: &Image,
    manager: &KeyManager,
    token: Option<&HeaderValue>,
) -> Result<Option<(Signed, Arc<Signature>)>, Error> {
    if !is_signed(image) {
        return Ok(None);
    }

    let property = |name| {
        let value = image.attributes.properties.get(name).cloned().flatten();
        value.ok_or(InvalidSignature::Missing(name))
    };
    let mut signed = Signed {
        signature: property(SIGNATURE)?,
        hash_method: property(HASH_METHOD)?,
        key_type: property(KEY_TYPE)?,
        certificate: Vec::new(),
    };

    // Validate the properties before calling the key manager.
    parse_signature_hash_method(&signed.hash_method)?;
    decode_signature(&signed.signature)?;
    KeyType::parse(&signed.key_type)?;
    let id = secret_id(&property(CERTIFICATE)?).ok_or(InvalidSignature::Id)?;

    let payload = match manager.payload(id, token).await {
        Ok(payload) => payload,
        Err(error @ key_manager::Error::Unavailable(_)) => return Err(Error::KeyManager(error)),
        Err(cause) => return Err(InvalidSignature::NoCertificate { id, cause }.into()),
    };
    signed.certificate = match CertificateDer::from_pem_slice(&payload) {
        Ok(certificate) => certificate.to_vec(),
        // Not PEM, so assume DER.
        Err(_) => payload.to_vec(),
    };

    let certificate = Certificate::from_der(&signed.certificate);
    let certificate = certificate.map_err(|_| InvalidSignature::NotACertificate(id))?;
    let validity = certificate.tbs_certificate().validity();
    let period = validity.not_before.to_system_time()..=validity.not_after.to_system_time();
    // Check the certificate's dates only if the image has no data yet. For existing data, it may have expired since.
    if image.locations.is_empty() && !period.contains(&SystemTime::now()) {
        return Err(InvalidSignature::Dates.into());
    }

    let signature = Signature::new(&signed)?;
    Ok(Some((signed, Arc::new(signature))))
}

/// Parses the ID of a secret. Also accepts the secret's URL, which some clients store instead.
pub fn secret_id(text: &str) -> Option<Uuid> {
    let id = text.rsplit_once('/').map_or(text, |(_, id)| id);
    Uuid::try_parse(id).ok()
}

fn parse_signature_hash_method(name: &str) -> Result<Algorithm, InvalidSignature> {
    match name {
        "SHA-224" => Ok(Algorithm::Sha224),
        "SHA-256" => Ok(Algorithm::Sha256),
        "SHA-384" => Ok(Algorithm::Sha384),
        "SHA-512" => Ok(Algorithm::Sha512),
        // MD5 is deliberately not supported (OSSN-0061).
        other => Err(InvalidSignature::HashMethod(other.to_owned())),
    }
}

/// Decodes a Base64 signature. Whitespace is ignored, because many tools wrap lines.
fn decode_signature(text: &str) -> Result<Vec<u8>, InvalidSignature> {
    let plain: String = text.split_ascii_whitespace().collect();
    match BASE64_STANDARD.decode(plain) {
        Ok(value) if !value.is_empty() => Ok(value),
        Ok(_) | Err(_) => Err(InvalidSignature::Encoding),
    }
}
