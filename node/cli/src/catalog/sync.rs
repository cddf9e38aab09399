//! Decides what to do about the build that upstream offers for an entry.
//!
//! A build that is in the history is not imported again, so whatever the operator has done to its image lasts. Any
//! other build is imported unless it is older than the current one.

use std::cmp::Ordering;

use jiff::Timestamp;
use serde_json::Value;

use super::{
    CONCURRENT_RUN, CatalogRun, FAILED,
    builds::KnownBuild,
    file::Entry,
    format::{find_wrong_format, find_wrong_label},
    nova::Clouds,
    settings::{changed_settings, record_first_settings},
    upstream::Build,
    versions::{SETTINGS, SIGNED_AT, Versions},
};
use crate::{image::id, json::text, output::CommandError};

enum Decision {
    /// The build is the current version.
    Current,
    /// The build must not become the current version, for this reason.
    Skip(&'static str),
    /// The build's image was deleted, deactivated or given another visibility.
    Withdrawn,
    /// This version has the build, and becomes the current one again.
    Restore(Value),
    Import,
}

impl CatalogRun<'_> {
    /// Syncs one entry, and records the result in its history.
    pub(super) async fn sync(
        &mut self,
        entry: &Entry,
        clouds: &Clouds,
        may_delete: bool,
    ) -> Result<(), CommandError> {
        let first_line = self.lines.len();
        let mut versions =
            Versions::load(self.client, &entry.name, Some(entry), self.is_dry_run).await?;
        record_first_settings(entry, &mut versions);
        let followed = self.follow_upstream(entry, &mut versions).await;
        if let Err(error) = &followed {
            self.add_failure(&entry.name, &error.to_string());
        }

        // The settings apply even while the mirror is down.
        let mut result = self
            .apply_settings(entry, &mut versions, followed.as_ref().ok())
            .await;
        if followed.is_ok() && result.is_ok() {
            result = self.prune(entry, &versions, clouds, may_delete).await;
        }
        if let Err(error) = result {
            self.add_failure(&entry.name, &error.to_string());
        }

        let failure = self
            .lines
            .iter()
            .skip(first_line)
            .find(|line| line.action == FAILED);
        versions
            .history
            .set_result(failure.map(|line| line.detail.as_str()));
        match versions.history.save(self.client).await {
            // A second failure usually has the same cause, and a concurrent run records its own result.
            Err(error) if failure.is_none() && error.to_string() != CONCURRENT_RUN => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Makes the right version the current one, and returns the build that upstream offers.
    async fn follow_upstream(
        &mut self,
        entry: &Entry,
        versions: &mut Versions,
    ) -> Result<Build, CommandError> {
        self.repair(entry, versions).await?;
        let build = Build::fetch_newest(entry).await?;
        let Err(error) = self.handle_build(entry, &build, versions).await else {
            return Ok(build);
        };

        // Upstream may have replaced the file after its checksum was read.
        match Build::fetch_newest(entry).await {
            Ok(newer) if newer.checksum != build.checksum => {
                self.handle_build(entry, &newer, versions).await?;
                Ok(newer)
            }
            Ok(_) | Err(_) => Err(error),
        }
    }

    async fn handle_build(
        &mut self,
        entry: &Entry,
        build: &Build,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        let mut wrong_format = None;
        let mut unreadable = None;
        if let Some(current) = versions.current().filter(|image| is_available(image)) {
            match find_wrong_format(self.client, entry, build, current).await {
                Ok(problem) => wrong_format = problem,
                // That must not prevent a new build from replacing it.
                Err(error) => unreadable = Some(error.to_string()),
            }
        }

        let is_published = match decide(entry, build, versions)? {
            Decision::Import => self.publish_build(entry, build, versions).await?,
            Decision::Current if wrong_format.is_some() => {
                self.publish_build(entry, build, versions).await?
            }
            Decision::Withdrawn => self.adopt_build(entry, build, versions).await?,
            Decision::Current | Decision::Skip(_) | Decision::Restore(_) => false,
        };
        if is_published {
            return Ok(());
        }

        // If `url` has only a new name for a known build, later builds must still be compared with it.
        let offered = KnownBuild::from_upstream(build);
        for known in versions.history.builds_mut() {
            if known.is_same(&offered) && known.is_other_file_than(entry) {
                known.source.clone_from(&offered.source);
            }
        }

        // An import may have shown that this is a known build with another digest.
        let reason = match decide(entry, build, versions)? {
            Decision::Restore(image) => {
                if let Some(problem) = find_wrong_label(self.client, &image).await? {
                    return Err(format!("cannot restore {}: {problem}", id(&image)).into());
                }
                return self.restore(Some(entry), &image, versions, None).await;
            }
            Decision::Current => build.describe(),
            Decision::Skip(reason) => reason.to_owned(),
            Decision::Withdrawn | Decision::Import => {
                "upstream offers a build that was withdrawn or deleted".to_owned()
            }
        };

        let Some(current) = versions.current() else {
            let conflict = self.find_conflict(entry, versions, &Value::Null).await?;
            return Err(format!(
                "there is no current version, and {}",
                conflict.unwrap_or(reason)
            )
            .into());
        };
        if !is_available(current) {
            let undo = if current["status"] == "active" {
                "openstack image set --unhidden"
            } else {
                "glimpse image reactivate"
            };
            return Err(format!(
                "the current version is deactivated or hidden; run `{undo} {}`, or \
                 `glimpse catalog rollback \"{}\"`",
                id(current),
                entry.name
            )
            .into());
        }
        if let Some(problem) = wrong_format.or(unreadable) {
            return Err(format!("the current version {}: {problem}", id(current)).into());
        }
        self.add_report_line(current, "current", &reason);
        Ok(())
    }

    /// Gives the current version the settings that have changed in the catalog file.
    async fn apply_settings(
        &mut self,
        entry: &Entry,
        versions: &mut Versions,
        offered: Option<&Build>,
    ) -> Result<(), CommandError> {
        let Some(current) = versions.current().cloned() else {
            return Ok(());
        };
        self.record_property_names(entry, versions).await?;

        let offered = offered.map(KnownBuild::from_upstream);
        let is_offered = offered.is_some_and(|build| build.is_same(&versions.build_of(&current)));
        let fields = changed_settings(entry, versions, &current, is_offered);
        if fields.is_empty() {
            return Ok(());
        }

        let keys = fields.keys().map(String::as_str);
        let changed = Vec::from_iter(keys.filter(|key| *key != SETTINGS)).join(", ");
        let image = self
            .update_image_fields(&current, &Value::Object(fields))
            .await?;
        if !changed.is_empty() {
            self.add_report_line(&image, "update", &changed);
        }
        versions.set_current(image);
        Ok(())
    }

    /// Saves the names of the file's properties before an image gets them, so that a later run can remove them.
    pub(super) async fn record_property_names(
        &self,
        entry: &Entry,
        versions: &mut Versions,
    ) -> Result<(), CommandError> {
        versions
            .history
            .properties
            .extend(entry.properties.keys().cloned());
        versions.history.save(self.client).await
    }
}

/// Returns whether users can list and boot a version.
pub(super) fn is_available(image: &Value) -> bool {
    image["status"] == "active" && image["os_hidden"] != true
}

/// Returns whether the catalog file itself selects the build, so that its age does not matter.
fn is_chosen_by_operator(
    entry: &Entry,
    build: &Build,
    last: &KnownBuild,
    versions: &Versions,
) -> bool {
    // After a rollback, the current build may be from an earlier `url`, although the present one is not new.
    let mut latest = versions.history.builds().last().into_iter().chain([last]);
    let is_new_url = latest.all(|known| known.is_other_file_than(entry));
    build.is_pinned || (!entry.url.path().contains('*') && is_new_url)
}

fn decide(entry: &Entry, build: &Build, versions: &Versions) -> Result<Decision, CommandError> {
    let offered = KnownBuild::from_upstream(build);
    let current = versions.current().map(|image| versions.build_of(image));
    if current
        .as_ref()
        .is_some_and(|current| current.is_same(&offered))
    {
        return Ok(Decision::Current);
    }
    if let Some(time) = build.signed_at
        && let Some(image) = versions.current()
        && let Ok(known) = text(&image[SIGNED_AT]).parse::<Timestamp>()
        && time < known
    {
        return Err(
            format!("the signature ({time}) is older than the current image's ({known})").into(),
        );
    }
    if versions.history.is_rolled_back(&offered) {
        return Ok(Decision::Skip(
            "upstream offers a build that was rolled back",
        ));
    }

    // A known build keeps the dates that it first had, because a mirror can give an old file a new date.
    let known = versions.history.find_known(&offered);
    let order = match current.as_ref().or(versions.history.builds().last()) {
        Some(last) if !is_chosen_by_operator(entry, build, last, versions) => {
            known.unwrap_or(&offered).compare(last, entry.url.path())
        }
        Some(_) | None => Some(Ordering::Greater),
    };
    let earlier = Decision::Skip("upstream offers an earlier version; set digest if you want it");
    let Some(known) = known else {
        return match order {
            Some(Ordering::Less) => Ok(earlier),
            Some(Ordering::Equal | Ordering::Greater) => Ok(Decision::Import),
            None => Err(format!(
                "{} has no Last-Modified date, so it may be older than the current version; to publish it anyway, set \
                 digest",
                offered.source
            ).into()),
        };
    };

    let image = versions
        .published
        .iter()
        .find(|image| id(image) == known.image);
    Ok(match image.filter(|image| versions.is_usable(image)) {
        Some(image) if current.is_some() && order == Some(Ordering::Greater) => {
            Decision::Restore(image.clone())
        }
        None if order != Some(Ordering::Less) => Decision::Withdrawn,
        Some(_) | None => earlier,
    })
}
