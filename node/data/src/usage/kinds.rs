//! Divides the image data by kind and by project, so that the usage report adds up to what is on the disks.
//!
//! The registry counts only the data of listed images for each project. The other kinds are found one image at a time:
//! deleted images that are retained, those that only a hold keeps, and data that waits in staging.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use glimpse_base::Timestamp;
use glimpse_model::{
    image::{Image, Location},
    query::{Direction, Filter, ListQuery, MemberFilter, Scope, SortKey, VisibilityFilter},
    status::Status,
};
use glimpse_protocol::reports::usage::{KindRow, ProjectRow, UnlistedImage, Usage};
use glimpse_registry::{Result, View, totals::CopyTotals};

use super::holes::Holes;
use crate::records::holds;

const LISTED: &str = "listed";
const RETAINED: &str = "retained";
const HELD: &str = "held";
const STAGED: &str = "staged";

/// The most projects in a report.
const MAX_PROJECTS: usize = 1000;

/// The most images that a report names.
const MAX_NAMED_IMAGES: usize = 200;

/// How many records are read at once.
const BATCH: usize = 128;

/// Adds the kinds and the projects to the report. `totals` has the recorded copies, and gains those that only a hold
/// keeps at the time `now`.
pub(super) fn add_kinds_and_projects(
    report: &mut Usage,
    totals: &mut CopyTotals,
    view: &View,
    now: Timestamp,
    holes: Option<&Holes>,
) -> Result<()> {
    let mut unlisted = find_held(view, totals, now)?;
    unlisted.extend(find_retained(view)?);
    unlisted.extend(find_staged(view)?);
    unlisted.retain(|image| image.used_bytes > 0);

    let mut projects = BTreeMap::new();
    for (id, usage) in view.usage_by_owner()? {
        if usage.images > 0 {
            let row = ProjectRow {
                images: usage.images,
                used_bytes: usage.live,
                ..ProjectRow::default()
            };
            projects.insert(id, row);
        }
    }
    for image in &unlisted {
        let project = projects.entry(image.project.clone()).or_default();
        let bytes = project
            .unlisted_bytes
            .entry(image.kind.clone())
            .or_default();
        *bytes = bytes.saturating_add(image.project_bytes);
    }

    let [retained, held, staged] = [RETAINED, HELD, STAGED].map(|kind| {
        let images = unlisted.iter().filter(|image| image.kind == kind);
        KindRow {
            kind: kind.to_owned(),
            project_bytes: sum(images.clone().map(|image| image.project_bytes)),
            used_bytes: sum(images.map(|image| image.used_bytes)),
        }
    });
    let in_stores: i128 = totals.values().map(|total| total.bytes).sum();
    let in_stores = u64::try_from(in_stores).unwrap_or(u64::MAX);
    let listed = KindRow {
        kind: LISTED.to_owned(),
        project_bytes: sum(projects.values().map(|project| project.used_bytes)),
        used_bytes: in_stores.saturating_sub(retained.used_bytes.saturating_add(held.used_bytes)),
    };
    report.kinds = vec![listed, retained, held, staged];

    unlisted.sort_by_key(|image| Reverse(image.used_bytes));
    unlisted.truncate(MAX_NAMED_IMAGES);
    report.unlisted = Some(unlisted);

    report.project_count = projects.len();
    report.projects = Vec::from_iter(projects.into_iter().map(|(id, row)| {
        let holes = holes.map(|holes| holes.of_project(id.as_deref()));
        let disk_bytes = holes.map(|holes| size_of_all_kinds(&row).saturating_sub(holes));
        ProjectRow {
            id,
            disk_bytes,
            ..row
        }
    }));
    report
        .projects
        .sort_by_cached_key(|row| Reverse(row.disk_bytes.unwrap_or(size_of_all_kinds(row))));
    report.projects.truncate(MAX_PROJECTS);
    Ok(())
}

fn size_of_all_kinds(project: &ProjectRow) -> u64 {
    let unlisted = project.unlisted_bytes.values().copied();
    sum(unlisted.chain([project.used_bytes]))
}

/// Sizes can come from clients, so the sum must not overflow.
fn sum(sizes: impl Iterator<Item = u64>) -> u64 {
    sizes.fold(0, u64::saturating_add)
}

/// Returns the size of data at `locations` once for each store, and with all copies.
fn measure(size: u64, locations: &[Location]) -> (u64, u64) {
    let stores = BTreeSet::from_iter(locations.iter().map(|at| &at.store)).len();
    let copies = locations.iter().flat_map(Location::all_holders).count();
    (
        size.saturating_mul(stores as u64),
        size.saturating_mul(copies as u64),
    )
}

fn describe(image: &Image, kind: &str, (project_bytes, used_bytes): (u64, u64)) -> UnlistedImage {
    UnlistedImage {
        id: image.id.to_string(),
        name: image.attributes.name.clone(),
        kind: kind.to_owned(),
        project: image.attributes.owner.clone(),
        project_bytes,
        used_bytes,
    }
}

/// Finds the held images that have no record any more, and adds their copies to `totals`. Their owner is no longer
/// known, so each counts for one of the projects that hold it.
fn find_held(view: &View, totals: &mut CopyTotals, now: Timestamp) -> Result<Vec<UnlistedImage>> {
    let mut found = Vec::new();
    for held in holds::held_images(view, now)? {
        if held.status != Status::Deleted {
            continue;
        }
        let locations = view.copies_pending_deletion(held.id)?;
        for location in &locations {
            for holder in location.all_holders() {
                let key = (location.store.clone(), holder.map(str::to_owned));
                let total = totals.entry(key).or_default();
                total.copies += 1;
                total.bytes += i128::from(held.size);
            }
        }

        let (project_bytes, used_bytes) = measure(held.size, &locations);
        found.push(UnlistedImage {
            id: held.id.to_string(),
            name: None,
            kind: HELD.to_owned(),
            project: held.projects.first().cloned(),
            project_bytes,
            used_bytes,
        });
    }
    Ok(found)
}

fn find_retained(view: &View) -> Result<Vec<UnlistedImage>> {
    let mut found = Vec::new();
    let mut row = 0;
    loop {
        let images = view.pending_delete_images_from(row, Timestamp(u64::MAX), BATCH)?;
        for image in &images {
            let sizes = measure(image.size.unwrap_or(0), &image.locations);
            found.push(describe(image, RETAINED, sizes));
        }
        match images.last().and_then(|last| last.row.checked_add(1)) {
            Some(next) => row = next,
            None => return Ok(found),
        }
    }
}

fn find_staged(view: &View) -> Result<Vec<UnlistedImage>> {
    let mut found = Vec::new();
    for hidden in [false, true] {
        let mut query = ListQuery {
            scope: Scope::Admin { project: None },
            visibility: VisibilityFilter::All,
            member: MemberFilter::All,
            hidden,
            filters: vec![Filter::Status(vec![Status::Uploading, Status::Importing])],
            sort: vec![(SortKey::CreatedAt, Direction::Ascending)],
            marker: None,
            limit: BATCH,
            weight: usize::MAX,
        };
        loop {
            let images = view.list(&query)?;
            let Some(last) = images.last() else { break };
            query.marker = Some(last.id);
            for image in &images {
                if let Some(staged) = image
                    .import
                    .as_ref()
                    .and_then(|import| import.staged.as_ref())
                {
                    let size = staged.manifest.length;
                    found.push(describe(image, STAGED, (size, size)));
                }
            }
        }
    }
    Ok(found)
}
