//! Copies images to one target site. For each image it reads the target's state, plans the remaining steps, performs
//! the first one, and repeats.

use glimpse_base::ImageId;
use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::{delta::DeltaEntry, delta_base::MIN_NEW_CHUNKS};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{
    Source,
    catalog::ChunkCatalog,
    meter::Meter,
    plan::{CopyConflict, CopyOptions, Step, can_resume_upload, plan_copy_steps},
    report::{ImageReport, Outcome},
    retry::{RetryState, RunOptions},
    send::{BaseUse, Transfer},
    site::Extensions,
};
use crate::{Client, Record, transfer::TransferError};

/// Maximum number of changes made at the target per image. It is reached only if another client keeps changing the
/// image.
const MAX_STEPS: usize = 12;

/// Maximum number of the target's images that are offered to the source as the base of one image.
const MAX_BASE_OFFERS: usize = 3;

/// Copies images to one target site.
pub struct Copier {
    /// The site that receives the images.
    pub target: Client,
    /// Counts the transferred bytes and limits their rate.
    pub meter: Meter,
    options: CopyOptions,
    resumable_size: u64,
    uses_block_deltas: bool,
    extensions: OnceCell<Extensions>,
    catalog: ChunkCatalog,
}

/// Limits and thresholds for data transfer.
pub struct TransferLimits {
    /// Rate limit in bytes per second, or 0 for no limit.
    pub rate: u64,
    /// Maximum number of the target's chunks to remember.
    pub max_known_chunks: usize,
    /// An upload is made resumable only if at least this many bytes must be sent, because the target writes the data of
    /// a resumable upload to disk twice.
    pub resumable_size: u64,
    /// Whether a rebuilt image may be sent as block deltas against an older image that the target has.
    pub uses_block_deltas: bool,
}

impl Copier {
    /// Creates a copier for `target`.
    pub fn new(target: Client, options: CopyOptions, limits: &TransferLimits) -> Self {
        Self {
            target,
            meter: Meter::new(limits.rate),
            resumable_size: limits.resumable_size,
            options,
            uses_block_deltas: limits.uses_block_deltas,
            extensions: OnceCell::new(),
            catalog: ChunkCatalog::new(limits.max_known_chunks),
        }
    }

    /// Marks the list of the target's chunks as stale, because the target may have gained or lost images.
    pub fn mark_chunks_stale(&self) {
        self.catalog.mark_stale();
    }

    /// Makes the target's image match `wanted`. `existing` is the record last seen at the target.
    pub async fn sync_image(
        &self,
        source: &dyn Source,
        wanted: &Record,
        existing: Option<Record>,
        options: RunOptions,
    ) -> ImageReport {
        let mut last_seen = Some(existing);
        let mut done = Vec::new();
        let mut retries = RetryState::new(options, format!("image {}", wanted.id));
        let transfer = Transfer {
            source,
            target: &self.target,
            meter: &self.meter,
            image: wanted,
            options,
            base: Mutex::new(BaseUse::Unused),
        };

        loop {
            let was_rejected = transfer.block_delta_state() == BaseUse::Rejected;
            let attempt =
                self.run_remaining_steps(&transfer, last_seen.take(), &mut done, &mut retries);
            let error = match attempt.await {
                Ok(None) => break,
                Ok(Some(conflict)) => {
                    return ImageReport::new(wanted, Outcome::Conflict, conflict.to_string());
                }
                Err(error) => error,
            };
            // Send whole chunks at once. This does not count as a retry.
            if !was_rejected && transfer.block_delta_state() == BaseUse::Rejected {
                continue;
            }
            if let Err(error) = retries.wait_for_retry(error).await {
                return ImageReport::new(wanted, Outcome::Failed, error.cause());
            }
        }

        let is_copy = done
            .iter()
            .any(|step| matches!(step, Step::Create(_) | Step::Data));
        let outcome = if done.is_empty() {
            Outcome::Equal
        } else {
            Outcome::for_copy_or_update(is_copy, options.is_dry_run)
        };
        let steps = Vec::from_iter(done.iter().map(Step::to_string));
        ImageReport::new(wanted, outcome, steps.join(", "))
    }

    /// Performs the remaining steps and appends them to `done`. Returns the conflict that prevents the copy, if any.
    async fn run_remaining_steps(
        &self,
        transfer: &Transfer<'_>,
        mut last_seen: Option<Option<Record>>,
        done: &mut Vec<Step>,
        retries: &mut RetryState,
    ) -> Result<Option<CopyConflict>, TransferError> {
        let wanted = transfer.image;
        let options = transfer.options;
        loop {
            let mut existing = match last_seen.take() {
                Some(existing) => existing,
                None => self.target.show_image(wanted.id).await?,
            };
            if let Some(existing) = existing.as_mut()
                && wanted.members.is_some()
            {
                existing.members = self.target.image_members(existing).await?;
            }

            let upload_offset = self
                .fetch_resume_offset(transfer, existing.as_ref())
                .await?;
            if let Some(at) = upload_offset {
                retries.record_offset(at);
                existing = existing.as_ref().map(Record::as_queued);
            }

            let steps = match plan_copy_steps(wanted, existing.as_ref(), &self.options) {
                Ok(steps) => steps,
                Err(transient @ CopyConflict::InTransition(_)) if !options.is_dry_run => {
                    return Err(TransferError::Cut(transient.to_string()));
                }
                Err(conflict) => return Ok(Some(conflict)),
            };
            if options.is_dry_run {
                *done = steps;
                return Ok(None);
            }

            let Some(step) = steps.into_iter().next() else {
                return Ok(None);
            };
            if done.last() == Some(&step) || done.len() >= MAX_STEPS {
                let cause = format!("the target does not keep this change: {step}");
                return Err(TransferError::Refused(cause));
            }
            self.run_step(&step, transfer, existing, upload_offset)
                .await?;
            done.push(step);
        }
    }

    /// Asks the target where an interrupted resumable upload of this image can continue, if there is one. A dry run
    /// does not ask, because asking makes the target abort any request that is still writing to the upload.
    async fn fetch_resume_offset(
        &self,
        transfer: &Transfer<'_>,
        existing: Option<&Record>,
    ) -> Result<Option<u64>, TransferError> {
        let wanted = transfer.image;
        let may_resume = !transfer.options.is_dry_run
            && existing.is_some_and(|existing| can_resume_upload(wanted, existing, &self.options));
        let size = if may_resume { wanted.size() } else { None };
        match size {
            Some(size) => self.target.resumable_offset(wanted.id, size).await,
            None => Ok(None),
        }
    }

    async fn run_step(
        &self,
        step: &Step,
        transfer: &Transfer<'_>,
        existing: Option<Record>,
        upload_offset: Option<u64>,
    ) -> Result<(), TransferError> {
        let target = &self.target;
        let id = transfer.image.id;
        match step {
            Step::Create(attributes) => target.create_copy(id, attributes).await,
            Step::Patch(operations) => target.patch_image(id, operations).await.map(drop),
            Step::Data => self.send_data(transfer, upload_offset).await,
            Step::Deactivate => target.run_image_action(id, "deactivate").await,
            Step::Reactivate => target.run_image_action(id, "reactivate").await,
            Step::Members => {
                let present = existing.and_then(|image| image.members).unwrap_or_default();
                let members = transfer.image.members.clone().unwrap_or_default();
                target.set_members(id, &present, &members).await
            }
        }
    }

    async fn send_data(
        &self,
        transfer: &Transfer<'_>,
        upload_offset: Option<u64>,
    ) -> Result<(), TransferError> {
        let target = &self.target;
        let image = transfer.image;
        let extensions = *self
            .extensions
            .get_or_try_init(|| target.probe_extensions(image.id))
            .await?;
        if !extensions.has_chunks {
            return transfer.send_whole().await;
        }

        let manifest = transfer.source.manifest(image).await?;
        let Some(manifest) = manifest.filter(|manifest| Some(manifest.length()) == image.size())
        else {
            return self
                .upload_to_glimpse_target(transfer, None, upload_offset)
                .await;
        };

        let delta = self.catalog.plan_delta(target, image, &manifest).await?;
        if self.uses_block_deltas
            && extensions.has_block_deltas
            && transfer.block_delta_state() != BaseUse::Rejected
        {
            let base = self.choose_delta_base_image(transfer, &delta.entries).await;
            *transfer.base.lock() = base.map_or(BaseUse::Unused, BaseUse::Against);
        }

        let entries = Some(delta.entries.as_slice());
        let sent = self
            .upload_to_glimpse_target(transfer, entries, upload_offset)
            .await;
        match &sent {
            Ok(()) => self.catalog.add_image(image, &manifest),
            Err(TransferError::Cut(cause)) => delta.forget_unreadable_images(cause),
            Err(TransferError::Refused(_)) => {}
        }
        sent
    }

    /// Returns an image at the target against which the source can encode the missing chunks as block deltas.
    async fn choose_delta_base_image(
        &self,
        transfer: &Transfer<'_>,
        entries: &[DeltaEntry],
    ) -> Option<ImageId> {
        if count_missing_chunks(entries) < MIN_NEW_CHUNKS {
            return None;
        }
        let ranked = self.catalog.rank_delta_bases(transfer.image);
        for base in ranked.into_iter().take(MAX_BASE_OFFERS) {
            if transfer.source.accepts_base(transfer.image, base).await {
                return Some(base);
            }
        }
        None
    }

    /// Sends the data to a Glimpse target. Uses a resumable upload if one has already begun, or if the data is large
    /// enough and the target accepts it.
    async fn upload_to_glimpse_target(
        &self,
        transfer: &Transfer<'_>,
        entries: Option<&[DeltaEntry]>,
        mut upload_offset: Option<u64>,
    ) -> Result<(), TransferError> {
        let image = transfer.image;
        if let Some((size, hashes)) = image.size().zip(image.expected_hashes()) {
            let missing = entries.map_or(size, |entries| {
                size.min(count_missing_chunks(entries) as u64 * u64::from(CHUNK_SIZE))
            });
            if upload_offset.is_none() && missing >= self.resumable_size {
                let is_accepted = self.target.begin_resumable(image.id, size).await?;
                upload_offset = is_accepted.then_some(0);
            }
            if let Some(from) = upload_offset {
                let entries = entries.unwrap_or_default();
                return transfer
                    .finish_resumable_upload(entries, from, &hashes)
                    .await;
            }
        }
        match entries {
            Some(entries) => transfer.send_delta(entries).await,
            None => transfer.send_whole().await,
        }
    }
}

/// Counts the chunks that the target lacks.
fn count_missing_chunks(entries: &[DeltaEntry]) -> usize {
    let is_sent = |entry: &&DeltaEntry| matches!(entry, DeltaEntry::Inline(_));
    entries.iter().filter(is_sent).count()
}
