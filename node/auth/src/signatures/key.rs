//! The public key types for image signatures, and signature verification with each.

use std::fmt;

use dsa::BoxedUint;
use glimpse_protocol::hashes::Algorithm;
use rsa::{
    pkcs1::DecodeRsaPublicKey as _, pss, signature::hazmat::PrehashVerifier as _,
    traits::PublicKeyParts as _,
};
use sha2::{
    Sha224, Sha256, Sha384, Sha512,
    digest::{Digest, FixedOutputReset},
};
use x509_cert::{
    der::{
        Decode as _, SliceReader,
        asn1::{ObjectIdentifier, UintRef},
    },
    spki::SubjectPublicKeyInfoOwned,
};

use super::InvalidSignature;

/// The OIDs `rsaEncryption` and `id-RSASSA-PSS`.
const RSA: [ObjectIdentifier; 2] = [
    ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1"),
    ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.10"),
];
const DSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10040.4.1");
const ECC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const P384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.34");
const P521: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.35");

/// The supported values of the `img_signature_key_type` property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    /// An RSA key with PSS padding, named `RSA-PSS`.
    RsaPss,
    /// A key for the Digital Signature Algorithm, named `DSA`.
    Dsa,
    /// An ECDSA key on the curve P-384, named `ECC_SECP384R1`.
    P384,
    /// An ECDSA key on the curve P-521, named `ECC_SECP521R1`.
    P521,
}

impl KeyType {
    const ALL: [Self; 4] = [Self::RsaPss, Self::Dsa, Self::P384, Self::P521];

    const fn as_str(self) -> &'static str {
        match self {
            Self::RsaPss => "RSA-PSS",
            Self::Dsa => "DSA",
            Self::P384 => "ECC_SECP384R1",
            Self::P521 => "ECC_SECP521R1",
        }
    }

    pub(super) fn parse(name: &str) -> Result<Self, InvalidSignature> {
        if name.starts_with("ECC_SECT") {
            return Err(InvalidSignature::Curve(name.to_owned()));
        }
        let known = Self::ALL.into_iter().find(|kind| kind.as_str() == name);
        known.ok_or_else(|| InvalidSignature::KeyType(name.to_owned()))
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A public key.
#[derive(Debug)]
pub(super) enum VerificationKey {
    Rsa(Box<rsa::PublicKey>),
    Dsa(Box<dsa::VerifyingKey>),
    P384(Box<p384::ecdsa::VerifyingKey>),
    P521(Box<p521::ecdsa::VerifyingKey>),
}

impl VerificationKey {
    /// Reads a certificate's public key. Returns `None` if it is malformed or not of type `kind`.
    pub(super) fn from_public_key_info(
        kind: KeyType,
        info: &SubjectPublicKeyInfoOwned,
    ) -> Option<Self> {
        let bytes = info.subject_public_key.as_bytes()?;
        let (oid, parameters) = (info.algorithm.oid, info.algorithm.parameters.as_ref());
        let is_on =
            |curve| oid == ECC && parameters.and_then(|any| any.decode_as().ok()) == Some(curve);
        match kind {
            KeyType::RsaPss if RSA.contains(&oid) => {
                let key = rsa::PublicKey::from_pkcs1_der(bytes).ok()?;
                Some(Self::Rsa(Box::new(key)))
            }
            KeyType::Dsa if oid == DSA => {
                let key = parse_dsa_key(parameters?.value(), bytes)?;
                Some(Self::Dsa(Box::new(key)))
            }
            KeyType::P384 if is_on(P384) => {
                let key = p384::ecdsa::VerifyingKey::from_sec1_bytes(bytes).ok()?;
                Some(Self::P384(Box::new(key)))
            }
            KeyType::P521 if is_on(P521) => {
                let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(bytes).ok()?;
                Some(Self::P521(Box::new(key)))
            }
            KeyType::RsaPss | KeyType::Dsa | KeyType::P384 | KeyType::P521 => None,
        }
    }

    /// Returns true if `signature` is valid for data with this hash.
    pub(super) fn is_valid_signature(
        &self,
        method: Algorithm,
        hash: &[u8],
        signature: &[u8],
    ) -> bool {
        match self {
            Self::Rsa(key) => match method {
                Algorithm::Sha224 => is_valid_pss_signature::<Sha224>(key, hash, signature),
                Algorithm::Sha256 => is_valid_pss_signature::<Sha256>(key, hash, signature),
                Algorithm::Sha384 => is_valid_pss_signature::<Sha384>(key, hash, signature),
                Algorithm::Sha512 => is_valid_pss_signature::<Sha512>(key, hash, signature),
                // `method` is never one of these, because parsing accepts only the four above.
                Algorithm::Md5
                | Algorithm::Sha1
                | Algorithm::Sha512_224
                | Algorithm::Sha512_256
                | Algorithm::Sha3_224
                | Algorithm::Sha3_256
                | Algorithm::Sha3_384
                | Algorithm::Sha3_512
                | Algorithm::Blake2b
                | Algorithm::Blake2s => false,
            },
            Self::Dsa(key) => dsa::Signature::try_from(signature)
                .is_ok_and(|signature| key.verify_prehash(hash, &signature).is_ok()),
            Self::P384(key) => p384::ecdsa::Signature::from_der(signature)
                .is_ok_and(|signature| key.verify_prehash(hash, &signature).is_ok()),
            Self::P521(key) => p521::ecdsa::Signature::from_der(signature)
                .is_ok_and(|signature| key.verify_prehash(hash, &signature).is_ok()),
        }
    }
}

/// Verifies an RSA-PSS signature with the maximum salt length, which is what image signers use.
fn is_valid_pss_signature<D>(key: &rsa::PublicKey, hash: &[u8], signature: &[u8]) -> bool
where
    D: Digest + FixedOutputReset,
{
    let bits = usize::try_from(key.n().bit_width()).unwrap_or_default();
    let encoded = bits.saturating_sub(1).div_ceil(8);
    let salt = encoded.checked_sub(<D as Digest>::output_size() + 2);
    let (Some(salt), Ok(signature)) = (salt, pss::Signature::try_from(signature)) else {
        return false;
    };
    let key = pss::VerifyingKey::<D>::new_with_salt_len(key.clone(), salt);
    key.verify_prehash(hash, &signature).is_ok()
}

/// Parses a DSA key. The integers are decoded here because the library assumes that all of them are as wide as `p`.
fn parse_dsa_key(parameters: &[u8], y: &[u8]) -> Option<dsa::VerifyingKey> {
    let mut reader = SliceReader::new(parameters).ok()?;
    let mut next = || UintRef::decode(&mut reader).ok();
    let (p, q, g) = (next()?, next()?, next()?);
    let p = BoxedUint::from_be_slice_vartime(p.as_bytes());
    let q = BoxedUint::from_be_slice_vartime(q.as_bytes());
    let as_wide =
        |number: UintRef<'_>| BoxedUint::from_be_slice(number.as_bytes(), p.bits_precision()).ok();
    let (g, y) = (as_wide(g)?, as_wide(UintRef::from_der(y).ok()?)?);
    let components = dsa::Components::from_components(p, q, g).ok()?;
    dsa::VerifyingKey::from_components(components, y).ok()
}
