//! Stores images in a directory: `ID.json` holds the record and members, and `ID.data` holds the data.
//!
//! Data is written to `ID.part` and renamed once it is verified. The record is written last, so an image is complete
//! exactly when its record exists. The next dump into the directory resumes from the end of a partial file.

use std::{
    collections::BTreeSet,
    fmt::Display,
    fs::{DirBuilder, TryLockError},
    io::{self, SeekFrom},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use glimpse_base::sparse::BLOCK;
use glimpse_base::{
    ImageId,
    sparse::SparseWriter,
    whole_file::{self, IfExists},
};
use tokio::{
    fs::{self, File},
    io::{AsyncSeekExt as _, AsyncWriteExt as _, BufWriter},
};

use super::{
    DataStream, Source,
    meter::Meter,
    plan::CopyConflict,
    report::{ImageReport, Outcome},
    retry::{RetryState, RunOptions},
};
use crate::{
    Record, SparseReader,
    transfer::{Hashes, TransferError, read_piece},
};

/// A directory that holds dumped images.
pub struct Dump(pub PathBuf);

/// How existing data in a dump is verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VerifyMode {
    /// Check the data's size and hashes.
    Hash,
    /// Check only the data's size.
    Size,
}

/// Only the owner may read dump files, because images may be private and other users may have access to the directory.
const FILE_MODE: u32 = 0o600;

/// The maximum size of an `ID.json` file.
const MAX_RECORD_BYTES: u64 = 256 << 20;

/// Returns a permanent error about the file at `path`.
fn file_error(path: &Path, cause: impl Display) -> TransferError {
    TransferError::Refused(format!("{}: {cause}", path.display()))
}

/// Returns a function that adds `path` to an I/O error.
fn io_error_with_path(path: &Path) -> impl Fn(io::Error) -> TransferError + Copy {
    move |cause| file_error(path, cause)
}

impl Dump {
    /// Creates the directory, accessible to its owner only, and locks out other writers until the returned file is
    /// dropped.
    pub fn lock(&self) -> Result<std::fs::File, TransferError> {
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0);
        let folder = created
            .and_then(|()| std::fs::File::open(&self.0))
            .map_err(io_error_with_path(&self.0))?;
        match folder.try_lock() {
            Err(TryLockError::WouldBlock) => Err(file_error(
                &self.0,
                "another command is writing to this directory",
            )),
            // Some file systems do not support locks, so continue without one if locking fails.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(folder),
        }
    }

    /// Returns the dump's complete images, and a report line for each incomplete or unreadable one.
    pub async fn list(&self) -> Result<(Vec<Record>, Vec<ImageReport>), TransferError> {
        let mut ids = BTreeSet::new();
        let failed = io_error_with_path(&self.0);
        let mut entries = fs::read_dir(&self.0).await.map_err(failed)?;
        while let Some(entry) = entries.next_entry().await.map_err(failed)? {
            let path = entry.path();
            let stem = path.file_stem().and_then(|stem| stem.to_str());
            ids.extend(stem.and_then(|stem| stem.parse::<ImageId>().ok()));
        }
        if ids.is_empty() {
            let cause = "the directory is not a dump: it has no ID.json file";
            return Err(file_error(&self.0, cause));
        }
        let mut whole = Vec::new();
        let mut damaged = Vec::new();
        for id in ids {
            let detail = match self.read_record(id).await {
                Ok(Some(record)) => {
                    whole.push(record);
                    continue;
                }
                Ok(None) => "the dump of this image is incomplete; run the dump again".to_owned(),
                Err(cause) => cause.cause(),
            };
            damaged.push(ImageReport {
                id: id.to_string(),
                name: None,
                result: Outcome::Failed,
                detail,
            });
        }
        Ok((whole, damaged))
    }

    /// Copies the image `wanted` from `source` into the dump, unless the dump already has the same record and data.
    pub async fn sync_image(
        &self,
        source: &dyn Source,
        wanted: &Record,
        meter: &Meter,
        options: RunOptions,
        mode: VerifyMode,
    ) -> ImageReport {
        // A damaged record is replaced. One that the system fails to read may describe other data, which must stay.
        let existing = match self.read_record_text(wanted.id).await {
            Ok(text) => self.parse_record(wanted.id, &text).ok(),
            Err(cause)
                if cause.kind() == io::ErrorKind::NotFound || cause.raw_os_error().is_none() =>
            {
                None
            }
            Err(cause) => {
                let error = file_error(&self.path(wanted.id, "json"), cause);
                return ImageReport::new(wanted, Outcome::Failed, error.cause());
            }
        };
        let had_data = existing.as_ref().filter(|existing| existing.has_data());
        if had_data.is_some_and(|existing| !existing.has_data_of(wanted)) {
            let conflict = CopyConflict::DataDiffers.to_string();
            return ImageReport::new(wanted, Outcome::Conflict, conflict);
        }

        let synced = async {
            let is_damaged = had_data.is_some() && !self.has_intact_data(wanted, mode).await?;
            let lacks_data = is_damaged || wanted.has_data() && had_data.is_none();
            if !lacks_data && existing.as_ref() == Some(wanted) {
                return Ok((Outcome::Equal, ""));
            }

            if !options.is_dry_run {
                let damaged = self.path(wanted.id, "damaged");
                if is_damaged {
                    // Keep the damaged file until the download completes, since it may be the best copy left. Ignore a
                    // failed rename, because the file may be missing altogether.
                    drop(fs::rename(self.path(wanted.id, "data"), &damaged).await);
                }
                self.write_image(source, wanted, lacks_data, meter, options)
                    .await?;
                drop(fs::remove_file(&damaged).await);
            }

            let outcome =
                Outcome::for_copy_or_update(lacks_data || existing.is_none(), options.is_dry_run);
            let detail = is_damaged.then_some("its data in the dump was missing or corrupt");
            Ok::<_, TransferError>((outcome, detail.unwrap_or_default()))
        };

        match synced.await {
            Ok((outcome, detail)) => ImageReport::new(wanted, outcome, detail),
            Err(error) => ImageReport::new(wanted, Outcome::Failed, error.cause()),
        }
    }

    async fn has_intact_data(
        &self,
        image: &Record,
        mode: VerifyMode,
    ) -> Result<bool, TransferError> {
        let path = self.path(image.id, "data");
        let failed = io_error_with_path(&path);
        let mut file = match File::open(&path).await {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened.map_err(failed)?,
        };
        let size = file.metadata().await.map_err(failed)?.len();
        let size_matches = image.size().is_none_or(|expected| expected == size);
        if !size_matches || mode == VerifyMode::Size {
            return Ok(size_matches);
        }
        let hashes = Hashes::from_file(&image.image, &mut file, &path).await?;
        Ok(hashes.verify(&image.image).await.is_ok())
    }

    async fn write_image(
        &self,
        source: &dyn Source,
        image: &Record,
        with_data: bool,
        meter: &Meter,
        options: RunOptions,
    ) -> Result<(), TransferError> {
        let mut retries = RetryState::new(options, format!("image {}", image.id));
        while with_data
            && let Err(error) = self.download_data(source, image, meter, &mut retries).await
        {
            retries.wait_for_retry(error).await?;
        }
        let new = self.path(image.id, "new");
        let text = serde_json::to_vec_pretty(image).map_err(|cause| file_error(&new, cause))?;
        let mut open = File::options();
        open.write(true).create(true).truncate(true);
        let failed = io_error_with_path(&new);
        let mut file = open.mode(FILE_MODE).open(&new).await.map_err(failed)?;
        file.write_all(&text).await.map_err(failed)?;
        Self::rename_durably(file, &new, &self.path(image.id, "json")).await
    }

    async fn download_data(
        &self,
        source: &dyn Source,
        image: &Record,
        meter: &Meter,
        retries: &mut RetryState,
    ) -> Result<(), TransferError> {
        let part = self.path(image.id, "part");
        let data = self.path(image.id, "data");
        // Treat a data file without a record as a partial download, so that it is verified.
        drop(fs::rename(&data, &part).await);

        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let failed = io_error_with_path(&part);
        let mut file = options.mode(FILE_MODE).open(&part).await.map_err(failed)?;
        if image.size().is_none() {
            // Without a known size there is no way to tell whether the file is complete, so start over.
            file.set_len(0).await.map_err(failed)?;
        }

        let mut hashes = Hashes::from_file(&image.image, &mut file, &part).await?;
        let resume_offset = hashes.offset;
        let mut file = SparseWriter::new(BufWriter::with_capacity(BLOCK, file), resume_offset);
        if image.size().is_none_or(|size| resume_offset < size) {
            let mut pieces = SparseReader::open(source, image, resume_offset).await;
            while let Some(piece) = pieces.next_piece().await? {
                if pieces.is_transferring() {
                    meter.throttle(piece.len()).await;
                }
                file.write(&piece).await.map_err(failed)?;
                // Flush so that no write is still in flight when a retry reads the file.
                file.flush().await.map_err(failed)?;
                hashes.update(&piece).await?;
                retries.record_offset(hashes.offset);
                if image.size().is_some_and(|size| hashes.offset > size) {
                    break;
                }
            }
        }

        let verified = match image.size().filter(|size| *size != hashes.offset) {
            Some(size) => Err(format!("the data has {} bytes, not {size}", hashes.offset)),
            None => hashes
                .verify(&image.image)
                .await
                .map_err(TransferError::cause),
        };
        if let Err(cause) = verified {
            fs::remove_file(&part).await.map_err(failed)?;
            // If the download was resumed, the bytes from the earlier attempt may have caused the mismatch. They are
            // now deleted, so report a retryable error.
            return Err(if resume_offset > 0 {
                TransferError::Cut(cause)
            } else {
                TransferError::Refused(cause)
            });
        }

        let file = file.finish().await.map_err(failed)?;
        Self::rename_durably(file, &part, &data).await
    }

    /// Syncs the file and durably renames it to `to`.
    async fn rename_durably(mut file: File, from: &Path, to: &Path) -> Result<(), TransferError> {
        let published = async {
            file.flush().await?;
            let file = file.into_std().await;
            let (from, to) = (from.to_owned(), to.to_owned());
            glimpse_base::concurrency::blocking(move || {
                whole_file::publish(&file, &from, &to, IfExists::Replace)
            })
            .await
        };
        published.await.map_err(io_error_with_path(to))
    }

    async fn read_record(&self, id: ImageId) -> Result<Option<Record>, TransferError> {
        match self.read_record_text(id).await {
            Ok(text) => self.parse_record(id, &text).map(Some),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(file_error(&self.path(id, "json"), cause)),
        }
    }

    async fn read_record_text(&self, id: ImageId) -> io::Result<String> {
        let path = self.path(id, "json");
        glimpse_base::concurrency::blocking(move || {
            glimpse_base::text::read_at_most(path, MAX_RECORD_BYTES)
        })
        .await
    }

    fn parse_record(&self, id: ImageId, text: &str) -> Result<Record, TransferError> {
        let path = self.path(id, "json");
        let record: Record =
            serde_json::from_str(text).map_err(|cause| file_error(&path, cause))?;
        if record.text("id").and_then(|id| id.parse().ok()) == Some(id) {
            Ok(Record { id, ..record })
        } else {
            Err(file_error(&path, "the record belongs to a different image"))
        }
    }

    fn path(&self, id: ImageId, extension: &str) -> PathBuf {
        self.0.join(format!("{id}.{extension}"))
    }
}

#[async_trait]
impl Source for Dump {
    async fn read(
        &self,
        image: &Record,
        start: u64,
        _end: Option<u64>,
    ) -> Result<DataStream, TransferError> {
        let path = self.path(image.id, "data");
        let failed = |cause: io::Error| file_error(&path, cause);
        let mut file = File::open(&path).await.map_err(failed)?;
        let size = file.metadata().await.map_err(failed)?.len();
        if image.size().is_some_and(|expected| expected != size) {
            return Err(file_error(
                &path,
                "the file size differs from the image size",
            ));
        }
        file.seek(SeekFrom::Start(start)).await.map_err(failed)?;
        let pieces = stream::try_unfold((file, path), |(mut file, path)| async move {
            let piece = read_piece(&mut file)
                .await
                .map_err(io_error_with_path(&path))?;
            Ok((!piece.is_empty()).then_some((piece, (file, path))))
        });
        Ok(pieces.boxed())
    }
}
