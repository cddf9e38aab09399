//! The report on used and free space.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The response to `GET /usage`. `docs/reference/usage.md` explains the figures.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Usage {
    pub images: u64,
    pub used_bytes: u64,
    /// What `used_bytes` take on disk, without holes. `None` means unknown.
    pub disk_bytes: Option<u64>,
    pub missing_nodes: Vec<String>,
    pub stores: Vec<SpaceRow>,
    pub nodes: Vec<SpaceRow>,
    pub projects: Vec<ProjectRow>,
    pub project_count: usize,
    /// The known quotas, by project ID.
    pub quotas: Option<BTreeMap<String, Quota>>,
    /// The raw copies of qcow2 images in Ceph, by store. They count towards no project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_copies: Option<BTreeMap<String, RawCopies>>,
    /// What the pool of each RBD store holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pools: Option<Vec<PoolRow>>,
    /// All image data, by kind: `listed`, `retained`, `held` and `staged`.
    pub kinds: Vec<KindRow>,
    /// The largest images whose data is of another kind than `listed`.
    pub unlisted: Option<Vec<UnlistedImage>>,
}

/// The image data of one kind.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KindRow {
    pub kind: String,
    /// The size as projects count it, once for each store.
    pub project_bytes: u64,
    /// The size of all copies.
    pub used_bytes: u64,
}

/// An image whose data takes space that no list of images shows.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnlistedImage {
    pub id: String,
    pub name: Option<String>,
    pub kind: String,
    pub project: Option<String>,
    pub project_bytes: u64,
    pub used_bytes: u64,
}

/// The raw copies in one store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RawCopies {
    pub copies: u64,
    pub used_bytes: u64,
}

/// One kind of content of an RBD store's pool. `None` means unknown.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PoolRow {
    pub store: String,
    /// `images`, `raw_copies` or `trash`. The bytes of `images` are all that the other two leave.
    pub content: String,
    pub count: Option<u64>,
    pub used_bytes: Option<u64>,
}

/// The response to `GET /usage/{image}`. `None` means unknown, unless a field says otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImageUsage {
    pub id: String,
    /// `deleted` if the image has no record any more.
    pub status: String,
    /// The size in the image's record.
    pub size: Option<u64>,
    /// The sum over `objects`.
    pub used_bytes: Option<u64>,
    pub objects: Vec<ObjectUsage>,
    /// The RBD stores that did not respond, so that `objects` may be incomplete.
    pub missing_stores: Vec<String>,
    /// When the whole image was last downloaded under `/raw`, in Unix seconds. `None` means never.
    pub raw_download_at: Option<u64>,
    /// The same for downloads by services on the ordinary endpoint.
    pub service_download_at: Option<u64>,
}

/// One object that holds an image's data. `None` means unknown, unless a field says otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ObjectUsage {
    /// `data`, `raw_copy` or `trash`.
    pub kind: String,
    pub store: String,
    /// The node whose own directory has the object, if any.
    pub node: Option<String>,
    /// The name of the RBD image, if the object is one.
    pub rbd_name: Option<String>,
    pub used_bytes: Option<u64>,
    pub clone_count: Option<usize>,
    /// The first clones in alphabetical order, each as `POOL/NAME`.
    pub clones: Vec<String>,
}

/// A store, or one node's part of a store. `None` means unknown.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SpaceRow {
    pub name: String,
    /// The store, if `name` is that of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    pub copies: u64,
    pub used_bytes: u64,
    /// What `used_bytes` take on disk, without holes.
    pub disk_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    /// The total size of the new images whose copies fit into the free space. Only a whole store has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uploadable_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
    pub growth_bytes_per_day: Option<i64>,
    pub full_at: Option<u64>,
    /// Whether `full_at` is near enough for a warning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_full_soon: Option<bool>,
}

/// The images of one owner.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ProjectRow {
    pub id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub images: u64,
    pub used_bytes: u64,
    /// What `used_bytes` and `unlisted_bytes` take on disk, without the holes in files. `None` means unknown.
    pub disk_bytes: Option<u64>,
    /// The project's data that is not in `used_bytes`, by kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unlisted_bytes: BTreeMap<String, u64>,
}

/// The limits of one project. `None` means unlimited.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Quota {
    pub bytes: Option<u64>,
    pub images: Option<u64>,
}
