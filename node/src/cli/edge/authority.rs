//! Manages the directory of a site's certificate authority (CA), and gives an edge its certificate from it.
//!
//! The edge's certificate is that of an intermediate CA. The edge issues its TLS certificates from it, and so never
//! needs the site CA's key again.

use std::{
    fs::{DirBuilder, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

use glimpse_base::whole_file::{IfExists, PendingFile};
use glimpse_cli::output::{CommandError, print_message};
use glimpse_config::{
    EdgeSiteConfig,
    peer_tls::{
        authority::{Authority, create_root, generate_key},
        site::SiteTls,
    },
};

const CERT: &str = "ca.pem";
const KEY: &str = "ca.key";
/// The file that lists each issued certificate's ID with the host name of its edge.
pub(super) const ISSUED: &str = "issued.txt";

const SECRET_FILE_MODE: u32 = 0o600;
pub(super) const PUBLIC_FILE_MODE: u32 = 0o644;

/// Ensures that the files in `site.tls` hold an edge certificate from the site CA in `dir`, creating the CA if needed.
/// Valid existing files are kept, in which case `dir` need not exist.
pub(super) fn ensure_edge_site_certificate(
    dir: &Path,
    site: &EdgeSiteConfig,
) -> Result<(), CommandError> {
    let cert_file = dir.join(CERT);
    let files = &site.tls;
    if let Ok(id) = SiteTls::verify_files(site) {
        if !cert_file.exists() {
            return Ok(());
        }
        if read_pem_file(&cert_file)? != read_pem_file(&files.ca)? {
            return Err(format!(
                "{} was issued by a CA other than {}; remove it to get a new certificate",
                files.cert.display(),
                cert_file.display()
            )
            .into());
        }
        // Release 8c8fe7e did not record the certificates that it issued.
        record_issued_certificate(dir, &id);
        return Ok(());
    }
    if !cert_file.exists() {
        create_ca(dir)?;
    }
    let issued = load_site_ca(dir)?.delegate(&site.name);
    let (cert, key) = issued.map_err(|cause| invalid_ca_error(dir, &cause))?;
    replace_file_atomically(&files.key, &key, SECRET_FILE_MODE)?;
    replace_file_atomically(&files.cert, &cert, PUBLIC_FILE_MODE)?;
    replace_file_atomically(&files.ca, &read_pem_file(&cert_file)?, PUBLIC_FILE_MODE)?;
    let id = SiteTls::verify_files(site).map_err(|cause| invalid_ca_error(dir, &cause))?;
    print_message(&format!("issued {} with the ID {id}", files.cert.display()));
    record_issued_certificate(dir, &id);
    Ok(())
}

/// Loads the site CA from `dir`.
pub(super) fn load_site_ca(dir: &Path) -> Result<Authority, CommandError> {
    let cert = read_pem_file(&dir.join(CERT))?;
    let key = read_pem_file(&dir.join(KEY))?;
    Authority::from_pem(&cert, &key).map_err(|cause| invalid_ca_error(dir, &cause))
}

fn invalid_ca_error(dir: &Path, cause: &str) -> CommandError {
    path_error(dir, format!("{CERT} and {KEY} are not a valid CA: {cause}"))
}

/// Creates a CA. Existing files are never replaced, so edges that run this concurrently in one directory all end up
/// with the same CA.
fn create_ca(dir: &Path) -> Result<(), CommandError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|cause| path_error(dir, cause))?;
    let key_file = dir.join(KEY);
    write_if_absent(&key_file, &generate_key()?, SECRET_FILE_MODE)?;
    let cert = create_root("Glimpse site authority", &read_pem_file(&key_file)?);
    let cert = cert.map_err(|cause| path_error(&key_file, cause))?;
    write_if_absent(&dir.join(CERT), &cert, PUBLIC_FILE_MODE)?;
    print_message(&format!(
        "created the site CA in {}. You need this directory to set up or revoke an edge. Keep it private, and do not \
         leave it on an edge: anyone who has it can join the site.",
        dir.display()
    ));
    Ok(())
}

/// Returns true if the CA's directory lists the certificate `id`.
pub(super) fn is_in_issued_certificate_list(dir: &Path, id: &str) -> bool {
    let issued = glimpse_base::text::read(dir.join(ISSUED)).unwrap_or_default();
    issued.lines().any(|line| line.starts_with(id))
}

/// Lists the certificate `id` once in the CA's directory, so that it can be revoked after the edge is lost.
fn record_issued_certificate(dir: &Path, id: &str) {
    if !is_in_issued_certificate_list(dir, id)
        && let Err(cause) = append_issued_certificate_id(dir, id)
    {
        let cause = path_error(&dir.join(ISSUED), cause);
        print_message(&format!(
            "warning: {cause}; note the ID {id}, which `glimpse edge revoke` needs"
        ));
    }
}

fn append_issued_certificate_id(dir: &Path, id: &str) -> io::Result<()> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let mut file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(dir.join(ISSUED))?;
    file.write_all(format!("{id} {}\n", host.trim()).as_bytes())?;
    file.sync_all()
}

pub(super) fn read_pem_file(path: &Path) -> Result<String, CommandError> {
    glimpse_base::text::read_pem(path).map_err(|cause| path_error(path, cause))
}

/// Replaces a file atomically and durably.
pub(super) fn replace_file_atomically(
    path: &Path,
    text: &str,
    mode: u32,
) -> Result<(), CommandError> {
    write_pending_file(path, text, mode, IfExists::Replace)
        .and_then(PendingFile::finish)
        .map_err(|cause| path_error(path, cause))
}

/// Writes a file atomically and durably, unless it already exists.
fn write_if_absent(path: &Path, text: &str, mode: u32) -> Result<(), CommandError> {
    match write_pending_file(path, text, mode, IfExists::Fail).and_then(PendingFile::finish) {
        Err(cause) if cause.kind() != io::ErrorKind::AlreadyExists => Err(path_error(path, cause)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes the file that will become `path`. It gets `mode` whatever the umask is, so that the service can read it.
pub(super) fn write_pending_file(
    path: &Path,
    text: &str,
    mode: u32,
    if_exists: IfExists,
) -> io::Result<PendingFile> {
    let mut pending = PendingFile::create(path, mode, if_exists)?;
    pending.file().write_all(text.as_bytes())?;
    pending
        .file()
        .set_permissions(Permissions::from_mode(mode))?;
    Ok(pending)
}

pub(super) fn path_error(path: &Path, cause: impl std::fmt::Display) -> CommandError {
    CommandError::Failed(format!("{}: {cause}", path.display()))
}
