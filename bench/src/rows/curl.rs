//! Transfers by `curl`, for the benchmarks that need TLS or a client that copies the data as a real one does.

use std::{path::Path, process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::process;

/// Installs curl if it is missing.
pub(super) fn install() -> Result<()> {
    process::install("curl", &["curl"])
}

/// Creates a raw image at the Image API whose base URL is `endpoint`, and returns the image's ID.
pub(super) fn create_image(endpoint: &str) -> Result<String> {
    let body = r#"{"name": "object", "disk_format": "raw", "container_format": "bare"}"#;
    let mut curl = command(&format!("{endpoint}/v2/images"));
    curl.args(["-H", "Content-Type: application/json", "-d", body]);
    let image: Value = serde_json::from_str(&process::output(&mut curl)?)?;
    Ok(image["id"]
        .as_str()
        .context("no id in the response")?
        .to_owned())
}

/// Uploads `file` to `url` and returns the seconds taken.
pub(super) fn upload(url: &str, file: &Path) -> Result<f64> {
    let mut curl = command(url);
    curl.args(["-H", "Content-Type: application/octet-stream", "-T"])
        .arg(file);
    let begun = Instant::now();
    process::run(&mut curl)?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Downloads `url`, which must have `bytes` bytes, and returns the seconds taken. The data is discarded.
pub(super) fn download(url: &str, bytes: u64) -> Result<f64> {
    let mut curl = command(url);
    curl.args(["-o", "/dev/null", "-w", "%{size_download}"]);
    let begun = Instant::now();
    let received = process::output(&mut curl)?;
    let seconds = begun.elapsed().as_secs_f64();
    ensure!(
        received == bytes.to_string(),
        "{url} sent {received} bytes instead of {bytes}"
    );
    Ok(seconds)
}

/// Returns a command that requests `url` on this machine. It accepts the suite's self-signed certificates.
fn command(url: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args([
        "--disable",
        "--silent",
        "--show-error",
        "--fail",
        "--insecure",
    ]);
    curl.args(["--noproxy", "*", "--max-time", "300", url]);
    curl
}
