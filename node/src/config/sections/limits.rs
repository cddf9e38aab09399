//! `[limits]`: every bound on what callers may have, send and take.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::{LimitsKeystoneConfig, values};

/// `[limits]`; counts of `None` are unlimited.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Bytes of one image at most.
    #[serde(with = "values::size")]
    pub image_size_cap: u64,
    /// Members of an image.
    #[serde(with = "values::quota")]
    pub image_member_quota: Option<u64>,
    /// Custom properties of an image.
    #[serde(with = "values::quota")]
    pub image_property_quota: Option<u64>,
    /// Bytes of the value of one custom property.
    #[serde(rename = "image_property_size", with = "values::size")]
    pub image_property_bytes: usize,
    /// Bytes of all custom properties of an image, names and values.
    #[serde(rename = "image_properties_size", with = "values::size")]
    pub image_properties_bytes: usize,
    /// Tags of an image.
    #[serde(with = "values::quota")]
    pub image_tag_quota: Option<u64>,
    /// Locations of an image.
    #[serde(with = "values::quota")]
    pub image_location_quota: Option<u64>,
    /// Bytes of one owner; `None`: off.
    #[serde(with = "values::size_or_off")]
    pub user_storage_quota: Option<u64>,
    /// Take the limits of projects from the identity service, instead of `user_storage_quota`.
    pub unified: bool,
    /// How long they are remembered.
    #[serde(with = "values::duration_or_zero")]
    pub unified_cache_time: Duration,
    /// `[limits.keystone]`
    pub keystone: LimitsKeystoneConfig,
    /// Images that one project may make per minute; 0: any.
    pub create_rate: u32,
    /// Images that it may make at once after a rest.
    pub create_burst: u32,
    /// Namespaces of metadata definitions.
    pub metadef_namespaces: u64,
    /// Types of resources that they are associated with.
    pub metadef_resource_types: u64,
    /// Definitions in one namespace.
    pub metadef_definitions: u64,
    /// Bytes of the definitions in one namespace, names and bodies.
    #[serde(with = "values::size")]
    pub metadef_namespace_size: u64,
    /// Largest page.
    pub api_limit_max: usize,
    /// Page without `limit=`.
    pub limit_param_default: usize,
    /// Bytes of images after which a page ends, with a link to the next.
    #[serde(rename = "page_size", with = "values::size")]
    pub page_bytes: usize,
    /// Longest request id.
    pub max_request_id_length: usize,
    /// Bytes of a JSON body.
    #[serde(rename = "json_body", with = "values::size")]
    pub json_body_bytes: usize,
    /// A JSON body that is not complete after so long is given up.
    #[serde(with = "values::duration")]
    pub json_timeout: Duration,
    /// Bytes of all JSON bodies that are read and all answers that are not taken yet; small ones do
    /// not count.
    #[serde(with = "values::size")]
    pub json_memory: usize,
    /// Listings at once that sort, or filter by number or time.
    pub concurrent_pages: usize,
    /// How long such a listing, or a PATCH to an image that others change, waits for its turn.
    #[serde(with = "values::duration")]
    pub turn_timeout: Duration,
    /// How old an answer may be that a caller lets be old (`Cache-Control: max-stale`); 0: none may.
    #[serde(with = "values::duration_or_zero")]
    pub max_staleness: Duration,
    /// Uploads at once.
    pub concurrent_uploads: usize,
    /// Uploads of one project at once; 0: only the bound on all.
    pub concurrent_uploads_per_project: usize,
    /// Downloads at once.
    pub concurrent_downloads: usize,
    /// Downloads of one project at once; 0: only the bound on all.
    pub concurrent_downloads_per_project: usize,
    /// No download is begun while work waits longer for a processor; 0: however long.
    #[serde(with = "values::duration_or_zero")]
    pub max_lateness: Duration,
    /// An upload that brings no byte for so long is cut.
    #[serde(with = "values::duration")]
    pub upload_idle_timeout: Duration,
    /// Bytes per second that an upload must bring, averaged over `upload_idle_timeout`; 0: any.
    #[serde(with = "values::size")]
    pub upload_min_rate: u64,
    /// Bytes of one upload in memory, between client and store.
    #[serde(with = "values::size")]
    pub upload_window: usize,
    /// Bytes of a refused upload that are still read, so that the client sees the answer,
    #[serde(with = "values::size")]
    pub upload_drain_size: u64,
    /// and for how long.
    #[serde(with = "values::duration")]
    pub upload_drain_timeout: Duration,
    /// An upload's lease, renewed by thirds.
    #[serde(with = "values::duration")]
    pub upload_lease: Duration,
    /// Steps in which an upload of unknown size reserves quota, bytes.
    #[serde(with = "values::size")]
    pub reserve_step: u64,
    /// Uploads in parts that are open at once.
    pub resumable_uploads: usize,
    /// One that nobody goes on with is kept for so long; then its data goes.
    #[serde(with = "values::duration")]
    pub resumable_max_age: Duration,
    /// Bytes of a part that is not the last, at least.
    #[serde(with = "values::size")]
    pub resumable_min_append: u64,
    /// Bytes that one request of such an upload may bring.
    #[serde(with = "values::size")]
    pub resumable_max_append: u64,
    /// Connections to the API at once; one more is answered 503.
    pub connections: usize,
    /// Connections of one address (IPv6: of one /64) at once; one more is answered 503. 0: as many
    /// as there are.
    pub connections_per_peer: usize,
    /// Bytes of a request head; more is 431.
    #[serde(rename = "header_size", with = "values::size")]
    pub header_bytes: usize,
    /// A connection whose next request head is not complete after so long is closed; so is one
    /// that idles between requests.
    #[serde(with = "values::duration")]
    pub header_timeout: Duration,
    /// A client that takes no byte of an answer for so long is cut.
    #[serde(with = "values::duration")]
    pub slow_client_timeout: Duration,
    /// What running transfers get to end when the node is told to stop.
    #[serde(with = "values::duration")]
    pub drain_timeout: Duration,
    /// What connections without a request get for one more when the node is told to stop.
    #[serde(with = "values::duration")]
    pub idle_grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            image_size_cap: 1 << 40,
            image_member_quota: Some(128),
            image_property_quota: Some(128),
            image_property_bytes: 65_535,
            image_properties_bytes: 1 << 20,
            image_tag_quota: Some(128),
            image_location_quota: Some(10),
            user_storage_quota: None,
            unified: false,
            unified_cache_time: Duration::from_secs(60),
            keystone: LimitsKeystoneConfig::default(),
            create_rate: 0,
            create_burst: 100,
            metadef_namespaces: 1000,
            metadef_resource_types: 1000,
            metadef_definitions: 1000,
            metadef_namespace_size: 1 << 20,
            api_limit_max: 1000,
            limit_param_default: 25,
            page_bytes: 4 << 20,
            max_request_id_length: 64,
            json_body_bytes: 1 << 20,
            json_timeout: Duration::from_secs(30),
            json_memory: 256 << 20,
            concurrent_pages: 8,
            turn_timeout: Duration::from_secs(5),
            max_staleness: Duration::from_secs(600),
            concurrent_uploads: 64,
            concurrent_uploads_per_project: 32,
            concurrent_downloads: 1024,
            concurrent_downloads_per_project: 512,
            max_lateness: Duration::from_secs(1),
            upload_idle_timeout: Duration::from_secs(60),
            upload_min_rate: 1 << 10,
            upload_window: crate::data::pipeline::WINDOW,
            upload_drain_size: 64 << 20,
            upload_drain_timeout: Duration::from_secs(5),
            upload_lease: Duration::from_secs(300),
            reserve_step: 64 << 20,
            resumable_uploads: 1024,
            resumable_max_age: Duration::from_secs(24 * 3600),
            resumable_min_append: 0,
            resumable_max_append: 1 << 40,
            connections: 4096,
            connections_per_peer: 2048,
            header_bytes: 32 << 10,
            header_timeout: Duration::from_secs(15),
            slow_client_timeout: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(30),
            idle_grace: Duration::from_secs(1),
        }
    }
}
