//! Reads certificates and private keys from PEM files.

use std::path::{Path, PathBuf};

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

/// Why a certificate cannot be used. The messages never contain key material.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{}: {cause}", path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        cause: std::io::Error,
    },
    /// A file does not contain the expected PEM item.
    #[error("{}: the file contains no {what} in PEM format", path.display())]
    NotPem {
        /// The path of the file.
        path: PathBuf,
        /// The kind of item that was expected.
        what: &'static str,
    },
    /// The key does not match the certificate, or its type is not supported.
    #[error("{} and {} cannot be used: {}", cert.display(), key.display(), super::describe_error(.cause))]
    Refused {
        /// The path of the certificate chain.
        cert: PathBuf,
        /// The path of the private key.
        key: PathBuf,
        /// The error from rustls.
        cause: rustls::Error,
    },
}

/// The contents of a PEM file.
pub struct PemFile<'a> {
    path: &'a Path,
    text: String,
}

impl<'a> PemFile<'a> {
    /// Reads a file, which may have a byte-order mark or CRLF line ends. Does blocking I/O.
    pub fn read(path: &'a Path) -> Result<Self, TlsError> {
        let text = crate::text::read_pem(path).map_err(|cause| TlsError::Unreadable {
            path: path.to_owned(),
            cause,
        })?;
        Ok(Self { path, text })
    }

    /// Returns the decoded text.
    pub fn as_bytes(&self) -> &[u8] {
        self.text.as_bytes()
    }

    /// Returns all certificates. Fails if there is none, or if one is malformed.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.as_bytes()).collect();
        match found {
            Ok(found) if !found.is_empty() => Ok(found),
            Ok(_) | Err(_) => Err(self.lacks("certificate")),
        }
    }

    /// Returns the first private key that is not encrypted.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(self.as_bytes()).map_err(|_| self.lacks("private key"))
    }

    pub(crate) fn lacks(&self, what: &'static str) -> TlsError {
        TlsError::NotPem {
            path: self.path.to_owned(),
            what,
        }
    }
}

/// Reads the certificates in a PEM file, of which there must be at least one.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.certificates()
}

/// Reads a certificate chain and a private key from PEM files.
pub fn read_pair(
    cert: &Path,
    key: &Path,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let (cert, key) = (PemFile::read(cert)?, PemFile::read(key)?);
    Ok((cert.certificates()?, key.private_key()?))
}
