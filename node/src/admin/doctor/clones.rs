//! Finds the images that Nova and Cinder must download, because they cannot clone them in Ceph.
//!
//! Both clone only a raw image for which they see a location of the form `rbd://fsid/pool/image/snapshot`. Otherwise
//! they download it without an error. The check looks only at images that were downloaded lately, so it is silent about
//! unused images and on a node that Nova and Cinder do not call. It cannot see whether they keep their disks in Ceph, so
//! its findings are warnings.

use std::{cmp::Reverse, time::Duration};

use glimpse_base::Timestamp;
use glimpse_derived::raw_view::{self, eligibility};
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::Result;
use glimpse_workers::Finding;

use crate::app::App;

/// An image counts as in use for this long after a download.
const IN_USE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Why an image cannot be cloned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NotRaw,
    NotInCeph,
    NoSnapshot,
    LocationsHidden,
}

impl Obstacle {
    fn reason_and_remedy(self) -> (&'static str, &'static str) {
        match self {
            Self::NotRaw => (
                "its disk_format is not raw",
                "convert it with `qemu-img convert -O raw`, and upload the result as a new image; the import plugin \
                 image_conversion converts later imports",
            ),
            Self::NotInCeph => (
                "it has no copy in an RBD store",
                "copy it to the RBD store with `glimpse image copy`",
            ),
            Self::NoSnapshot => (
                "its RBD location names no cluster, pool and snapshot",
                "download it, and upload it as a new image",
            ),
            Self::LocationsHidden => (
                "its RBD location is shown only under /raw, to callers with the role service",
                "add /raw to the Image API's URL in nova-compute and cinder-volume, set send_service_user_token = true in \
                 Nova's [service_user], and give Cinder a login in [glance]; see docs/ceph.md",
            ),
        }
    }
}

/// Returns true if the node has an RBD store and `admin.report_clones` is on. Other nodes do not offer this check.
pub(super) fn applies_to(app: &App) -> bool {
    let mut stores = app.stores.by_name.values();
    app.config.admin.report_clones && stores.any(|named| named.store.kind() == "rbd")
}

/// Reports the most recently downloaded image first. `cache.max_image_stats` limits the records that are read.
pub(super) fn diagnose(app: &App) -> Result<Vec<Finding>> {
    let mut found = Vec::new();
    if !applies_to(app) {
        return Ok(found);
    }

    let since = app.registry.clock().minus(IN_USE);
    let view = app.registry.read_local();
    // Services see the RBD locations in the raw view, and a cloud that uses it has given them their logins.
    let has_services = raw_view::is_in_use(&view, app.registry.shared_clock())?;
    for (id, stats) in app.data.cached.accounts() {
        if Timestamp(stats.accessed) < since {
            break;
        }
        let Some(image) = view.image(id)?.filter(|image| is_worth_cloning(image)) else {
            continue;
        };

        if eligibility::is_candidate(&image) {
            found.extend(super::raw_copies::diagnose_image(app, &view, &image)?);
            continue;
        }

        let mut locations = Vec::from_iter(&image.locations);
        locations.sort_by_key(|location| {
            Reverse(
                app.stores
                    .get(&location.store)
                    .map_or(0, |named| named.weight),
            )
        });
        let urls = Vec::from_iter(locations.iter().map(|location| location.url.as_str()));
        let api = &app.config.api;
        let shown = if has_services || api.show_multiple_locations {
            urls.len()
        } else {
            usize::from(api.show_image_direct_url)
        };

        let disk_format = image.attributes.disk_format.as_deref().unwrap_or_default();
        if let Some(obstacle) = find_obstacle(disk_format, &urls, shown) {
            let (reason, remedy) = obstacle.reason_and_remedy();
            let problem = format!("is downloaded instead of cloned: {reason}");
            found.push(Finding::for_image(id, problem, remedy));
        }
    }

    super::whole_downloads::add_findings(&view, since, &mut found)?;
    Ok(found)
}

/// Returns false for an image that no change would make a parent of clones, such as a CD, a kernel or an archive.
pub(super) fn is_worth_cloning(image: &Image) -> bool {
    let attributes = &image.attributes;
    let disk_format = attributes.disk_format.as_deref().unwrap_or_default();
    let container = attributes.container_format.as_deref().unwrap_or_default();

    image.status == Status::Active
        && glimpse_format::is_plain_disk(disk_format, container)
        && !matches!(disk_format, "iso" | "ami" | "ploop")
        // The snapshot of a volume-backed server has no data.
        && image.size != Some(0)
        // Cinder never clones into an encrypted volume.
        && !glimpse_protocol::encryption::is_encrypted(attributes)
        // A signed disk is downloaded on purpose, so that it can be verified.
        && !attributes.properties.contains_key("img_signature")
}

/// `urls` are the image's locations in the order in which clients see them. Its record has the first `shown` of them.
fn find_obstacle(disk_format: &str, urls: &[&str], shown: usize) -> Option<Obstacle> {
    if disk_format != "raw" {
        return Some(Obstacle::NotRaw);
    }
    match urls.iter().position(|url| names_rbd_snapshot(url)) {
        Some(position) if position < shown => None,
        Some(_) => Some(Obstacle::LocationsHidden),
        None if urls.iter().any(|url| url.starts_with("rbd://")) => Some(Obstacle::NoSnapshot),
        None => Some(Obstacle::NotInCeph),
    }
}

/// Returns true if Nova and Cinder can parse the location.
fn names_rbd_snapshot(url: &str) -> bool {
    url.strip_prefix("rbd://")
        .is_some_and(|path| path.split('/').count() == 4 && !path.split('/').any(str::is_empty))
}

#[cfg(test)]
mod tests {
    use super::{Obstacle::*, find_obstacle};

    #[test]
    fn only_raw_image_with_visible_rbd_snapshot_is_cloned() {
        let snapshot = "rbd://fsid/images/id/snap";
        let file = "file:///images/id";
        for (format, urls, shown, expected) in [
            ("raw", vec![snapshot], 1, None),
            ("raw", vec![snapshot, file], 1, None),
            ("raw", vec![file, snapshot], 2, None),
            ("raw", vec![file, snapshot], 1, Some(LocationsHidden)),
            ("raw", vec![snapshot], 0, Some(LocationsHidden)),
            ("raw", vec![file], 1, Some(NotInCeph)),
            ("raw", vec!["rbd://id"], 1, Some(NoSnapshot)),
            ("raw", vec!["rbd://fsid/images/id/"], 1, Some(NoSnapshot)),
            ("qcow2", vec![snapshot], 1, Some(NotRaw)),
            ("gpt", vec![snapshot], 1, Some(NotRaw)),
        ] {
            let found = find_obstacle(format, &urls, shown);
            assert_eq!(found, expected, "{format} {urls:?} {shown}");
        }
    }
}
