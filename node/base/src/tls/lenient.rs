//! Lenient verification for the server certificates that `openssl req` and `openssl x509` create by default, which
//! rustls rejects.
//!
//! Such a certificate is accepted only if it is itself trusted, or a trusted certificate signed it directly. Its
//! validity period, extended key usage and host name are still checked.

use std::net::IpAddr;

use rustls::{
    CertificateError, DigitallySignedStruct, Error,
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{
    AlgorithmIdentifier, Certificate, SubjectPublicKeyInfo, TbsCertificate, Version,
    der::{Any, Decode as _, Encode as _, oid::db::rfc5280::ID_KP_SERVER_AUTH},
    ext::pkix::{BasicConstraints, ExtendedKeyUsage, NameConstraints, SubjectAltName},
};

use crate::tls::signature_algorithms;

/// Returns the reason if this server certificate has a property that rustls rejects but OpenSSL accepts.
pub(crate) fn rustls_certificate_rejection_reason(
    certificate: &Certificate,
) -> Option<&'static str> {
    let fields = certificate.tbs_certificate();
    let constraints = fields.get_extension::<BasicConstraints>();
    if fields.version() == Version::V1 {
        Some("uses X.509 version 1")
    } else if let Ok(Some((_, BasicConstraints { ca: true, .. }))) = constraints {
        Some("is marked as a CA")
    } else if lacks_alt_names(fields) {
        Some("has no subjectAltName")
    } else {
        None
    }
}

/// Returns true if `issuer` signed the certificate. Always false for an issuer with name constraints, because this
/// module cannot enforce them.
pub(crate) fn is_signed_by(
    certificate: &Certificate,
    issuer: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
) -> bool {
    let fields = certificate.tbs_certificate();
    let (Ok(issuer), Ok(message)) = (Certificate::from_der(issuer), fields.to_der()) else {
        return false;
    };
    let issuer = issuer.tbs_certificate();
    let key = issuer.subject_public_key_info();
    let signature = certificate.signature().raw_bytes();
    issuer.subject() == fields.issuer()
        && matches!(issuer.get_extension::<NameConstraints>(), Ok(None))
        && algorithms.iter().any(|algorithm| {
            matches_algorithm_identifier(fields.signature(), &algorithm.signature_alg_id())
                && is_valid_signature(*algorithm, key, &message, signature)
        })
}

/// The key of an X.509 version 1 certificate, which rustls cannot parse. `None` for any other certificate.
pub(crate) fn x509_v1_public_key(der: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfo> {
    let certificate = Certificate::from_der(der).ok()?;
    let fields = certificate.tbs_certificate();
    (fields.version() == Version::V1).then(|| fields.subject_public_key_info().clone())
}

/// Returns true if the certificate has X.509 version 1, and its key made this TLS 1.2 signature.
pub(crate) fn is_tls12_signature_of_v1_certificate(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> bool {
    let mut schemes = signature_algorithms().mapping.iter();
    let scheme = schemes.find(|(scheme, _)| *scheme == signed.scheme);
    let (Some((_, algorithms)), Some(key)) = (scheme, x509_v1_public_key(der)) else {
        return false;
    };
    algorithms
        .iter()
        .any(|algorithm| is_valid_signature(*algorithm, &key, message, signed.signature()))
}

/// Returns true if `signature` is a valid signature of `message` by `key`.
fn is_valid_signature(
    algorithm: &dyn SignatureVerificationAlgorithm,
    key: &SubjectPublicKeyInfo,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let bits = key.subject_public_key.raw_bytes();
    matches_algorithm_identifier(&key.algorithm, &algorithm.public_key_alg_id())
        && algorithm.verify_signature(bits, message, signature).is_ok()
}

/// Compares an algorithm identifier with one from rustls, which is DER without the outer tag and length.
fn matches_algorithm_identifier(identifier: &AlgorithmIdentifier, wanted: &[u8]) -> bool {
    Any::encode_from(identifier).is_ok_and(|encoded| encoded.value() == wanted)
}

/// Checks that a trusted certificate is valid at `now` for a server of this name.
pub(crate) fn check_server_certificate(
    certificate: &Certificate,
    der: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let fields = certificate.tbs_certificate();
    if now.as_secs() < fields.validity().not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now.as_secs() > fields.validity().not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired.into());
    }
    match fields.get_extension::<ExtendedKeyUsage>() {
        Ok(None) => {}
        Ok(Some((_, purposes))) if purposes.0.contains(&ID_KP_SERVER_AUTH) => {}
        _ => return Err(CertificateError::InvalidPurpose.into()),
    }
    if fields.extensions().is_some() {
        // Parse with rustls even if the result is not used, because that rejects unknown critical extensions.
        let parsed = ParsedCertificate::try_from(der)?;
        if !lacks_alt_names(fields) {
            return verify_server_name(&parsed, name);
        }
    }
    match fields.subject().common_name() {
        Ok(Some(common)) if common_name_matches_host(&common.value(), &name.to_str()) => Ok(()),
        _ => Err(CertificateError::NotValidForName.into()),
    }
}

fn lacks_alt_names(fields: &TbsCertificate) -> bool {
    matches!(fields.get_extension::<SubjectAltName>(), Ok(None))
}

/// Matches a common name against a host. A wildcard matches the first label of a DNS name that has at least three
/// labels.
fn common_name_matches_host(common_name: &str, host: &str) -> bool {
    let (pattern, host) = match (common_name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, rest)))
            if rest.contains('.') && host.parse::<IpAddr>().is_err() =>
        {
            (domain, rest)
        }
        _ => (common_name, host),
    };
    pattern.eq_ignore_ascii_case(host)
}
