//! The `tls` benchmark: the server CPU time of a warm download over TLS, compared with nginx. Servers and client are
//! pinned to one CPU.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use anyhow::Result;
use rcgen::{CertificateParams, KeyPair};

use super::{curl, edge::measure_interleaved, side::WARM_UP_DOWNLOADS};
use crate::{
    Options,
    glimpse::{Glimpse, NO_ACCESS_LOG},
    process,
    row::{PassCriterion, Row},
    web::HttpServer,
};

pub(super) const ROW: &str = "tls";

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(ROW) {
        return Ok(());
    }
    curl::install()?;
    let dir = &options.dir;
    let [cert, key] = write_certificate(dir)?;

    let [ours, theirs] = super::with_pinned_cpu(|| {
        let nginx = options.start_peer("nginx", || {
            HttpServer::nginx_tls(dir, &dir.join("www"), &cert, &key)
        });
        let (node, url) = start_node(options, &cert, &key)?;

        let peer = nginx.as_ref().map(|nginx| {
            let url = format!("https://{}/object", nginx.api.address());
            (nginx.process.pid(), url)
        });
        let sides = [Some((node.process.pid(), url)), peer];
        for (_, url) in sides.iter().flatten() {
            for _ in 0..WARM_UP_DOWNLOADS {
                curl::download(url, options.object_bytes())?;
            }
        }
        let rates = measure_interleaved(options, &sides, |side| match side {
            Some((pid, url)) => gib_per_cpu_second(*pid, url, options.object_bytes()).map(Some),
            None => Ok(None),
        })?;
        Ok(rates.map(|rounds| Vec::from_iter(rounds.into_iter().flatten())))
    })?;
    let what = "warm TLS download, per second of server CPU; nginx";
    rows.push(Row::new(
        ROW,
        what,
        "GiB/s",
        &ours,
        &theirs,
        PassCriterion::AtLeast(1.3),
    ));
    Ok(())
}

/// Writes a self-signed certificate and its key into `dir`, and returns their paths.
pub(super) fn write_certificate(dir: &Path) -> Result<[PathBuf; 2]> {
    let [cert, key] = ["tls-cert.pem", "tls-key.pem"].map(|name| dir.join(name));
    // The key is ECDSA P-256.
    let pair = KeyPair::generate()?;
    let params = CertificateParams::new(["localhost".to_owned()])?;
    fs::write(&cert, params.self_signed(&pair)?.pem())?;
    fs::write(&key, pair.serialize_pem())?;
    Ok([cert, key])
}

/// Starts a node with TLS and uploads the test image. Returns the node and the URL of the image's data.
pub(super) fn start_node(options: &Options, cert: &Path, key: &Path) -> Result<(Glimpse, String)> {
    let file = super::object_file(options)?;
    let data = super::fresh_data_dir(options, "glimpse-tls")?;
    let settings = format!("[api.tls]\ncert = {cert:?}\nkey = {key:?}\n{NO_ACCESS_LOG}");
    let node = Glimpse::start_on_address(options, &data, Ipv4Addr::LOCALHOST, &settings)?;
    let endpoint = format!("https://{}", node.api.address());
    let url = format!(
        "{endpoint}/v2/images/{}/file",
        curl::create_image(&endpoint)?
    );
    curl::upload(&url, &file)?;
    Ok((node, url))
}

/// Downloads `url` once and returns the GiB that the server `pid` sent per second of its CPU time.
pub(super) fn gib_per_cpu_second(pid: u32, url: &str, bytes: u64) -> Result<f64> {
    let before = process::cpu_seconds(pid);
    curl::download(url, bytes)?;
    Ok(bytes as f64 / f64::from(1u32 << 30) / (process::cpu_seconds(pid) - before))
}
