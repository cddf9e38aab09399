//! Makes another image the current version of an entry.
//!
//! The API cannot change two images at once. But openstacksdk and `glimpse image` look for a name among the hidden
//! images if no visible one has it, so they find exactly one image after each of these steps:
//!
//! 1. The new version becomes public and gets the name, but stays hidden. The name finds the old version.
//! 2. The old version is renamed and hidden. The name finds the new version.
//! 3. The new version becomes visible.
//!
//! Each run first completes a rotation that was interrupted.

use std::collections::{HashMap, HashSet};

use glimpse_client::escape;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    CONCURRENT_RUN, CatalogRun,
    file::Entry,
    format::find_wrong_label,
    records::patch_image_if_unchanged,
    versions::{CHECKSUM, HAS_HISTORY, HIDDEN_AT, PENDING, Versions, build_date},
};
use crate::{image::id, json::text, output::CommandError};

impl CatalogRun<'_> {
    pub(super) async fn roll_back(&mut self, name: &str) -> Result<(), CommandError> {
        let mut versions = Versions::load(self.client, name, None, false).await?;
        let current = versions.current().cloned();
        self.finish_rotation(&mut versions).await?;
        // Repeating an interrupted rollback must not go back a second version.
        if let Some(image) = &current
            && image[PENDING] == "restore"
        {
            self.add_report_line(image, "restore", &format!("build {}", build_date(image)));
            return Ok(());
        }
        if versions.published.is_empty() {
            return Err(format!("the catalog has no image {name} in this login's project").into());
        }

        let previous = self.find_previous(&versions).await?;
        let previous = previous.ok_or_else(|| format!("{name} has no earlier active version"))?;
        // Another project's image may have taken the place of the current version.
        if current.is_none()
            && let Some(conflict) = self
                .find_other_image(&name_query(name), &versions, &previous)
                .await?
        {
            return Err(conflict.into());
        }

        let digest = current.as_ref().and_then(|image| image[CHECKSUM].as_str());
        self.restore(None, &previous, &mut versions, digest).await
    }

    /// Completes an interrupted rotation, and replaces a current version that was deleted or is no longer public.
    pub(super) async fn repair(
        &mut self,
        entry: &Entry,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        self.finish_rotation(versions).await?;
        if versions.current().is_none()
            && let Some(previous) = self.find_previous(versions).await?
            && self
                .find_conflict(entry, versions, &previous)
                .await?
                .is_none()
        {
            // The lists miss an image that another run makes visible between them.
            self.reload(entry, versions).await?;
            self.restore(Some(entry), &previous, versions, None).await?;
        }
        Ok(())
    }

    /// Reads the entry's state again. Fails if it has another current version now.
    pub(super) async fn reload(
        &self,
        entry: &Entry,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        if self.is_dry_run {
            return Ok(());
        }
        let mut latest = Versions::load(self.client, &entry.name, Some(entry), false).await?;
        if latest.current().map(id) != versions.current().map(id) {
            return Err(CONCURRENT_RUN.into());
        }
        latest
            .history
            .properties
            .append(&mut versions.history.properties);
        if latest.history.first_settings.is_none() {
            latest.history.first_settings = versions.history.first_settings.take();
        }
        *versions = latest;
        Ok(())
    }

    /// Returns the latest version, other than the current one, that is neither withdrawn nor mislabeled.
    async fn find_previous(&self, versions: &Versions) -> Result<Option<Value>, CommandError> {
        let current = versions.current().map(id);
        for image in &versions.published {
            if current != Some(id(image))
                && versions.is_usable(image)
                && find_wrong_label(self.client, image).await?.is_none()
            {
                return Ok(Some(image.clone()));
            }
        }
        Ok(None)
    }

    pub(super) async fn restore(
        &mut self,
        entry: Option<&Entry>,
        image: &Value,
        versions: &mut Versions,
        rolled_back: Option<&str>,
    ) -> Result<(), CommandError> {
        let fields = versions.fields_to_publish(entry, image, "restore", rolled_back);
        let image = self.update_image_fields(image, &fields).await?;
        self.add_report_line(&image, "restore", &format!("build {}", build_date(&image)));
        versions.set_current(image);
        self.finish_rotation(versions).await
    }

    /// Describes a public image, other than `next`, that the entry does not manage and users could take for its own.
    pub(super) async fn find_conflict(
        &self,
        entry: &Entry,
        versions: &Versions,
        next: &Value,
    ) -> Result<Option<String>, CommandError> {
        let by_name = name_query(&entry.name);
        for query in [by_name].into_iter().chain(entry.same_generic_os_query()) {
            if let Some(conflict) = self.find_other_image(&query, versions, next).await? {
                return Ok(Some(conflict));
            }
        }
        Ok(None)
    }

    /// Describes a public image that matches a list query, and is neither a version nor `next`.
    async fn find_other_image(
        &self,
        query: &str,
        versions: &Versions,
        next: &Value,
    ) -> Result<Option<String>, CommandError> {
        let path = format!("/v2/images?visibility=public&{query}");
        let images = self.client.list(&path, "images", usize::MAX).await?;
        let own: HashSet<&str> = versions.published.iter().chain([next]).map(id).collect();
        let Some(image) = images.iter().find(|image| !own.contains(id(image))) else {
            return Ok(None);
        };
        Ok(Some(format!(
            "the public image {} ({}) of project {} has the same name or is the same generic system; hide it first. If \
             it has the data of this build, --adopt with that project's login keeps its ID. If you have run this \
             catalog in that project, add the project to other_projects and sync",
            text(&image["name"]),
            id(image),
            text(&image["owner"])
        )))
    }

    /// Saves the history, and makes the current version the only visible one.
    pub(super) async fn finish_rotation(
        &mut self,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        versions.history.save(self.client).await?;
        let current = versions.current().cloned();

        let mut names = RetiredNames::new(versions);
        for index in 0..versions.published.len() {
            let image = &versions.published[index];
            // A version that is no longer public only has to give up the name to its successor.
            let is_in_the_way = image["visibility"] == "public"
                || (current.is_some() && image["name"] == versions.name);
            if is_in_the_way
                && current.as_ref().map(id) != Some(id(image))
                && !versions.is_retired(image)
            {
                let fields = fields_to_retire(versions, image, &names.choose(versions, image));
                let image = self.update_image_fields(image, &fields).await?;
                let is_bootable = image["status"] == "active" && image["visibility"] == "public";
                let detail =
                    if is_bootable && versions.history.is_rolled_back(&versions.build_of(&image)) {
                        "rolled back; still usable by its ID"
                    } else {
                        "replaced"
                    };
                self.add_report_line(&image, "hide", detail);
                versions.published[index] = image;
            }
        }

        if let Some(current) = current
            && current[PENDING].is_string()
        {
            let fields = json!({"os_hidden": false, PENDING: null});
            versions.set_current(self.update_image_fields(&current, &fields).await?);
        }
        Ok(())
    }

    /// Updates an image and returns its new record. A dry run only computes that record.
    pub(super) async fn update_image_fields(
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

/// Gives each retired version a name of its own.
struct RetiredNames {
    taken: HashSet<String>,
    /// The last number that was tried after each dated name.
    numbers: HashMap<String, u64>,
}

impl RetiredNames {
    fn new(versions: &Versions) -> Self {
        let names = versions.published.iter().map(|image| text(&image["name"]));
        Self {
            taken: names.map(str::to_owned).collect(),
            numbers: HashMap::new(),
        }
    }

    fn choose(&mut self, versions: &Versions, image: &Value) -> String {
        if versions.has_dated_name(image) {
            return text(&image["name"]).to_owned();
        }

        let dated = versions.dated_name(image);
        let number = self.numbers.entry(dated.clone()).or_insert(1);
        let mut name = dated.clone();
        while !self.taken.insert(name.clone()) {
            *number += 1;
            name = format!("{dated}.{number}");
        }
        name
    }
}

fn name_query(name: &str) -> String {
    format!("name=eq:{}", escape(name))
}

fn fields_to_retire(versions: &Versions, image: &Value, name: &str) -> Value {
    // One clock that is behind must not shorten the time until the version may be deleted.
    let now = Timestamp::now().max(versions.history.server_time());
    let mut fields = json!({"name": name, "os_hidden": true, HIDDEN_AT: now.to_string()});
    // SCS-0102 recommends this, so that a search for the generic image never finds a replaced one.
    if image["os_purpose"] == "generic" {
        fields["os_purpose"] = "oldgeneric".into();
    }
    if versions.history.is_stored() {
        fields[HAS_HISTORY] = "true".into();
    }
    fields
}
