//! `glimpse image download`: writes to a partial file next to the target, and renames it once the data is complete and
//! verified. An interrupted download resumes where it stopped, even if an earlier command started it.

use std::{
    fs::{File, TryLockError},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use glimpse_client::{
    Client,
    transfer::{Attempts, Broken, Hashes, STALL, piece},
};
use glimpse_host::terminal::plain;
use http::{StatusCode, header};
use indicatif::ProgressBar;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, time::timeout};

use super::{
    data::{Patience, standard, verify},
    find::{find, id},
};
use crate::{
    output::{Failure, Output, print, print_json},
    progress,
};

#[derive(Debug, Args)]
pub(super) struct Download {
    /// Its name or id
    image: String,
    /// Where to; `-` is standard output
    file: PathBuf,
    /// Replace the file if it is there
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    patience: Patience,
}

impl Download {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<ExitCode, Failure> {
        if self.file.as_os_str() == "-" {
            let image = find(client, &self.image).await?;
            let mut hashes = Hashes::start(&image)?;
            let out = standard(std::io::stdout());
            let mut out = out.map_err(|cause| format!("stdout: {cause}"))?;
            self.fetch(client, &image, &mut out, &mut hashes).await?;
            verify(hashes, &image).await?;
            return Ok(ExitCode::SUCCESS);
        }
        self.check_target()?;
        let image = find(client, &self.image).await?;
        let part = beside(&self.file, id(&image));
        let in_part = |cause: std::io::Error| format!("{}: {cause}", part.display());
        let mut file = tokio::fs::File::from_std(open(&part)?);
        let mut hashes = Hashes::start(&image)?;
        loop {
            let piece = piece(&mut file).await.map_err(in_part)?;
            if piece.is_empty() {
                break;
            }
            hashes.update(&piece).await?;
        }
        let fetched = self.fetch(client, &image, &mut file, &mut hashes).await;
        if let Err(cause) = fetched {
            if hashes.at == 0 {
                drop(std::fs::remove_file(&part));
                return Err(cause.into());
            }
            let part = part.display();
            let hint = format!("what came is in {part}; the same command goes on from there");
            return Err(format!("{cause} ({hint})").into());
        }
        if let Err(cause) = verify(hashes, &image).await {
            drop(std::fs::remove_file(&part));
            return Err(cause.into());
        }
        file.sync_all().await.map_err(in_part)?;
        self.check_target()?;
        std::fs::rename(&part, &self.file).map_err(in_part)?;
        let path = self.file.display().to_string();
        Ok(match output {
            Output::Json => {
                let told = json!({"image": id(&image), "file": path, "size": image["size"]});
                print_json(&told, 0)
            }
            Output::Table => print(format!("written  {}\n", plain(&path)).as_bytes(), 0),
        })
    }

    /// Fails if the target is not a regular file, or if it exists and `--force` is not given.
    fn check_target(&self) -> Result<(), Failure> {
        let path = self.file.display();
        match std::fs::metadata(&self.file) {
            // The rename would replace a device node instead of writing to it.
            Ok(there) if !there.is_file() => {
                Err(Failure::Usage(format!("{path}: it is there, and no file")))
            }
            Ok(_) if !self.force => Err(Failure::Failed(format!(
                "{path}: it is there; --force replaces it"
            ))),
            _ => Ok(()),
        }
    }

    /// Downloads the data from the offset that `hashes` has reached, and retries after interruptions.
    async fn fetch(
        &self,
        client: &Client,
        image: &Value,
        out: &mut tokio::fs::File,
        hashes: &mut Hashes,
    ) -> Result<(), String> {
        let size = image["size"].as_u64();
        let path = format!("/v2/images/{}/file", id(image));
        let bar = progress::bytes(size);
        let mut attempts = self.patience.begin();
        while hashes.at == 0 || size != Some(hashes.at) {
            match get(client, &path, out, hashes, &mut attempts, &bar).await {
                Ok(()) if size.is_none_or(|size| hashes.at == size) => break,
                Ok(()) => return Err(format!("the server has {} bytes of it", hashes.at)),
                Err(broken) => {
                    bar.set_message("(cut, trying again)");
                    attempts.again(broken).await.map_err(Broken::cause)?;
                    bar.set_message("");
                }
            }
        }
        out.flush().await.map_err(|cause| cause.to_string())?;
        Ok(())
    }
}

/// Returns the path of the partial file, which is next to the target and includes the image ID.
fn beside(file: &Path, id: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(format!(".{id}.part"));
    PathBuf::from(name)
}

/// Opens the partial file and locks it against other commands.
fn open(part: &Path) -> Result<File, String> {
    let mut options = File::options();
    let file = options.read(true).write(true).create(true).truncate(false);
    let file = file.open(part);
    let file = file.map_err(|cause| format!("{}: {cause}", part.display()))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(format!("{}: another command writes it", part.display()))
        }
        // Some file systems do not support locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Makes one request for the remaining data, and writes and hashes the response.
async fn get(
    client: &Client,
    path: &str,
    out: &mut tokio::fs::File,
    hashes: &mut Hashes,
    attempts: &mut Attempts,
    bar: &ProgressBar,
) -> Result<(), Broken> {
    let stalled = |_| Broken::Cut(format!("nothing came for {} s", STALL.as_secs()));
    let from = hashes.at;
    bar.set_position(from);
    let opened = client.open(Method::GET, path, |request| match from {
        0 => request,
        _ => request.header(header::RANGE, format!("bytes={from}-")),
    });
    let opened = timeout(STALL, opened).await.map_err(stalled)?;
    let mut response = opened.map_err(Broken::Cut)?;
    // The number of bytes to skip if the server ignored the `Range` header.
    let mut known = match response.status() {
        StatusCode::OK => usize::try_from(from).unwrap_or(usize::MAX),
        StatusCode::PARTIAL_CONTENT => {
            let range = response.headers().get(header::CONTENT_RANGE);
            let range = range
                .and_then(|range| range.to_str().ok())
                .unwrap_or_default();
            if !range.starts_with(&format!("bytes {from}-")) {
                let cause = format!("the server sent another range: {}", plain(range));
                return Err(Broken::Refused(cause));
            }
            0
        }
        StatusCode::NO_CONTENT => {
            return Err(Broken::Refused("the image has no data".to_owned()));
        }
        _ => return Err(Broken::of(response).await),
    };
    loop {
        let next = timeout(STALL, response.chunk()).await.map_err(stalled)?;
        let Some(mut piece) = next.map_err(Broken::cut)? else {
            return Ok(());
        };
        let skipped = known.min(piece.len());
        known -= skipped;
        drop(piece.split_to(skipped));
        if piece.is_empty() {
            continue;
        }
        let written = out.write_all(&piece).await;
        written.map_err(|cause| Broken::Refused(cause.to_string()))?;
        hashes.update(&piece).await.map_err(Broken::Refused)?;
        bar.set_position(hashes.at);
        attempts.moved();
    }
}
