//! Verifies the OpenPGP signature of a checksum file or an image with `gpgv`.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::Path,
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::TryStreamExt as _;
use glimpse_base::text::MAX_BYTES;
use glimpse_client::transfer::stream_response_body;
use glimpse_protocol::{checksum::Checksum, hashes::Hashers};
use jiff::Timestamp;
use reqwest::Response;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, Command},
    time::timeout,
};

use super::examples::find_example_with_keyring;
use crate::output::CommandError;

const GPGV_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for downloading and verifying a signed image.
pub(super) const IMAGE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The status keywords of altered or malformed input, which no good signature makes up for.
const FATAL_STATUS: [&str; 5] = ["BADSIG", "BADARMOR", "ERROR", "NODATA", "UNEXPECTED"];

/// Returns the signed part of `file` and the time of its signature, which is inline unless `detached` is given.
pub(super) async fn verify_checksum_file(
    keyring: &Path,
    file: Vec<u8>,
    detached: Option<Vec<u8>>,
) -> Result<(Vec<u8>, Timestamp), CommandError> {
    run_with_timeout(GPGV_TIMEOUT, read_signed_text(keyring, file, detached)).await
}

/// Fails unless the image matches both its detached signature and `checksum`. The image is not stored.
pub(super) async fn verify_image(
    keyring: &Path,
    detached: &[u8],
    image: Response,
    checksum: &Checksum,
) -> Result<(), CommandError> {
    run_with_timeout(
        IMAGE_TIMEOUT,
        read_signed_image(keyring, detached, image, checksum),
    )
    .await
}

pub(super) fn check_keyring(keyring: &Path) -> Result<(), CommandError> {
    let shown = keyring.display();
    if let Err(cause) = File::open(keyring) {
        let mut message = format!("cannot read the keyring {shown}: {cause}");
        if cause.kind() == ErrorKind::NotFound {
            message += &match find_example_with_keyring(keyring) {
                Some(name) => format!("; `glimpse catalog init {name}` says how to get it"),
                None => format!(
                    "; create it from the publisher's key with `gpg --dearmor < KEY.asc > {shown}`"
                ),
            };
        }
        return Err(message.into());
    }

    if glimpse_base::text::read(keyring).is_ok_and(|text| text.contains("-----BEGIN PGP")) {
        return Err(format!(
            "gpgv cannot read the armored keyring {shown}; convert it with `gpg --dearmor`"
        )
        .into());
    }
    Ok(())
}

async fn run_with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T, CommandError> {
    match timeout(limit, work).await {
        Ok(result) => result.map_err(|cause| CommandError::Failed(format!("{cause:#}"))),
        Err(_) => Err(format!("gpgv did not finish in {} s", limit.as_secs()).into()),
    }
}

async fn read_signed_text(
    keyring: &Path,
    file: Vec<u8>,
    detached: Option<Vec<u8>>,
) -> Result<(Vec<u8>, Timestamp)> {
    if let Some(signature) = detached {
        let files = [
            ("signature", signature.as_slice()),
            ("file", file.as_slice()),
        ];
        let gpgv = Gpgv::start(keyring, &files, &["signature", "file"])?;
        return Ok((file, gpgv.finish("checksum file").await?));
    }

    // gpgv does not recognize the first line after a byte-order mark.
    let file: &[u8] = file.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&file);
    let mut gpgv = Gpgv::start(keyring, &[("file", file)], &["--output", "-", "file"])?;
    drop(gpgv.child.stdin.take());

    // gpgv accepts unsigned lines around an inline signature, so only its output can be trusted.
    let mut signed = Vec::new();
    if let Some(stdout) = gpgv.child.stdout.take() {
        let length = stdout.take(MAX_BYTES + 1).read_to_end(&mut signed).await?;
        if length as u64 > MAX_BYTES {
            bail!("the signed text is larger than {MAX_BYTES} bytes");
        }
    }
    Ok((signed, gpgv.finish("checksum file").await?))
}

async fn read_signed_image(
    keyring: &Path,
    detached: &[u8],
    image: Response,
    checksum: &Checksum,
) -> Result<()> {
    let mut gpgv = Gpgv::start(keyring, &[("signature", detached)], &["signature", "-"])?;
    let mut stdin = gpgv.child.stdin.take().context("cannot write to gpgv")?;
    let hashers = Hashers::start(Some(checksum.algorithm), None)?;

    let mut body = stream_response_body(image, 0);
    while let Some(piece) = body.try_next().await.map_err(CommandError::from)? {
        if stdin.write_all(&piece).await.is_err() {
            bail!("the signature of the image is bad or missing");
        }
        hashers.update(&piece).await?;
    }
    drop(stdin);
    gpgv.finish("image").await?;

    let actual = hashers.finish().await?.hash;
    let expected = &checksum.digest;
    ensure!(
        actual == *expected,
        "the signed image does not match the checksum {expected}: it has {actual}"
    );
    Ok(())
}

/// A running `gpgv` and its temporary directory.
struct Gpgv<'a> {
    child: Child,
    home: TempDir,
    keyring: &'a Path,
}

impl<'a> Gpgv<'a> {
    /// Starts `gpgv` in a directory that contains `files`.
    fn start(keyring: &'a Path, files: &[(&str, &[u8])], args: &[&str]) -> Result<Self> {
        check_keyring(keyring)?;
        let home = tempfile::tempdir().context("cannot create a temporary directory")?;
        for (name, data) in files {
            fs::write(home.path().join(name), data)?;
        }

        let child = Command::new("gpgv")
            .args(["--homedir", ".", "--status-fd", "2", "--log-file", "log"])
            .arg("--keyring")
            .arg(keyring)
            .args(args)
            .current_dir(home.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(home.path().join("status"))?)
            .kill_on_drop(true)
            .spawn()
            .context("cannot run gpgv, which verifies signatures")?;
        Ok(Self {
            child,
            home,
            keyring,
        })
    }

    /// Returns the time of the first good signature. `subject` names the signed data in errors.
    async fn finish(mut self, subject: &str) -> Result<Timestamp> {
        let exit = self.child.wait().await?;
        let status = fs::read(self.home.path().join("status"))?;
        let status = String::from_utf8_lossy(&status);
        let unknown_key = status_field(&status, "NO_PUBKEY", 0);
        let retired_key =
            status_field(&status, "EXPKEYSIG", 0).or(status_field(&status, "REVKEYSIG", 0));

        // gpgv fails if it cannot use the key of any one signature, although a single good signature is enough.
        let is_only_a_key_unusable = unknown_key.or(retired_key).is_some()
            && exit.code().is_some()
            && status.matches("[GNUPG:] PLAINTEXT ").count() <= 1
            && FATAL_STATUS
                .iter()
                .all(|keyword| status_field(&status, keyword, 0).is_none());
        if exit.success() || is_only_a_key_unusable {
            let mut signatures = status.split("\n[GNUPG:] NEWSIG");
            if let Some(good) = signatures.find(|part| status_field(part, "GOODSIG", 0).is_some()) {
                return status_field(good, "VALIDSIG", 2)
                    .and_then(|seconds| Timestamp::from_second(seconds.parse().ok()?).ok())
                    .context("gpgv did not report the time of the signature");
            }
            if let Some(key) = unknown_key {
                let keyring = self.keyring.display();
                bail!("the signature is from the key {key}, which is not in {keyring}");
            }
            if let Some(key) = retired_key {
                bail!("the signature is from the key {key}, which is expired or revoked");
            }
        }
        bail!("the signature of the {subject} is bad or missing")
    }
}

/// Returns a field of the first status line that has `keyword`.
fn status_field<'a>(status: &'a str, keyword: &str, index: usize) -> Option<&'a str> {
    let prefix = format!("[GNUPG:] {keyword} ");
    let line = status.lines().find_map(|line| line.strip_prefix(&prefix))?;
    line.split(' ').nth(index)
}
