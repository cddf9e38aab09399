//! Decides which old images may be deleted. Whatever is unknown or unreadable keeps an image.

use std::time::Duration;

use jiff::{Timestamp, tz::TimeZone};
use serde_json::Value;

use super::{
    CatalogRun, FAILED,
    file::{Entry, parse_date, parse_last_n_count},
    nova::Clouds,
    records::delete_image_if_unchanged,
    versions::{HIDDEN_AT, Versions, list_unpublished_images},
};
use crate::{image::id, json::text, output::CommandError};

/// How long a version stays hidden before it may be deleted. Nova does not know of IDs in templates and scripts.
const MIN_HIDDEN_DAYS: i64 = 30;
/// The time between the two rounds of questions to Nova.
const RECHECK_DELAY: Duration = Duration::from_secs(2);

impl CatalogRun<'_> {
    /// Reports the versions past `keep` and the candidates of interrupted runs, and deletes those that may go.
    pub(super) async fn prune(
        &mut self,
        entry: &Entry,
        versions: &Versions,
        clouds: &Clouds,
        may_delete: bool,
    ) -> Result<(), CommandError> {
        let subject = format!("past keep = {}", entry.keep);
        // One clock that is ahead must not end a waiting period.
        let now = Timestamp::now().min(versions.history.server_time());
        let mut newer = 0;
        for image in &versions.published {
            if newer >= entry.keep && image["visibility"] == "public" && versions.is_retired(image)
            {
                match reason_to_keep_old_image(image, newer, now) {
                    Some(reason) => {
                        self.add_report_line(image, "keep", &format!("{subject}, but {reason}"))
                    }
                    None => {
                        self.delete_if_unused(image, &subject, clouds, may_delete)
                            .await
                    }
                }
            }
            // A build that was withdrawn does not push out a good one.
            newer += u32::from(versions.is_usable(image));
        }

        let Some(current) = versions.current() else {
            return Ok(());
        };
        for image in list_unpublished_images(self.client, &entry.name, &current["owner"]).await? {
            if image["status"] == "active" {
                self.delete_if_unused(&image, "never published", clouds, may_delete)
                    .await;
            } else if image["status"] == "queued" {
                self.delete_image(&image, "an empty record from an interrupted run")
                    .await;
            }
        }
        Ok(())
    }

    async fn delete_if_unused(
        &mut self,
        image: &Value,
        subject: &str,
        clouds: &Clouds,
        may_delete: bool,
    ) {
        let (action, reason) = match self.find_use(image, clouds, may_delete).await {
            Ok(None) if may_delete => {
                return self
                    .delete_image(image, &format!("{subject}, and no server uses it"))
                    .await;
            }
            Ok(None) => ("keep", "deleting it needs --prune".to_owned()),
            Ok(Some(found)) => ("keep", found),
            Err(cause) => (
                if may_delete { FAILED } else { "keep" },
                format!("its use is unknown: {cause}"),
            ),
        };
        self.add_report_line(image, action, &format!("{subject}, but {reason}"));
    }

    /// Says what uses the image, or returns `None` if nothing does.
    async fn find_use(
        &self,
        image: &Value,
        clouds: &Clouds,
        may_delete: bool,
    ) -> Result<Option<String>, CommandError> {
        let mut region = clouds.find_region_using_image(id(image)).await?;
        // Nova returns an empty list if the query fails in a cell, so one such answer is no proof.
        if may_delete && region.is_none() {
            tokio::time::sleep(RECHECK_DELAY).await;
            region = clouds.find_region_using_image(id(image)).await?;
        }
        if let Some(region) = region {
            return Ok(Some(format!("a server in region {region} uses it")));
        }

        // Nova does not know of volumes, and clones of format 2 would not prevent the deletion.
        let path = format!(
            "/v2/images?id={}&visibility=all&os_hidden={}&os_glance_last_use=show",
            id(image),
            image["os_hidden"] == true
        );
        let listed = self.client.list(&path, "images", 1).await?;
        // Glance lists nothing here, and an earlier release of Glimpse lacks the field.
        match listed
            .first()
            .and_then(|image| image.get("os_glance_has_clones"))
        {
            None | Some(Value::Bool(false)) => Ok(None),
            Some(Value::Bool(true)) => Ok(Some("it has clones in Ceph".to_owned())),
            Some(_) => Err("the server cannot ask Ceph for its clones".into()),
        }
    }

    async fn delete_image(&mut self, image: &Value, reason: &str) {
        if !self.is_dry_run
            && let Err(cause) = delete_image_if_unchanged(self.client, image).await
        {
            self.add_report_line(image, FAILED, &format!("cannot delete it: {cause}"));
        } else {
            self.add_report_line(image, "delete", reason);
        }
    }
}

/// Returns what in its record forbids deleting a version that has `newer` successors.
fn reason_to_keep_old_image(image: &Value, newer: u32, now: Timestamp) -> Option<String> {
    if image["protected"] == true {
        return Some("it is protected".to_owned());
    }
    // The promise that the image was published with holds, even if the catalog file has changed since.
    let validity = text(&image["uuid_validity"]);
    let has_expired = validity == "none"
        || parse_last_n_count(validity).is_some_and(|count| newer >= count)
        || parse_date(validity).is_some_and(|last| last < TimeZone::UTC.to_datetime(now).date());
    if !has_expired {
        return Some(format!("its uuid_validity is \"{validity}\""));
    }
    let Ok(hidden_at) = text(&image[HIDDEN_AT]).parse::<Timestamp>() else {
        return Some(format!("it has no valid {HIDDEN_AT}"));
    };
    let days = (now.as_second() - hidden_at.as_second()) / 86_400;
    (days < MIN_HIDDEN_DAYS)
        .then(|| format!("it has been hidden for only {days} of {MIN_HIDDEN_DAYS} days"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn prune_keeps_protected_unexpired_or_recently_hidden_images() {
        let now: Timestamp = "2026-01-31T00:00:00Z".parse().unwrap();
        for (key, value, is_kept) in [
            ("uuid_validity", json!("last-3"), false),
            ("uuid_validity", json!("last-4"), true),
            ("uuid_validity", json!("2026-01-30"), false),
            ("uuid_validity", json!("2026-01-31"), true),
            ("uuid_validity", json!("notice"), true),
            ("uuid_validity", json!("forever"), true),
            ("uuid_validity", Value::Null, true),
            ("protected", json!(false), false),
            ("protected", json!(true), true),
            (HIDDEN_AT, json!("2026-01-01T00:00:01Z"), true),
            (HIDDEN_AT, Value::Null, true),
        ] {
            let mut image = json!({"uuid_validity": "none", HIDDEN_AT: "2026-01-01T00:00:00Z"});
            image[key] = value;
            assert_eq!(
                reason_to_keep_old_image(&image, 3, now).is_some(),
                is_kept,
                "{image}"
            );
        }
    }
}
