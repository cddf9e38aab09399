//! Passes the certificates and the key of a database connection to sqlx, and names them in its errors.

use std::{
    fs::File,
    io::{self, ErrorKind, Read as _},
};

use anyhow::{Result, anyhow};
use sqlx::mysql::MySqlConnectOptions;

/// The paths of a connection's PEM files.
#[derive(Clone)]
pub(crate) struct TlsFiles {
    pub(super) ca: Option<String>,
    pub(super) ca_directory: Option<String>,
    pub(super) cert: Option<String>,
    pub(super) key: Option<String>,
}

impl TlsFiles {
    pub(super) fn apply(&self, mut options: MySqlConnectOptions) -> Result<MySqlConnectOptions> {
        if let Some(directory) = &self.ca_directory {
            let mut pem = read_directory(directory)?;
            if let Some(path) = &self.ca {
                pem += &glimpse_base::text::read_pem(path)
                    .map_err(|cause| unreadable(path, &cause))?;
            }
            options = options.ssl_ca_from_pem(pem.into_bytes());
        } else if let Some(path) = &self.ca {
            options = match read_pem_only_if_bom(path)? {
                Some(pem) => options.ssl_ca_from_pem(pem),
                None => options.ssl_ca(path),
            };
        }

        if let Some(path) = &self.cert {
            options = match read_pem_only_if_bom(path)? {
                Some(pem) => options.ssl_client_cert_from_pem(pem),
                None => options.ssl_client_cert(path),
            };
        }
        // The certificate's file may hold the key too.
        if let Some(path) = self.key.as_ref().or(self.cert.as_ref()) {
            options = match read_pem_only_if_bom(path)? {
                Some(pem) => options.ssl_client_key_from_pem(pem),
                None => options.ssl_client_key(path),
            };
        }
        Ok(options)
    }

    /// Adds the file's path to an error of connecting, if one of the files has caused it.
    pub(crate) fn name_file_in_error(&self, error: sqlx::Error) -> sqlx::Error {
        if let sqlx::Error::Configuration(cause) = &error
            && let Some(path) = self.key.as_ref().or(self.cert.as_ref())
        {
            return sqlx::Error::Configuration(format!("{path}: {cause}").into());
        }

        if let sqlx::Error::Io(cause) = &error
            && cause.kind() != ErrorKind::InvalidData
        {
            for path in [&self.ca, &self.cert, &self.key].into_iter().flatten() {
                if glimpse_base::text::read_pem(path).is_err_and(|own| own.kind() == cause.kind()) {
                    let message = format!("{path}: {cause}");
                    return sqlx::Error::Io(io::Error::new(cause.kind(), message));
                }
            }
        }
        error
    }
}

/// Joins the certificates in a directory. Like OpenSSL, it passes over entries that it cannot read.
fn read_directory(directory: &str) -> Result<String> {
    let entries = std::fs::read_dir(directory).map_err(|cause| unreadable(directory, &cause))?;
    let mut pem = String::new();
    for entry in entries.flatten() {
        if entry.path().is_file()
            && let Ok(text) = glimpse_base::text::read_pem(entry.path())
            && text.contains("-----BEGIN CERTIFICATE-----")
        {
            pem.push_str(&text);
            pem.push('\n');
        }
    }
    Ok(pem)
}

fn unreadable(path: &str, cause: &io::Error) -> anyhow::Error {
    anyhow!("refers to {path}, which cannot be read: {cause}")
}

/// Returns the decoded text of a PEM file that has a byte-order mark, which sqlx cannot read. Returns `None` for any
/// other file, which sqlx then reads at each connect, so it sees a renewed certificate and reports a missing file.
fn read_pem_only_if_bom(path: &str) -> Result<Option<Vec<u8>>> {
    let text = match glimpse_base::text::read_pem(path) {
        Ok(text) => text,
        Err(cause) if cause.raw_os_error().is_some() => return Ok(None),
        Err(cause) => return Err(unreadable(path, &cause)),
    };
    let mut start = [0; 2];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    let has_mark = read.is_ok() && matches!(start, [0xef, 0xbb] | [0xff, 0xfe] | [0xfe, 0xff]);
    Ok(has_mark.then(|| text.into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_is_inlined_only_with_bom() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        std::fs::write(path, b"M\xfcller\r\npem\r\n").unwrap();
        assert_eq!(read_pem_only_if_bom(path).unwrap(), None);
        std::fs::write(path, "\u{feff}pem\r\n").unwrap();
        assert_eq!(read_pem_only_if_bom(path).unwrap(), Some(b"pem\n".to_vec()));
    }
}
