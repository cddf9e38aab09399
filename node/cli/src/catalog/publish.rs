//! Turns a build into a new version, by importing it or by adopting an image that has its data.

use glimpse_protocol::checksum::Checksum;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    CatalogRun,
    adopt::Adoptable,
    builds::KnownBuild,
    file::Entry,
    format::find_wrong_format,
    import::{Import, discard_candidate, image_data_matches_checksum},
    settings::all_settings,
    sync::is_available,
    upstream::{Build, url_without_secrets},
    versions::{CHECKSUM, ENTRY, SIGNED_AT, Versions, is_candidate},
};
use crate::{image::id, json::text, output::CommandError};

impl CatalogRun<'_> {
    /// Publishes a build. Returns false if its data turns out to be that of a build in the history.
    pub(super) async fn publish_build(
        &mut self,
        entry: &Entry,
        build: &Build,
        versions: &mut Versions,
    ) -> Result<bool, CommandError> {
        if self.adopt_build(entry, build, versions).await? {
            return Ok(true);
        }
        // An image that looks like a conflict may still be adopted once the import shows the build's data.
        let adoptable = self.list_adoptable(entry).await?;
        if adoptable.is_empty() {
            self.check_conflicts(entry, versions, &Value::Null).await?;
        }

        let import = Import::prepare(self.client, entry, build, self.is_dry_run).await?;
        let mut detail = describe(build);
        self.record_property_names(entry, versions).await?;
        let candidate = if self.is_dry_run {
            detail.push_str(&import.describe_needs());
            json!({"owner": versions.current().map(|image| &image["owner"]), "status": "active"})
        } else {
            build.verify_image_signature().await?;
            let candidate = import.run(versions.published.first()).await?;
            self.reload(entry, versions).await?;
            if self
                .recognize_data(entry, build, &candidate, versions)
                .await?
            {
                versions.history.save(self.client).await?;
                discard_candidate(self.client, &candidate).await;
                return Ok(false);
            }
            candidate
        };

        if let Some(image) = adoptable.find_copy(&candidate) {
            discard_candidate(self.client, &candidate).await;
            self.adopt(entry, build, image, versions).await?;
            return Ok(true);
        }
        if !adoptable.is_empty() {
            self.check_conflicts(entry, versions, &Value::Null).await?;
        }
        let image = self.add_version(entry, build, &candidate, versions).await?;
        self.add_report_line(&image, "import", &detail);
        self.finish_rotation(versions).await?;
        Ok(true)
    }

    /// With `--adopt`, publishes an existing image whose data is the upstream file. Returns whether there was one.
    pub(super) async fn adopt_build(
        &mut self,
        entry: &Entry,
        build: &Build,
        versions: &mut Versions,
    ) -> Result<bool, CommandError> {
        let adoptable = self.list_adoptable(entry).await?;
        let Some(image) = adoptable.find_build(self.client, build).await? else {
            return Ok(false);
        };
        if !self.is_dry_run {
            build.verify_image_signature().await?;
        }
        self.adopt(entry, build, image, versions).await?;
        Ok(true)
    }

    async fn list_adoptable(&self, entry: &Entry) -> Result<Adoptable, CommandError> {
        if !self.may_adopt {
            return Ok(Adoptable::default());
        }
        Adoptable::list(self.client, &entry.name, self.is_dry_run).await
    }

    async fn adopt(
        &mut self,
        entry: &Entry,
        build: &Build,
        image: &Value,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        if versions
            .history
            .is_rolled_back(&KnownBuild::from_image(image))
        {
            return Err(format!("cannot adopt {}: its build was rolled back", id(image)).into());
        }
        if let Some(problem) = find_wrong_format(self.client, entry, build, image).await? {
            return Err(format!("cannot adopt {}: {problem}", id(image)).into());
        }
        self.check_conflicts(entry, versions, image).await?;

        self.record_property_names(entry, versions).await?;
        let image = self.add_version(entry, build, image, versions).await?;
        let detail = format!("{} is {}", id(&image), describe(build));
        self.add_report_line(&image, "adopt", &detail);
        self.finish_rotation(versions).await
    }

    /// Fails if publishing would add a second image that users take for the entry's. If they see both already, that is
    /// only reported, so that the other image's owner cannot hold back updates.
    async fn check_conflicts(
        &mut self,
        entry: &Entry,
        versions: &Versions,
        next: &Value,
    ) -> Result<(), CommandError> {
        if let Some(conflict) = self.find_conflict(entry, versions, next).await? {
            if !versions.current().is_some_and(is_available) {
                return Err(conflict.into());
            }
            self.add_failure(&entry.name, &conflict);
        }
        Ok(())
    }

    /// Returns whether a candidate has the data of a known build that upstream now hashes or compresses differently.
    /// If so, adds the new digests to the history, so that the build is not downloaded again.
    async fn recognize_data(
        &self,
        entry: &Entry,
        build: &Build,
        candidate: &Value,
        versions: &mut Versions,
    ) -> Result<bool, CommandError> {
        let mut imported = KnownBuild::from_image(candidate);
        imported.digests.extend(build.digests.iter().cloned());
        if let Some(current) = versions.current()
            && is_available(current)
            && versions.build_of(current).is_same(&imported)
            && find_wrong_format(self.client, entry, build, current)
                .await?
                .is_some()
        {
            // The same build replaces the current version, to correct its format.
            return Ok(false);
        }

        let history = &mut versions.history;
        if let Some(known) = history
            .builds_mut()
            .iter_mut()
            .rfind(|known| known.is_same(&imported))
        {
            known.digests.extend(imported.digests);
            return Ok(true);
        }

        // Of a build that was rolled back and deleted before there was a history, only one digest is known.
        for digest in history.skipped().clone() {
            if !history.has_digest(&digest)
                && let Some(checksum) = Checksum::parse(&digest)
                && checksum.algorithm != build.checksum.algorithm
                && image_data_matches_checksum(self.client, candidate, &checksum).await?
            {
                history.skipped_mut().extend(imported.digests);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Begins the rotation to a verified image, and returns its new record.
    async fn add_version(
        &self,
        entry: &Entry,
        build: &Build,
        image: &Value,
        versions: &mut Versions,
    ) -> Result<Value, CommandError> {
        // A build cannot be younger than its record, whatever upstream's clock says.
        let created_at: Timestamp = text(&image["created_at"]).parse().unwrap_or(build.built_at);
        let built_at = build.built_at.min(created_at);
        let mut known = KnownBuild {
            image: id(image).to_owned(),
            serial: versions.next_serial(),
            built_at: Some(built_at.as_second()),
            ..KnownBuild::from_upstream(build)
        };
        known
            .digests
            .extend(image["os_hash_value"].as_str().map(str::to_owned));
        if let Some(earlier) = versions.history.find_known(&known) {
            known.digests.extend(earlier.digests.iter().cloned());
        }

        let mut fields = versions.fields_to_publish(Some(entry), image, "import", None);
        for (key, value) in all_settings(entry, versions, image) {
            fields[key] = value;
        }
        let source = entry
            .properties
            .get("image_source")
            .unwrap_or(&known.source);
        fields["image_source"] = source.as_str().into();
        fields["image_build_date"] = built_at.strftime("%Y-%m-%d %H:%M:%S").to_string().into();
        fields[ENTRY] = entry.name.as_str().into();
        fields[CHECKSUM] = build.checksum.digest.as_str().into();
        if let Some(time) = build.signed_at {
            fields[SIGNED_AT] = time.to_string().into();
        }

        let history = &mut versions.history;
        history.add_login(text(&image["owner"]));
        history
            .builds_mut()
            .retain(|other| other.image != known.image);
        history.builds_mut().push(known);
        if is_candidate(image) {
            // The history comes first, because the operator may delete the image as soon as it is public.
            history.save(self.client).await?;
        }

        let published = self.update_image_fields(image, &fields).await;
        if published.is_err() {
            // If only the response was lost, the next run finds the version and records it again.
            history.builds_mut().pop();
        }
        let image = published?;
        versions.set_current(image.clone());
        Ok(image)
    }
}

fn describe(build: &Build) -> String {
    format!(
        "{}, from {}",
        build.describe(),
        url_without_secrets(&build.url)
    )
}
