//! Replaces the current version of an entry with a new build, or with the previous version.
//!
//! The API cannot change two images at once. But openstacksdk and `glimpse image` look for a name among the hidden
//! images if no visible one has it, so they find exactly one image after each of these steps:
//!
//! 1. The new version becomes public and gets the name, but stays hidden. The name finds the old version.
//! 2. The old version is renamed and hidden. The name finds the new version.
//! 3. The new version becomes visible.
//!
//! Each run first completes a rotation that was interrupted.

use glimpse_client::escape;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    CatalogRun,
    file::Entry,
    import::import_and_verify_build,
    nova::Clouds,
    upstream::Build,
    versions::{CHECKSUM, HIDDEN_AT, PENDING, SIGNED_AT, Versions, patch_image_if_unchanged},
};
use crate::{
    image::id,
    json::{text, u64_or_zero},
    output::CommandError,
};

impl CatalogRun<'_> {
    pub(super) async fn sync(
        &mut self,
        entry: &Entry,
        clouds: &Clouds,
        may_delete: bool,
    ) -> Result<(), CommandError> {
        let mut versions = Versions::load(self.client, &entry.name).await?;
        self.repair_version_visibility(&mut versions).await?;
        let build = Build::fetch_newest(entry).await?;
        if let Err(error) = self
            .publish_build_if_new(entry, &build, &mut versions)
            .await
        {
            // Upstream may have replaced the file after its checksum was read.
            match Build::fetch_newest(entry).await {
                Ok(newer) if newer.checksum != build.checksum => {
                    self.publish_build_if_new(entry, &newer, &mut versions)
                        .await?
                }
                Ok(_) | Err(_) => return Err(error),
            }
        }
        self.prune(entry, &versions, clouds, may_delete).await
    }

    pub(super) async fn roll_back(&mut self, name: &str) -> Result<(), CommandError> {
        let mut versions = Versions::load(self.client, name).await?;
        if let Some(image) = versions.current().cloned()
            && image[PENDING].is_string()
        {
            self.show_only_current_version(&mut versions).await?;
            // Repeating an interrupted rollback must not go back a second version.
            if image[PENDING] == "restore" {
                self.add_report_line(
                    &image,
                    "restore",
                    &format!("build {}", build_date_of_image(&image)),
                );
                return Ok(());
            }
        }
        let current = versions
            .current()
            .ok_or_else(|| format!("the catalog has no image {name}"))?;
        let digest = text(&current[CHECKSUM]).to_owned();
        versions.skipped.insert(digest);
        let previous = versions
            .published
            .iter()
            .find(|image| !versions.is_rolled_back(image) && image["status"] == "active")
            .cloned()
            .ok_or_else(|| format!("{name} has no earlier active version"))?;
        self.republish_old_version(&previous, &mut versions).await
    }

    /// Makes the current version the only visible one.
    async fn repair_version_visibility(
        &mut self,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        match versions.current().cloned() {
            // The version that replaced this one has been deleted.
            Some(image)
                if image["os_hidden"] == true
                    && image["name"] != versions.name
                    && image["status"] == "active" =>
            {
                self.republish_old_version(&image, versions).await
            }
            Some(_) | None => self.show_only_current_version(versions).await,
        }
    }

    async fn republish_old_version(
        &mut self,
        image: &Value,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        let image = self
            .update_image_fields(image, &versions.fields_to_publish("restore"))
            .await?;
        self.add_report_line(
            &image,
            "restore",
            &format!("build {}", build_date_of_image(&image)),
        );
        versions.published.retain(|other| id(other) != id(&image));
        versions.published.insert(0, image);
        self.show_only_current_version(versions).await
    }

    /// Imports and publishes the build, unless it is already known.
    async fn publish_build_if_new(
        &mut self,
        entry: &Entry,
        build: &Build,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        if let Some(current) = versions.current()
            && let Some(reason) = reason_to_keep_current_version(current, build, versions)?
        {
            if current["status"] != "active" || current["os_hidden"] == true {
                return Err(
                    "the current version is deactivated or hidden; undo that, or roll back".into(),
                );
            }
            self.add_report_line(current, "current", &reason);
            return Ok(());
        }

        self.reject_conflicting_public_images(entry, versions)
            .await?;
        // A dry run uses this placeholder.
        let mut candidate = json!({"owner": versions.current().map(|image| &image["owner"])});
        if !self.is_dry_run {
            candidate = import_and_verify_build(self.client, entry, build).await?;
            let latest = Versions::load(self.client, &entry.name).await?;
            if latest.current().map(id) != versions.current().map(id) {
                return Err("another run has changed the current version during the import".into());
            }
        }

        let mut fields = versions.fields_to_publish("import");
        let bytes = u64_or_zero(&candidate["virtual_size"]).max(u64_or_zero(&candidate["size"]));
        fields["min_disk"] = bytes
            .div_ceil(1 << 30)
            .max(u64::from(entry.min_disk))
            .into();
        // A build cannot be younger than its record, whatever upstream's clock says.
        let created_at: Timestamp = text(&candidate["created_at"])
            .parse()
            .unwrap_or(build.built_at);
        let built_at = build.built_at.min(created_at);
        fields["image_build_date"] = built_at.strftime("%Y-%m-%d %H:%M:%S").to_string().into();
        if let Some(time) = build.signed_at {
            fields[SIGNED_AT] = time.to_string().into();
        }

        let image = self.update_image_fields(&candidate, &fields).await?;
        self.add_report_line(&image, "import", &build.describe());
        versions.published.insert(0, image);
        self.show_only_current_version(versions).await
    }

    /// Fails if users could confuse the entry's image with a public one that the entry does not manage.
    async fn reject_conflicting_public_images(
        &self,
        entry: &Entry,
        versions: &Versions,
    ) -> Result<(), CommandError> {
        let by_name = format!("name=eq:{}", escape(&entry.name));
        for query in [by_name].into_iter().chain(entry.same_generic_os_query()) {
            let path = format!("/v2/images?visibility=public&{query}");
            for image in self.client.list(&path, "images", usize::MAX).await? {
                if !versions.published.iter().any(|own| id(own) == id(&image)) {
                    return Err(CommandError::Failed(format!(
                        "the public image {} ({}) has the same name or is the same generic system; hide it first",
                        text(&image["name"]),
                        id(&image)
                    )));
                }
            }
        }
        Ok(())
    }

    async fn show_only_current_version(
        &mut self,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        self.rename_and_hide_old_versions(versions).await?;
        let current = versions.current().map(|image| id(image).to_owned());
        for image in &mut versions.published {
            if image[PENDING].is_string() && current.as_deref() == Some(id(image)) {
                let fields = json!({"os_hidden": false, PENDING: null});
                *image = self.update_image_fields(image, &fields).await?;
            }
        }
        Ok(())
    }

    async fn rename_and_hide_old_versions(
        &mut self,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        let current = versions.current().map(|image| id(image).to_owned());
        let mut names: Vec<String> = versions
            .published
            .iter()
            .map(|image| text(&image["name"]).to_owned())
            .collect();
        for image in &mut versions.published {
            let is_retired = image["os_hidden"] == true && image["name"] != versions.name;
            if is_retired || current.as_deref() == Some(id(image)) {
                continue;
            }
            let dated = format!(
                "{} {}",
                versions.name,
                build_date_of_image(image).replace('-', "")
            );
            let mut name = dated.clone();
            let mut number = 1;
            while image["name"] != name && names.contains(&name) {
                number += 1;
                name = format!("{dated}.{number}");
            }
            names.push(name.clone());
            let fields =
                json!({"name": name, "os_hidden": true, HIDDEN_AT: Timestamp::now().to_string()});
            *image = self.update_image_fields(image, &fields).await?;
            self.add_report_line(image, "hide", "replaced");
        }
        Ok(())
    }

    /// Updates an image and returns its new record. A dry run only computes that record.
    async fn update_image_fields(
        &self,
        image: &Value,
        fields: &Value,
    ) -> Result<Value, CommandError> {
        if !self.is_dry_run {
            return patch_image_if_unchanged(self.client, image, fields).await;
        }
        let mut record = image.as_object().cloned().unwrap_or_default();
        record.extend(fields.as_object().cloned().unwrap_or_default());
        Ok(Value::Object(record))
    }
}

/// Returns why the current version stays, or `None` if the build should replace it.
fn reason_to_keep_current_version(
    current: &Value,
    build: &Build,
    versions: &Versions,
) -> Result<Option<String>, CommandError> {
    let digest = build.checksum.digest.as_str();
    if current[CHECKSUM] == digest {
        return Ok(Some(build.describe()));
    }
    if let Some(offered) = build.signed_at
        && let Ok(known) = text(&current[SIGNED_AT]).parse::<Timestamp>()
        && offered < known
    {
        return Err(format!(
            "the signature ({offered}) is older than the current image's ({known})"
        )
        .into());
    }
    if versions.skipped.contains(digest) {
        return Ok(Some(
            "upstream offers a build that was rolled back".to_owned(),
        ));
    }
    let is_earlier = versions
        .published
        .iter()
        .any(|image| image[CHECKSUM] == digest);
    Ok(is_earlier.then(|| "upstream offers an earlier version".to_owned()))
}

fn build_date_of_image(image: &Value) -> &str {
    text(&image["image_build_date"]).get(..10).unwrap_or("old")
}
