//! Runs the import plugins on staged data, in the order of `import.plugins`, before the data goes to the stores.
//!
//! A plugin that transforms the data writes a new staged file. The old file is removed only after the step has been
//! recorded, so after a crash the plugin runs again on its original input.

use std::{path::PathBuf, time::Duration};

use futures_util::stream;
use glimpse_data::{inspection, stores::objects, upload::staging};
use glimpse_format::{FormatError, GPT_CHECKS, InspectionRules, Inspector};
use glimpse_model::{image::Image, import::Staged};
use glimpse_protocol::encryption::{LUKS, is_encrypted};
use glimpse_registry::{
    command::UploadedData,
    task::{ImageChange, Step, Task},
};

use super::{
    ImportJob, JobFailure,
    decompress::{self, Content, Pieces},
    fetch::QuotaCheck,
    job_failure,
    put::{WriteSpec, staging_error_to_job_failure},
    work::staged_file_key,
};

fn refusal_without_waivers(error: FormatError) -> JobFailure {
    job_failure(error.message_without_waivers())
}

/// Returns false for images whose formats say that the data is not a disk, or is meant to stay in its archive.
fn is_disk_image(image: &Image) -> bool {
    let attributes = &image.attributes;
    glimpse_format::is_plain_disk(
        attributes.disk_format.as_deref().unwrap_or_default(),
        attributes.container_format.as_deref().unwrap_or_default(),
    )
}

/// Returns true if data that begins like a compressed file or an archive cannot be stored as it is. A guest's whole disk
/// can, because its guest may have written such a file to it. `length` is that of the data, if it is known.
pub(super) fn must_not_be_compressed(image: &Image, length: Option<u64>) -> bool {
    is_disk_image(image) && !length.is_some_and(|length| inspection::is_whole_disk(image, length))
}

/// Fails if the content is compressed or an archive.
pub(super) fn reject_compressed_or_archived(content: Content) -> Result<(), JobFailure> {
    let reason = content.rejection_reason();
    reason.map_or(Ok(()), |reason| Err(job_failure(reason)))
}

impl ImportJob {
    /// Runs the plugins that have not run yet. Fails if the data of a disk is still compressed afterwards.
    pub(super) async fn run_plugins(
        &self,
        mut task: Task,
        mut staged: Staged,
    ) -> Result<(Task, Staged), JobFailure> {
        let plugins = &self.services.config.import.plugins;
        let done = usize::try_from(task.run.plugins).unwrap_or(usize::MAX);
        for (number, plugin) in (1_usize..).zip(plugins).skip(done) {
            let image = self.image()?;
            let allowed = self.quota_limits(&task).await?;
            let quota = QuotaCheck::new(self, &task, allowed);

            let mut change = ImageChange::default();
            let new_data = match plugin.as_str() {
                "inject_image_metadata" if task.made.plan.inject => {
                    change.properties = self.services.config.import.inject.pairs().collect();
                    None
                }
                "image_decompression" => self.decompress(&image, &staged, number, &quota).await?,
                "image_conversion" => {
                    self.convert(&image, &staged, number, &quota, &mut change)
                        .await?
                }
                // The plugin has nothing to do; unknown names were rejected when the configuration was validated.
                _ => None,
            };

            let next = new_data.map(|data| Staged {
                node: self.services.registry.node(),
                location: data.location,
                manifest: data.manifest,
            });
            let step = Step::Staged {
                staged: next.clone(),
                plugins: u32::try_from(number).unwrap_or(u32::MAX),
                change,
                quota: allowed.bytes,
            };
            task = self.record_step_within_quota(allowed.bounds, step).await?;

            if let Some(next) = next {
                let old = std::mem::replace(&mut staged, next);
                let store = &self.services.staging.named.store;
                if let Err(error) = objects::remove(store.as_ref(), &old.location.url).await {
                    tracing::warn!(image.id = %self.image, %error, "cannot remove staged data yet");
                }
            }
        }

        if must_not_be_compressed(&*self.image()?, Some(staged.manifest.length)) {
            reject_compressed_or_archived(self.classify_staged_data(&staged).await?)?;
        }
        Ok((task, staged))
    }

    /// Classifies the staged data. A file that cannot be read is a fault of this node, so the operator is warned too.
    async fn classify_staged_data(&self, staged: &Staged) -> Result<Content, JobFailure> {
        let content = Content::classify_file(self.staged_path(staged)).await;
        content.inspect_err(|error| {
            let cause = error.to_string();
            tracing::warn!(task.id = %self.id, image.id = %self.image, cause, "an import failed because its staged data is unreadable");
        })
    }

    /// Returns the expanded data, or `None` if there is nothing to expand.
    async fn decompress(
        &self,
        image: &Image,
        staged: &Staged,
        number: usize,
        quota: &QuotaCheck<'_>,
    ) -> Result<Option<UploadedData>, JobFailure> {
        // An archive of a snapshot may come with the snapshot's properties, and a tar file is always whole sectors. It
        // must still be expanded, so the length has to be rounder here.
        let length = staged.manifest.length;
        let is_whole_disk =
            inspection::is_whole_disk(image, length) && length.is_multiple_of(1 << 20);
        if is_whole_disk || !is_disk_image(image) {
            return Ok(None);
        }
        match self.classify_staged_data(staged).await? {
            Content::Compressed(_) | Content::Zip | Content::Tar => {}
            Content::Plain | Content::BootFile | Content::Unsupported(_) => return Ok(None),
        }
        let config = &self.services.config.import.decompression;
        let pieces = decompress::decompress_file(
            self.staged_path(staged),
            staged.manifest.length,
            config.max_ratio,
            quota
                .max_size()
                .min(self.services.config.limits.max_image_size()),
        );
        let timeout = config.timeout_for(length);
        let received = self.stage_expanded_data(image, number, pieces, timeout, quota);
        let Ok(data) = tokio::time::timeout(timeout, received).await else {
            let message = "The decompression took too long (import.decompression.timeout).";
            return Err(job_failure(message));
        };
        data.map(Some)
    }

    /// Returns the converted data and sets its formats in `change`. Returns `None` if the data stays as it is.
    async fn convert(
        &self,
        image: &Image,
        staged: &Staged,
        number: usize,
        quota: &QuotaCheck<'_>,
        change: &mut ImageChange,
    ) -> Result<Option<UploadedData>, JobFailure> {
        let config = &self.services.config.import.conversion;
        let target = config.output_format.as_str();
        let source = self
            .validate_conversion_source_format(image, staged)
            .await?;
        let Some(source) = source.filter(|source| source != target) else {
            return Ok(None);
        };

        // Keeping the file would give a qcow2 image to a store whose operator expects another format.
        if is_encrypted(&image.attributes) {
            return Err(JobFailure::Failed(format!(
                "The image is an encrypted {source} file, which cannot be converted to {target}."
            )));
        }

        change.disk_format = Some(target.to_owned());
        change.container_format = Some("bare".to_owned());
        // Inspect the output against the formats that the image will have after conversion.
        let mut changed = Image::clone(image);
        changed.attributes.disk_format = change.disk_format.clone();
        changed.attributes.container_format = change.container_format.clone();
        let inspector = inspection::inspector(&changed, &self.services.config);

        let file = self.staged_path(staged);
        let key = staged_file_key(self.image, number);
        let converted = self.convert_staged_file(&file, &source, &key, inspector, quota);
        converted.await.map(Some)
    }

    /// Returns the disk format to convert from, and fails if the data is not in the format that the image declares.
    /// Returns `None` for data that is not converted: an ISO, a kernel, a ramdisk, a container, a bare file system
    /// (`ami`), an encrypted raw disk, a guest's disk that begins like another format, or no data. Unless declared as
    /// an ISO, all data must pass the safety checks, whatever its container format.
    async fn validate_conversion_source_format(
        &self,
        image: &Image,
        staged: &Staged,
    ) -> Result<Option<String>, JobFailure> {
        let declared = image.attributes.disk_format.clone().unwrap_or_default();
        if declared == "iso" || staged.manifest.length == 0 {
            return Ok(None);
        }
        let mut rules = inspection::rules(image, &self.services.config);
        "bare".clone_into(&mut rules.container_format);
        if image.attributes.container_format.as_deref() == Some(LUKS) {
            rules.require_match = false;
            return match self.detect_format(image, staged, rules).await? {
                LUKS => Ok(None),
                found => Err(JobFailure::Failed(format!(
                    "The image is {found}, not luks as declared."
                ))),
            };
        }

        rules.require_match = is_disk_image(image) && declared != "ami";
        if !rules.require_match {
            // Let the partition table checks fail, because kernels and file systems can look like a broken one.
            rules.gpt_nonfatal = GPT_CHECKS.map(str::to_owned).to_vec();
            self.detect_format(image, staged, rules).await?;
            return Ok(None);
        }

        let content = self.classify_staged_data(staged).await?;
        let is_whole_disk = inspection::is_whole_disk(image, staged.manifest.length);
        if !is_whole_disk {
            reject_compressed_or_archived(content)?;
        }

        let found = self.detect_format(image, staged, rules).await?;
        match (declared.as_str(), found) {
            ("raw", "iso" | "luks") => Ok(None),
            // A volume of Cinder's provider `plain` is encrypted without a header.
            ("raw", "raw" | "gpt")
                if content == Content::BootFile || is_encrypted(&image.attributes) =>
            {
                Ok(None)
            }
            ("raw", "raw" | "gpt") => Ok(Some("raw".to_owned())),
            _ if is_whole_disk => Ok(None),
            (declared, found) if declared == found => Ok(Some(declared.to_owned())),
            (declared, found) => Err(JobFailure::Failed(format!(
                "The image is {found}, not {declared} as declared, and is not converted."
            ))),
        }
    }

    /// Runs the format inspector on the staged data and returns the format that it detects.
    async fn detect_format(
        &self,
        image: &Image,
        staged: &Staged,
        rules: InspectionRules,
    ) -> Result<&'static str, JobFailure> {
        // No waiver applies, because `qemu-img` would fill the gaps of a truncated file with zeros.
        let mut inspector = inspection::allow_guest_data(Inspector::for_new_data(rules), image);
        let mut pieces = decompress::stream_file(self.staged_path(staged));
        while let Some(piece) = pieces.recv().await {
            inspector.update(&piece?).map_err(refusal_without_waivers)?;
        }
        Ok(inspector.finish().map_err(refusal_without_waivers)?.format)
    }

    /// Writes expanded data to a new staged file, named after the image and the number of `plugins` that have run.
    async fn stage_expanded_data(
        &self,
        image: &Image,
        plugins: usize,
        mut pieces: Pieces,
        timeout: Duration,
        quota: &QuotaCheck<'_>,
    ) -> Result<UploadedData, JobFailure> {
        let config = &self.services.config;
        let spec = WriteSpec {
            to: &self.services.staging.named,
            key: &staged_file_key(self.image, plugins),
            size: None,
            staged_file: None,
            max_size: config.limits.max_image_size(),
            // A decompression sends nothing while it waits for memory.
            idle_timeout: config.limits.upload_idle_timeout.max(timeout),
            inspector: Inspector::idle(),
            algorithm: self.algorithm_for_staging(image),
            // The signature is verified later, against the data that is written to the stores.
            signature: None,
        };
        let pieces = stream::poll_fn(move |context| pieces.poll_recv(context));
        let put = self.write_object(spec, pieces, quota, |_| Ok(()));
        put.await.map_err(staging_error_to_job_failure)
    }

    pub(super) fn staged_path(&self, staged: &Staged) -> PathBuf {
        let name = staging::file_name(&staged.location.url);
        self.services.staging.root.join(name)
    }
}
