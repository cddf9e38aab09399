//! Manages a site's certificate authority (CA), which is kept in a directory, and issues edge certificates from it.
//!
//! Certificates created here do not expire, because an edge may be offline for a long time and its clock may be wrong.

use std::{
    fs::{DirBuilder, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

use glimpse_cli::output::print_message;
use glimpse_config::{ClusterTls, peer_tls};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tempfile::NamedTempFile;
use x509_cert::{
    Certificate,
    der::{Decode as _, Tag, Tagged as _},
};

const CERT: &str = "ca.pem";
const KEY: &str = "ca.key";

const SECRET_FILE_MODE: u32 = 0o600;
pub(super) const PUBLIC_FILE_MODE: u32 = 0o644;

/// Ensures that `files` hold an edge certificate from the site CA in `dir`, creating the CA if needed. Valid existing
/// files are kept, in which case `dir` need not exist.
pub(super) fn ensure_certificate(dir: &Path, name: &str, files: &ClusterTls) -> Result<(), String> {
    let (cert_file, key_file) = (dir.join(CERT), dir.join(KEY));
    if peer_tls::check(files).is_ok() && peer_tls::certificate_warning(files, name).is_none() {
        return match !cert_file.exists() || read(&cert_file)? == read(&files.ca)? {
            true => Ok(()),
            false => Err(format!(
                "{} was issued by a CA other than {}; remove it to get a new certificate",
                files.cert.display(),
                cert_file.display()
            )),
        };
    }
    if !cert_file.exists() {
        create_ca(dir)?;
    }
    let authority = read(&cert_file)?;
    let mut params = CertificateParams::default();
    let cause = "the file contains no PEM certificate with a supported subject";
    params.distinguished_name = subject(&authority).ok_or_else(|| path_error(&cert_file, cause))?;
    let issuer = Issuer::new(params, read_key(&key_file)?);
    let (cert, key) = issue(name, &issuer).map_err(|cause| path_error(&key_file, cause))?;
    for (path, text, mode) in [
        (&files.key, &key, SECRET_FILE_MODE),
        (&files.cert, &cert, PUBLIC_FILE_MODE),
        (&files.ca, &authority, PUBLIC_FILE_MODE),
    ] {
        let written = write_temp_file(path, text, mode)?.persist(path);
        written.map_err(|cause| path_error(path, cause.error))?;
    }
    if let Some(warning) = peer_tls::certificate_warning(files, name) {
        let cause = format!("{CERT} and {KEY} are not a valid CA: {warning}");
        return Err(path_error(dir, cause));
    }
    print_message(&format!("issued {}", files.cert.display()));
    Ok(())
}

/// Creates a CA. Existing files are never replaced, so edges that run this concurrently in one directory all end up
/// with the same CA.
fn create_ca(dir: &Path) -> Result<(), String> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|cause| path_error(dir, cause))?;
    let key = KeyPair::generate().map_err(|cause| path_error(dir, cause))?;
    write_new(&dir.join(KEY), &key.serialize_pem(), SECRET_FILE_MODE)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name("Glimpse site authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let cert = params.self_signed(&read_key(&dir.join(KEY))?);
    let cert = cert.map_err(|cause| path_error(dir, cause))?;
    write_new(&dir.join(CERT), &cert.pem(), PUBLIC_FILE_MODE)?;
    print_message(&format!(
        "created the site CA in {}. The site's other edges need this directory once, during setup. Keep it private: \
         anyone who has it can join the site.",
        dir.display()
    ));
    Ok(())
}

/// Issues a certificate for `name`, and returns it and its private key in PEM format.
fn issue(name: &str, issuer: &Issuer<'_, KeyPair>) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = distinguished_name(name);
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = KeyPair::generate()?;
    Ok((params.signed_by(&key, issuer)?.pem(), key.serialize_pem()))
}

fn distinguished_name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// Extracts a certificate's subject. Preserves the ASN.1 string types, because issuer names are compared byte for byte.
fn subject(pem: &str) -> Option<DistinguishedName> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let certificate = Certificate::from_der(&der).ok()?;
    let mut name = DistinguishedName::new();
    for part in certificate.tbs_certificate().subject().iter() {
        let (tag, text) = (part.value.tag(), str::from_utf8(part.value.value()).ok()?);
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

fn read_key(path: &Path) -> Result<KeyPair, String> {
    KeyPair::from_pem(&read(path)?)
        .map_err(|_| path_error(path, "the file contains no private key (PKCS #8, PEM)"))
}

fn read(path: &Path) -> Result<String, String> {
    glimpse_text::read_pem(path).map_err(|cause| path_error(path, cause))
}

/// Writes a file atomically, unless it already exists.
fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    match write_temp_file(path, text, mode)?.persist_noclobber(path) {
        Err(cause) if cause.error.kind() != io::ErrorKind::AlreadyExists => {
            Err(path_error(path, cause.error))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Writes and syncs a temporary file in the directory of `path`, ready to be renamed into place.
pub(super) fn write_temp_file(path: &Path, text: &str, mode: u32) -> Result<NamedTempFile, String> {
    let write = || {
        let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        file.write_all(text.as_bytes())?;
        file.as_file()
            .set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all().map(|()| file)
    };
    write().map_err(|cause| path_error(path, cause))
}

pub(super) fn path_error(path: &Path, cause: impl std::fmt::Display) -> String {
    format!("{}: {cause}", path.display())
}
