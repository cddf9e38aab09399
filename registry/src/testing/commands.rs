//! Generates commands for tests, including random ones that are often, but not always, valid.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Attributes, Location, ManifestRef, MemberStatus, UploadId, Visibility},
    status::Status,
};
use rand::{RngExt as _, rngs::StdRng};

use super::{SECOND, image_id, metadefs::random_metadef_command, pick};
use crate::command::{Command, ImageData, UploadedData};

/// The projects that own the test images.
pub const PROJECTS: [&str; 4] = ["p", "q", "r", ""];

pub(super) const NAMES: [&str; 6] = ["", "a", "a\0", "aa", "b", "\u{e9}"];

pub(super) const STATUSES: [MemberStatus; 3] = [
    MemberStatus::Pending,
    MemberStatus::Accepted,
    MemberStatus::Rejected,
];

pub(super) const VISIBILITIES: [Visibility; 4] = [
    Visibility::Public,
    Visibility::Community,
    Visibility::Shared,
    Visibility::Private,
];

pub(super) fn long_text(text: &str) -> String {
    text.repeat(300)
}

fn pick_optional(rng: &mut StdRng, all: &[&str]) -> Option<String> {
    rng.random_bool(0.8).then(|| (*pick(rng, all)).to_owned())
}

/// Returns the attributes of a shared image of project `p` that is ready for an upload.
pub fn attributes() -> Attributes {
    Attributes {
        name: Some("n".to_owned()),
        visibility: Visibility::Shared,
        protected: false,
        os_hidden: false,
        owner: Some("p".to_owned()),
        disk_format: Some("raw".to_owned()),
        container_format: Some("bare".to_owned()),
        min_disk: 0,
        min_ram: 0,
        tags: BTreeSet::new(),
        properties: BTreeMap::new(),
    }
}

/// Returns a command that begins an upload.
pub fn begin(
    id: u128,
    upload: u128,
    reserve: u64,
    quota: Option<u64>,
    lease_until: Timestamp,
) -> Command {
    Command::BeginUpload {
        id: image_id(id),
        upload: UploadId(upload),
        node: 1,
        incarnation: 7,
        store: "local".to_owned(),
        reserve,
        quota,
        lease_until,
    }
}

/// Returns a command that finishes an upload.
pub fn finish(id: u128, upload: u128, size: u64, quota: Option<u64>) -> Command {
    Command::FinishUpload {
        id: image_id(id),
        upload: UploadId(upload),
        data: UploadedData {
            size,
            virtual_size: size.is_multiple_of(3).then_some(size * 2),
            checksum: format!("{:032x}", size % 5),
            os_hash_algo: "sha512".to_owned(),
            os_hash_value: format!("{size:0128x}"),
            manifest: ManifestRef {
                name: [3; 32],
                length: size,
                chunk_size: 1 << 20,
            },
            location: Location {
                url: format!("file:///images/{id}"),
                store: "local".to_owned(),
                metadata: BTreeMap::new(),
            },
        },
        quota,
    }
}

/// Returns random image attributes.
pub fn random_attributes(rng: &mut StdRng) -> Attributes {
    let mut properties = BTreeMap::new();
    for name in ["os", "arch", "a\0"] {
        if rng.random_bool(0.5) {
            let value = pick(rng, &["x", "y", "x\0", "z"]);
            let value = if rng.random_bool(0.1) {
                long_text(value)
            } else {
                (*value).to_owned()
            };
            properties.insert(name.to_owned(), rng.random_bool(0.9).then_some(value));
        }
    }
    Attributes {
        name: pick_optional(rng, &NAMES),
        visibility: *pick(rng, &VISIBILITIES),
        protected: rng.random_bool(0.1),
        os_hidden: rng.random_bool(0.1),
        owner: pick_optional(rng, &PROJECTS),
        disk_format: pick_optional(rng, &["raw", "qcow2", "vmdk"]),
        container_format: pick_optional(rng, &["bare", "ovf"]),
        min_disk: rng.random_range(0..4),
        min_ram: if rng.random_bool(0.5) {
            0
        } else {
            rng.random_range(0..2048)
        },
        tags: pick_some(rng, &["t", "u", "v"], 0.3)
            .into_iter()
            .map(str::to_owned)
            .collect(),
        properties,
    }
}

/// Returns a random data description with up to two locations, drawn from a small set of URLs.
fn random_data(rng: &mut StdRng) -> ImageData {
    let count = rng.random_range(0..3);
    let locations: Vec<_> = (0..count)
        .map(|_| {
            let url = format!("http://h/{}", rng.random_range(0..4));
            Location {
                url,
                store: "web".to_owned(),
                metadata: BTreeMap::new(),
            }
        })
        .collect();
    ImageData {
        status: *pick(
            rng,
            &[
                Status::Queued,
                Status::Importing,
                Status::Active,
                Status::Saving,
            ],
        ),
        size: Some(rng.random_range(0..2000)),
        checksum: None,
        os_hash_algo: None,
        os_hash_value: None,
        locations,
        manifest: None,
    }
}

/// Picks each of `items` with the given probability.
fn pick_some<T: Copy>(rng: &mut StdRng, items: &[T], probability: f64) -> Vec<T> {
    let mut picked = Vec::new();
    for item in items {
        if rng.random_bool(probability) {
            picked.push(*item);
        }
    }
    picked
}

/// Returns a random command that is often valid. `known` returns the current version and upload id of an existing
/// image.
pub fn random_command(
    rng: &mut StdRng,
    ids: u128,
    now: u64,
    known: impl Fn(ImageId) -> Option<(u64, Option<UploadId>)>,
    pending: &[u64],
) -> Command {
    let number = rng.random_range(0..ids);
    let id = image_id(number);
    let (version, upload) = known(id).unwrap_or_default();
    let upload = match upload {
        Some(upload) if rng.random_bool(0.9) => upload,
        _ => UploadId(rng.random_range(0..1000)),
    };
    let quota = rng.random_bool(0.5).then(|| rng.random_range(0..5000));
    let few = rng.random_bool(0.5).then(|| rng.random_range(0..4));
    let lease_until = Timestamp(now + rng.random_range(0..20 * SECOND));
    let member = (*pick(rng, &PROJECTS)).to_owned();
    let tag = (*pick(rng, &["t", "u", "v"])).to_owned();
    match rng.random_range(0..26) {
        24 => Command::DelayDelete { id, expected: None },
        25 => Command::RestoreImage { id },
        20..24 => Command::Metadef(random_metadef_command(rng)),
        0..5 => Command::CreateImage {
            id,
            attributes: random_attributes(rng),
        },
        5..7 => Command::UpdateImage {
            id,
            expected: if rng.random_bool(0.9) { version } else { 1 },
            attributes: random_attributes(rng),
        },
        7 => Command::DeleteImage {
            id,
            expected: match rng.random_range(0..3) {
                0 => None,
                1 => Some(version),
                _ => Some(2),
            },
        },
        8 => Command::SetStatus {
            id,
            to: *pick(rng, &[Status::Active, Status::Deactivated, Status::Queued]),
        },
        9 => Command::AddTag {
            id,
            tag,
            quota: few,
        },
        10 => Command::RemoveTag { id, tag },
        11 | 12 => Command::AddMember {
            id,
            member,
            quota: few,
        },
        13 => Command::SetMemberStatus {
            id,
            member,
            status: *pick(rng, &STATUSES),
        },
        14 => Command::RemoveMember { id, member },
        15 | 16 => begin(
            number,
            rng.random_range(0..1000),
            rng.random_range(0..1000),
            quota,
            lease_until,
        ),
        17 => Command::ExtendUpload {
            id,
            upload,
            reserve: rng.random_range(0..2000),
            quota,
            lease_until,
        },
        18 => match rng.random_range(0..13) {
            10.. => Command::SetData {
                id,
                expected: if rng.random_bool(0.9) { version } else { 1 },
                attributes: random_attributes(rng),
                data: random_data(rng),
                quota,
            },
            0..7 => finish(number, upload.0, rng.random_range(0..2000), quota),
            7 => Command::CondemnUpload {
                id,
                upload,
                lease_seen: lease_until,
            },
            _ => Command::AbortUpload { id, upload },
        },
        _ => Command::DataReaped {
            sequences: pick_some(rng, pending, 0.5),
        },
    }
}
