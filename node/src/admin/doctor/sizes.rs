//! Finds raw snapshots and volume images that may hold only the end of their disk.
//!
//! Nova and Cinder repeat a failed upload without rewinding the file. The hashes of such an image match the part that
//! was stored, so only its size can reveal the loss. The rule is the one that a new upload must pass. This check reads no
//! data, which could show that a disk has its start after all, so its findings are warnings.

use glimpse_data::upload::expected_disk;
use glimpse_format::ExpectedDisk;
use glimpse_model::{
    image::{Image, Visibility},
    status::Status,
};
use glimpse_registry::{Registry, Result, View};
use glimpse_workers::{Finding, Report};

/// The tag with which an operator or owner says that an image is intact.
const VERIFIED_TAG: &str = "size-verified";
const REMEDY: &str = "save the disk again and deactivate the image, or tag it size-verified if it is intact; see \
    \"Incomplete snapshots\" in docs/monitoring.md";

/// The number of records that are read before other tasks get their turn.
const PAGE: usize = 256;

/// Why the size of an image is implausible.
enum Doubt {
    /// The record says what size to expect.
    Strong(String),
    /// The record does not show where the image came from.
    Weak(String),
}

/// Weak doubts also fit many ordinary images, so they are listed only with `include_weak`, and last, so that they cannot
/// push the others out of the report.
pub(super) async fn diagnose(registry: &Registry, include_weak: bool) -> Result<Vec<Finding>> {
    let mut strong = Vec::new();
    let mut weak = Vec::new();
    let mut next_row = Some(0);

    while let Some(row) = next_row
        && strong.len() < Report::MOST_FINDINGS
    {
        let page = registry.read_local().images_from(row, PAGE)?;
        next_row = page.last().and_then(|image| image.row.checked_add(1));
        for image in page {
            let doubt = find_doubt(&image, &registry.read_local())?;
            let (list, problem) = match doubt {
                Some(Doubt::Strong(problem)) => (&mut strong, problem),
                Some(Doubt::Weak(problem)) if include_weak => (&mut weak, problem),
                Some(Doubt::Weak(_)) | None => continue,
            };
            if list.len() < Report::MOST_FINDINGS {
                list.push(Finding::for_image(image.id, problem, REMEDY));
            }
        }
        tokio::task::yield_now().await;
    }

    strong.append(&mut weak);
    Ok(strong)
}

/// Returns true for an active image that an upload may have damaged, and that nobody has verified.
fn needs_check(image: &Image) -> bool {
    // Every upload records a hash. A snapshot on Ceph is added as a location, and often has none.
    let has_hash = image.checksum.is_some() || image.os_hash_value.is_some();
    image.status == Status::Active && has_hash && !image.attributes.tags.contains(VERIFIED_TAG)
}

fn find_doubt(image: &Image, view: &View) -> Result<Option<Doubt>> {
    if !needs_check(image) {
        return Ok(None);
    }
    let (Some(size), Some(expected)) = (image.size, expected_disk::from_record(image, view)?)
    else {
        return Ok(None);
    };

    if let Some(problem) = expected.find_size_problem(size) {
        return Ok(Some(Doubt::Strong(problem)));
    }
    if expected != ExpectedDisk::Raw || !may_be_unmarked_disk(image) {
        return Ok(None);
    }
    let problem = ExpectedDisk::PossibleVolume.find_size_problem(size);
    Ok(problem.map(|problem| {
        Doubt::Weak(format!(
            "{problem}; it is incomplete if it was made from a volume"
        ))
    }))
}

/// Returns false if the record shows that the image is not an upload from Cinder, which sets no `min_disk` and by
/// default makes a private image.
fn may_be_unmarked_disk(image: &Image) -> bool {
    let attributes = &image.attributes;
    // The `openstack` client records the name of what it uploads. A volume inherits that of the image it began as.
    let uploaded_name = attributes
        .properties
        .get("owner_specified.openstack.object");
    let uploaded_name = uploaded_name.and_then(|object| object.as_deref()?.strip_prefix("images/"));
    let is_uploaded_file = uploaded_name.is_some() && uploaded_name == attributes.name.as_deref();

    attributes.min_disk == 0 && attributes.visibility != Visibility::Public && !is_uploaded_file
}
