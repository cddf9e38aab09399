//! Makes and uploads the images of a sequence, and keeps what the test knows about each.

use std::{fs::File, io, sync::Arc};

use bytes::Bytes;
use glimpse_tests::{Persona, Random};
use serde_json::json;
use tokio::task::{JoinHandle, spawn_blocking};

use super::plan::{Format, HOSTS, ImagePlan};
use crate::{
    gateway::{CHUNKS, Site},
    host::MIB,
    qcow2::to_qcow2,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Active,
    Deactivated,
    /// Also the status of an image that a restored backup does not have.
    Deleted,
}

pub(super) struct Image {
    pub(super) id: String,
    pub(super) plan: ImagePlan,
    pub(super) disk: Bytes,
    pub(super) status: Status,
    /// A restore has undone the image's deletion, but cannot bring back data that was removed.
    pub(super) may_lack_data: bool,
    /// A restore may have brought back a hold that the host had released. Such a hold can only expire.
    pub(super) has_restored_hold: bool,
    /// The entry that the guest has open.
    pub(super) file: Option<Arc<File>>,
    /// The reads that are waiting, with their offsets.
    pub(super) reads: Vec<(usize, JoinHandle<io::Result<Vec<u8>>>)>,
}

impl Image {
    pub(super) async fn upload(site: &Site, plan: ImagePlan, random: &mut Random) -> Self {
        let disk = compressible_disk(random);
        let raw = disk.clone();
        let data = spawn_blocking(move || encode(raw, plan.format));
        let data = data.await.unwrap();

        let id = site
            .admin
            .create_queued(json!({
                "disk_format": if plan.format == Format::Raw { "raw" } else { "qcow2" },
                "visibility": plan.visibility,
                "owner": if plan.is_own { HOSTS } else { "tenant" },
            }))
            .await;
        if plan.is_damaged_behind_glance {
            site.gateway.lock().damaged.insert(id.clone());
        }
        if plan.is_hold_refused {
            site.gateway.lock().without_hold.insert(id.clone());
        }
        if plan.visibility == "shared" && !plan.is_own {
            site.admin.share(&id, HOSTS).await.expect(200);
            let member = site.host.upstream.client_of(&Persona::member(HOSTS));
            let accepted = member.set_member_status(&id, HOSTS, "accepted").await;
            accepted.expect(200);
        }
        site.admin.upload(&id, data).await.expect(204);

        Self {
            id,
            plan,
            disk,
            status: Status::Active,
            may_lack_data: false,
            has_restored_hold: false,
            file: None,
            reads: Vec::new(),
        }
    }
}

/// Returns a disk whose chunks all differ. It compresses to three quarters, and then still has several chunks.
fn compressible_disk(random: &mut Random) -> Bytes {
    let mut disk = Vec::new();
    for _ in 0..CHUNKS {
        // Each block is longer than the window of qcow2's compression, so that only its zeros compress.
        let mut block = random.bytes(6 << 10).to_vec();
        block.resize(8 << 10, 0);
        disk.extend_from_slice(&block.repeat(MIB / block.len()));
    }
    disk.into()
}

fn encode(disk: Bytes, format: Format) -> Bytes {
    match format {
        Format::Raw => disk,
        Format::Qcow2 => to_qcow2(&disk, "-q"),
        Format::Compressed => to_qcow2(&disk, "-c"),
        Format::DamagedCluster => damage_last_cluster(to_qcow2(&disk, "-c").to_vec()),
    }
}

/// Gives the compressed stream of the disk's last cluster of 64 KiB an invalid block type.
fn damage_last_cluster(mut image: Vec<u8>) -> Bytes {
    let number_at = |offset: usize| u64::from_be_bytes(*image[offset..].first_chunk().unwrap());
    let l1_table = number_at(40) as usize;
    let l2_table = number_at(l1_table) as u32 as usize;
    let entry = number_at(l2_table + (CHUNKS * MIB / (64 << 10) - 1) * 8);
    assert_eq!(entry >> 62, 1, "the cluster is not compressed");

    image[entry as u32 as usize] = 0xff;
    image.into()
}
