//! Warns before the certificate of the API listener expires.

use std::path::Path;

use rustls::pki_types::UnixTime;

use crate::peer_tls::{EXPIRY_WARNING_PERIOD, read_certificate_expiry};

/// Returns a warning if the certificate has expired or soon will. Validation reports files that are unusable.
pub(super) fn expiry_warning(cert: &Path, key: &Path) -> Option<&'static str> {
    let expiry = read_certificate_expiry(cert, key)?;
    match expiry.checked_sub(UnixTime::now().as_secs()) {
        None => Some("the certificate has expired, so clients reject it; renew it"),
        Some(left) if left < EXPIRY_WARNING_PERIOD.as_secs() => {
            Some("the certificate expires within 30 days; renew it")
        }
        Some(_) => None,
    }
}
