//! Verifies the OpenPGP signature of a checksum file with `gpgv`.

use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use glimpse_text::MAX_BYTES;
use jiff::Timestamp;
use tokio::{io::AsyncReadExt as _, process::Command, time::timeout};

use crate::output::CommandError;

const GPGV_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the signed part of `file` and the time of its signature, which is inline unless `detached` is given.
pub(super) async fn verify_gpg_signature(
    keyring: &Path,
    file: Vec<u8>,
    detached: Option<Vec<u8>>,
) -> Result<(Vec<u8>, Timestamp), CommandError> {
    match timeout(GPGV_TIMEOUT, verify_with_gpgv(keyring, file, detached)).await {
        Ok(result) => result.map_err(|cause| CommandError::Failed(format!("{cause:#}"))),
        Err(_) => Err(format!("gpgv did not finish in {} s", GPGV_TIMEOUT.as_secs()).into()),
    }
}

async fn verify_with_gpgv(
    keyring: &Path,
    file: Vec<u8>,
    detached: Option<Vec<u8>>,
) -> Result<(Vec<u8>, Timestamp)> {
    let shown = keyring.display();
    File::open(keyring).with_context(|| format!("cannot read the keyring {shown}"))?;
    ensure!(
        !glimpse_text::read(keyring).is_ok_and(|text| text.contains("-----BEGIN PGP")),
        "gpgv cannot read the armored keyring {shown}; convert it with `gpg --dearmor`"
    );

    let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
    let home = directory.path();
    let mut gpgv = Command::new("gpgv");
    gpgv.args([
        "--homedir",
        ".",
        "--status-fd",
        "2",
        "--log-file",
        "log",
        "--keyring",
    ])
    .arg(keyring);
    if let Some(signature) = &detached {
        fs::write(home.join("signature"), signature)?;
        fs::write(home.join("file"), &file)?;
        gpgv.args(["signature", "file"]);
    } else {
        // gpgv does not recognize the first line after a byte-order mark.
        fs::write(
            home.join("file"),
            file.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&file),
        )?;
        gpgv.args(["--output", "-", "file"]);
    }

    let mut child = gpgv
        .current_dir(home)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(File::create(home.join("status"))?)
        .kill_on_drop(true)
        .spawn()
        .context("cannot run gpgv, which verifies signatures")?;
    // gpgv accepts unsigned lines around an inline signature, so only its output can be trusted.
    let mut signed = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        let length = stdout.take(MAX_BYTES + 1).read_to_end(&mut signed).await?;
        if length as u64 > MAX_BYTES {
            bail!("the signed text is larger than {MAX_BYTES} bytes");
        }
    }

    let has_succeeded = child.wait().await?.success();
    let status = fs::read(home.join("status"))?;
    let status = String::from_utf8_lossy(&status);
    let field = |keyword: &str, index: usize| {
        let prefix = format!("[GNUPG:] {keyword} ");
        let line = status.lines().find_map(|line| line.strip_prefix(&prefix));
        line?.split(' ').nth(index)
    };

    if let Some(key) = field("NO_PUBKEY", 0) {
        bail!("the signature is from the key {key}, which is not in {shown}");
    }
    if let Some(key) = field("EXPKEYSIG", 0).or(field("REVKEYSIG", 0)) {
        bail!("the signature is from the key {key}, which is expired or revoked");
    }
    ensure!(
        has_succeeded && field("GOODSIG", 0).is_some(),
        "the signature of the checksum file is bad or missing"
    );

    let signed_at = field("VALIDSIG", 2)
        .and_then(|seconds| Timestamp::from_second(seconds.parse().ok()?).ok())
        .context("gpgv did not report the time of the signature")?;
    Ok((if detached.is_some() { file } else { signed }, signed_at))
}
