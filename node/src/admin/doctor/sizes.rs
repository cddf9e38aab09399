//! Finds raw snapshots and volume images that may hold only the end of their disk.
//!
//! Nova and Cinder repeat a failed upload without rewinding the file. The hashes of such an image match the part that
//! was stored, so only its size can reveal the loss. A size proves nothing, so these findings are warnings.

use glimpse_model::{
    image::{Image, Visibility},
    status::Status,
};
use glimpse_registry::{Registry, Result};
use glimpse_workers::{Finding, Report};

/// The tag with which an operator or owner says that an image is intact.
const VERIFIED_TAG: &str = "size-verified";
const REMEDY: &str = "save the disk again and deactivate the image, or tag it size-verified if it is intact; see \
    \"Incomplete snapshots\" in docs/monitoring.md";

/// The number of records that are read before other tasks get their turn.
const PAGE: usize = 256;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Nova and Cinder read a disk in multiples of this size, so what a retry lacks is one too.
const CLIENT_PIECE: u64 = 64 << 10;
/// How much larger than its nominal size a disk may be, which leaves room for a LUKS header.
const MAX_OVERHEAD: u64 = 16 * MIB;

/// Why the size of an image is implausible.
enum Doubt {
    /// The record says what size to expect.
    Strong(String),
    /// The record does not show where the image came from.
    Weak(String),
}

/// Reads each record at most once. Weak doubts also fit many ordinary images, so they are listed only with
/// `include_weak`, and last, so that they cannot push the others out of the report.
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
            let (list, problem) = match find_doubt(&image) {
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

/// Returns true for an active raw disk that an upload may have damaged, and that nobody has verified.
fn needs_check(image: &Image) -> bool {
    let attributes = &image.attributes;
    let container = attributes.container_format.as_deref().unwrap_or_default();
    // Every upload records a hash. A snapshot on Ceph is added as a location, and often has none.
    let has_hash = image.checksum.is_some() || image.os_hash_value.is_some();

    image.status == Status::Active
        && attributes.disk_format.as_deref() == Some("raw")
        && glimpse_format::is_plain_disk("raw", container)
        && has_hash
        && !attributes.tags.contains(VERIFIED_TAG)
        // The snapshot of a volume-backed server has no data.
        && !attributes.properties.contains_key("block_device_mapping")
}

fn find_doubt(image: &Image) -> Option<Doubt> {
    let size = image.size.filter(|_| needs_check(image))?;
    if size == 0 {
        return Some(Doubt::Strong("is empty".to_owned()));
    }

    // Nova sets `min_disk` to at least the flavor's root disk. It is 0 if the disk has the size of the server's image.
    let properties = &image.attributes.properties;
    let min_disk = u64::from(image.attributes.min_disk);
    let is_sized_snapshot = properties.contains_key("instance_uuid") && min_disk > 0;
    if is_sized_snapshot && size < min_disk * GIB {
        return Some(Doubt::Strong(format!(
            "is a snapshot of {size} bytes, which is less than its min_disk of {min_disk} GiB"
        )));
    }

    // Cinder records no size. It marks encrypted volumes, and its older versions copy `signature_verified`.
    let is_volume = properties.contains_key("cinder_encryption_key_id")
        || properties.contains_key("signature_verified");
    let is_whole_gib = size >= GIB && size % GIB <= MAX_OVERHEAD;
    if is_sized_snapshot || is_volume {
        let kind = if is_volume { "volume" } else { "snapshot" };
        return (!is_whole_gib).then(|| {
            Doubt::Strong(format!(
                "is a {kind} of {size} bytes, which is not a whole number of GiB"
            ))
        });
    }

    let is_whole_pieces = size.is_multiple_of(CLIENT_PIECE);
    (!is_whole_gib && is_whole_pieces && may_be_unmarked_disk(image)).then(|| {
        Doubt::Weak(format!(
            "has {size} bytes, which is not a whole number of GiB; it is incomplete if it was made from a volume"
        ))
    })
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
