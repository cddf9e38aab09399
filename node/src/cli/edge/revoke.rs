//! `glimpse edge revoke`: excludes an edge from its site. The command leaves a signed revocation beside the local
//! edge's CA certificate. The local edge reads it from there, and the other edges fetch it from each other.

use std::path::{Path, PathBuf};

use clap::Args;
use glimpse_cli::{
    arguments::ConfigAndOutput,
    output::{CommandError, CommandResult, print_message},
    packaged::{EDGE_FILE, find_usable_config},
};
use glimpse_config::peer_tls::revocations::{self, MAX_REVOCATIONS, Revocations};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;

use super::authority::{self, PUBLIC_FILE_MODE, path_error};

#[derive(Debug, Args)]
pub(in crate::cli) struct Revoke {
    /// ID of the certificate, as listed in issued.txt in the site CA's directory, or the certificate's PEM file
    #[arg(value_name = "ID|FILE")]
    certificate: String,
    /// Directory of the site CA (ca.pem, ca.key)
    #[arg(long, value_name = "DIR")]
    site_ca: PathBuf,
    #[command(flatten)]
    common: ConfigAndOutput,
}

impl Revoke {
    pub(super) fn run(&self) -> CommandResult {
        let config = self.common.config.load_edge()?;
        let config = find_usable_config(config, &[EDGE_FILE], |config| config.edge.is_on());
        if config.edge.site.listen.is_empty() {
            let message = "edge.site.listen is empty: run this command on an edge of the site, with its --config";
            return Err(CommandError::Usage(message.to_owned()));
        }
        let id = self.target_certificate_id()?;
        let files = &config.edge.site.tls;
        let site_ca = authority::load_site_ca(&self.site_ca)?;
        let trusted = authority::read_pem_file(&files.ca)?;
        let mut trusted = CertificateDer::pem_slice_iter(trusted.as_bytes()).map_while(Result::ok);
        if !trusted.any(|ca| ca == *site_ca.certificate()) {
            let cause = format!(
                "this is not the site's CA, which is in {}",
                files.ca.display()
            );
            return Err(path_error(&self.site_ca, cause));
        }

        let path = revocations::revocations_file(files);
        let known = Revocations::new(std::slice::from_ref(site_ca.certificate()));
        known.merge(&revocations::read_list(&path)?);
        known.merge(&revocations::revoke(&site_ca, &id)?);
        if !known.contains(&id) {
            let cause = format!(
                "the site already has {MAX_REVOCATIONS} revocations: give its edges a new CA"
            );
            return Err(cause.into());
        }
        authority::replace_file_atomically(&path, &known.to_list(), PUBLIC_FILE_MODE)?;
        // A certificate's file cannot be mistyped.
        if id == self.certificate && !authority::is_in_issued_certificate_list(&self.site_ca, &id) {
            print_message(&format!(
                "warning: {} does not list {id}. Check the ID: if it is mistyped, the edge is still a member",
                self.site_ca.join(authority::ISSUED).display()
            ));
        }
        let report = json!({"id": id, "result": "revoked", "file": path.to_string_lossy()});
        let text = || {
            format!("revoked {id}: this edge passes that on to the others while it is running\n")
        };
        Ok(self.common.output().print(&report, 0, text))
    }

    /// Returns the ID of the certificate to revoke.
    fn target_certificate_id(&self) -> Result<String, CommandError> {
        if revocations::is_certificate_id(&self.certificate) {
            return Ok(self.certificate.clone());
        }
        let path = Path::new(&self.certificate);
        let pem = authority::read_pem_file(path).unwrap_or_default();
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok();
        let id = certificate.as_ref().and_then(revocations::certificate_id);
        let cause =
            "neither a certificate ID (32 hexadecimal digits) nor a readable PEM certificate";
        id.ok_or_else(|| CommandError::Usage(path_error(path, cause).to_string()))
    }
}
