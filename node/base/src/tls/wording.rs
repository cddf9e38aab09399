//! Says what an error of rustls means, and what to do about it. HTTP clients and database drivers pass such errors on
//! only as text, so the text is what is matched.

use std::fmt::Display;

const OTHER_PROTOCOL: &str = "the other side does not use TLS on this connection";
const NO_COMMON_SETTINGS: &str = "the two sides have no TLS version or cipher in common; enable TLS 1.2 or 1.3 with ECDHE and AES-GCM on the other side";
const EXPIRED: &str = "the certificate has expired, or this machine's clock is wrong";
const NOT_VALID_YET: &str = "the certificate is not valid yet; check the clocks of this machine and of the one that issued it";
const OTHER_NAME: &str = "the certificate is for another name; use an address that it lists, or add this one to its subjectAltName";
const OTHER_PURPOSE: &str = "the certificate is not issued for this use; its extendedKeyUsage needs serverAuth for a server and clientAuth for a client";

/// Parts of rustls's messages, each with its meaning. The first match wins, so the general ones come last.
const MEANINGS: &[(&str, &str)] = &[
    (
        "UnsupportedCertVersion",
        "the certificate has X.509 version 1; issue one of version 3, for example by giving `openssl x509` an -extfile with a subjectAltName",
    ),
    (
        "KeyMismatch",
        "the private key belongs to another certificate; name the matching key, and put the own certificate first in a chain",
    ),
    (
        "failed to parse private key",
        "the private key has an unsupported type or size; use RSA with 2048 to 8192 bits, ECDSA or Ed25519",
    ),
    (
        "UnknownIssuer",
        "the certificate is from an unknown CA; add that CA to the trusted ones, or have the other side send its intermediate certificates",
    ),
    (
        "CaUsedAsEndEntity",
        "the server presents a CA's certificate as its own; it needs one that is issued for a server",
    ),
    (
        "UnsupportedCriticalExtension",
        "the certificate has an unknown critical extension; issue one without it",
    ),
    (
        "UnsupportedSignatureAlgorithm",
        "the certificate is signed with an unsupported algorithm, such as SHA-1; issue one with SHA-256",
    ),
    (
        "BadSignature",
        "the certificate has a wrong signature; check whether its CA was replaced by another with the same name",
    ),
    (
        "BadEncoding",
        "the certificate is malformed; check it with `openssl x509 -text`",
    ),
    ("not valid for name", OTHER_NAME),
    ("NotValidForName", OTHER_NAME),
    ("certificate expired", EXPIRED),
    ("certificate: Expired", EXPIRED),
    ("certificate not valid yet", NOT_VALID_YET),
    ("NotValidYet", NOT_VALID_YET),
    ("does not allow extended key usage", OTHER_PURPOSE),
    ("InvalidPurpose", OTHER_PURPOSE),
    (
        "certificate: Revoked",
        "the certificate has been revoked; issue a new one",
    ),
    (
        "invalid peer certificate",
        "the certificate cannot be verified; check it with `openssl verify`",
    ),
    (
        "CertificateRequired",
        "the server requires a client certificate; configure one",
    ),
    (
        "peer sent no certificates",
        "the client has presented no certificate; configure one there",
    ),
    (
        "UnknownCA",
        "the other side does not trust the CA of this side's certificate; add that CA there",
    ),
    (
        "alert: HandshakeFailure",
        "the other side has refused the TLS handshake; check whether it requires a client certificate, and whether it offers TLS 1.2 or 1.3 with ECDHE",
    ),
    ("alert: ProtocolVersion", NO_COMMON_SETTINGS),
    ("peer is incompatible", NO_COMMON_SETTINGS),
    (
        "received fatal alert",
        "the other side has refused the TLS connection, probably because of this side's certificate; its log has the reason",
    ),
    ("InvalidContentType", OTHER_PROTOCOL),
];

/// Returns the meaning of a TLS or certificate error, followed by the library's term for it. Returns the text of any
/// other error unchanged.
pub fn describe_error(error: &(impl Display + ?Sized)) -> String {
    let text = error.to_string();
    // An error may pass through here more than once.
    if MEANINGS.iter().any(|(_, meaning)| text.contains(meaning)) {
        return text;
    }

    for (words, meaning) in MEANINGS {
        if let Some((_, rest)) = text.split_once(words) {
            // Details, such as names and times, follow a phrase. Only Rust's syntax follows a single term.
            let details = if words.contains(' ') { rest } else { "" };
            return format!("{meaning} ({words}{details})");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use rustls::{AlertDescription, CertificateError, Error, InconsistentKeys, InvalidMessage};

    use super::*;

    #[test]
    fn errors_of_rustls_are_worded_once() {
        let cases: [(Error, &str); 9] = [
            (CertificateError::UnknownIssuer.into(), "unknown CA"),
            (CertificateError::Expired.into(), "has expired"),
            (CertificateError::NotValidForName.into(), "another name"),
            (CertificateError::Revoked.into(), "has been revoked"),
            (
                CertificateError::UnhandledCriticalExtension.into(),
                "openssl verify",
            ),
            (InconsistentKeys::KeyMismatch.into(), "another certificate"),
            (
                InvalidMessage::InvalidContentType.into(),
                "does not use TLS",
            ),
            (
                Error::AlertReceived(AlertDescription::UnknownCA),
                "does not trust",
            ),
            (Error::NoCertificatesPresented, "configure one"),
        ];
        for (error, part) in cases {
            let text = describe_error(&error);
            assert!(text.contains(part), "{text}");
            assert_eq!(describe_error(&text), text);
        }
        assert_eq!(describe_error("connection refused"), "connection refused");
    }
}
