//! `[limits]`: quotas, size limits, concurrency limits and timeouts for API callers.

use std::time::Duration;

use glimpse_host::values;
use glimpse_protocol::{attribute, list_query::PageLimits};
use serde::{Deserialize, Serialize};

use crate::LimitsKeystoneConfig;

/// `[limits]`. A quota of `None` means unlimited.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Maximum size of an image, in bytes.
    #[serde(with = "values::size")]
    pub image_size_cap: u64,
    /// Maximum number of members per image.
    #[serde(with = "values::quota")]
    pub image_member_quota: Option<u64>,
    /// Maximum number of custom properties per image.
    #[serde(with = "values::quota")]
    pub image_property_quota: Option<u64>,
    /// Maximum size of one custom property's value, in bytes.
    #[serde(rename = "image_property_size", with = "values::size")]
    pub image_property_bytes: usize,
    /// Maximum total size of an image's custom properties, names and values, in bytes.
    #[serde(rename = "image_properties_size", with = "values::size")]
    pub image_properties_bytes: usize,
    /// Maximum number of tags per image.
    #[serde(with = "values::quota")]
    pub image_tag_quota: Option<u64>,
    /// Maximum number of locations per image.
    #[serde(with = "values::quota")]
    pub image_location_quota: Option<u64>,
    /// Storage quota per owner, in bytes. `None` means unlimited.
    #[serde(with = "values::size_or_off")]
    pub user_storage_quota: Option<u64>,
    /// Use Keystone's unified limits for projects instead of `user_storage_quota`.
    pub unified: bool,
    /// How long unified limits are cached.
    #[serde(with = "values::duration_or_zero")]
    pub unified_cache_time: Duration,
    /// The `[limits.keystone]` section of the configuration: per-project quotas that are read from Keystone.
    pub keystone: LimitsKeystoneConfig,
    /// Maximum number of images that a project may create per minute. 0 means unlimited.
    pub create_rate: u32,
    /// Number of images that a previously idle project may create in a burst before `create_rate` applies.
    pub create_burst: u32,
    /// Maximum number of metadata definition namespaces.
    pub metadef_namespaces: u64,
    /// Maximum number of resource types for metadata definitions.
    pub metadef_resource_types: u64,
    /// Maximum number of definitions per namespace.
    pub metadef_definitions: u64,
    /// Maximum total size of a namespace's definitions, names and bodies, in bytes.
    #[serde(with = "values::size")]
    pub metadef_namespace_size: u64,
    /// Maximum number of items per page.
    pub api_limit_max: usize,
    /// Number of items per page if the request has no `limit=`.
    pub limit_param_default: usize,
    /// Size in bytes after which a page of images ends early, with a link to the next page.
    #[serde(rename = "page_size", with = "values::size")]
    pub page_bytes: usize,
    /// Maximum length of a client-supplied request ID.
    pub max_request_id_length: usize,
    /// Maximum size of a JSON request body, in bytes.
    #[serde(rename = "json_body", with = "values::size")]
    pub json_body_bytes: usize,
    /// Timeout for receiving a complete JSON request body.
    #[serde(with = "values::duration")]
    pub json_timeout: Duration,
    /// Bytes of memory for all JSON request bodies being received and all JSON responses that clients have not read
    /// yet. Small bodies and responses are not counted.
    #[serde(with = "values::size")]
    pub json_memory: usize,
    /// Maximum number of concurrent image list requests that sort, or that filter by a number or a time.
    pub concurrent_pages: usize,
    /// How long a list request may wait for one of the `concurrent_pages` permits, and how long a PATCH may wait for
    /// other changes to the same image.
    #[serde(with = "values::duration")]
    #[serde(rename = "queue_timeout", alias = "turn_timeout")]
    pub turn_timeout: Duration,
    /// Maximum age of the metadata that is served to a caller who sends `Cache-Control: max-stale`. 0 disables stale
    /// responses.
    #[serde(with = "values::duration_or_zero")]
    pub max_staleness: Duration,
    /// Maximum number of concurrent uploads.
    pub concurrent_uploads: usize,
    /// Maximum number of concurrent uploads per project. With 0, only the overall limit applies.
    pub concurrent_uploads_per_project: usize,
    /// Maximum number of concurrent downloads.
    pub concurrent_downloads: usize,
    /// Maximum number of concurrent downloads per project. With 0, only the overall limit applies.
    pub concurrent_downloads_per_project: usize,
    /// New downloads are rejected while tasks have to wait longer than this for a CPU. 0 disables the check.
    #[serde(with = "values::duration_or_zero")]
    #[serde(rename = "max_scheduling_delay", alias = "max_lateness")]
    pub max_lateness: Duration,
    /// An upload that sends no data for this long is aborted.
    #[serde(with = "values::duration")]
    pub upload_idle_timeout: Duration,
    /// Minimum upload rate in bytes per second, averaged over `upload_idle_timeout`. 0 means no minimum.
    #[serde(with = "values::size")]
    pub upload_min_rate: u64,
    /// Maximum number of bytes per upload that are buffered between the client and the store.
    #[serde(with = "values::size")]
    pub upload_window: usize,
    /// Maximum number of bytes of a rejected upload that are read and discarded, so that the client sees the response.
    #[serde(with = "values::size")]
    pub upload_drain_size: u64,
    /// Maximum time spent on reading and discarding a rejected upload.
    #[serde(with = "values::duration")]
    pub upload_drain_timeout: Duration,
    /// Duration of the registry lease that marks an upload as still running. The node renews it every third of this
    /// time.
    #[serde(with = "values::duration")]
    pub upload_lease: Duration,
    /// The increment, in bytes, in which an upload of unknown size reserves quota.
    #[serde(with = "values::size")]
    pub reserve_step: u64,
    /// Maximum number of open resumable uploads.
    pub resumable_uploads: usize,
    /// How long an inactive resumable upload is kept before its data is deleted.
    #[serde(with = "values::duration")]
    pub resumable_max_age: Duration,
    /// Minimum size of each part of a resumable upload except the last, in bytes.
    #[serde(with = "values::size")]
    pub resumable_min_append: u64,
    /// Maximum size of one request of a resumable upload, in bytes.
    #[serde(with = "values::size")]
    pub resumable_max_append: u64,
    /// Maximum number of API connections. Further connections get 503.
    pub connections: usize,
    /// Maximum number of connections per client address (per /64 for IPv6). Further connections get 503. 0 disables
    /// this limit.
    pub connections_per_peer: usize,
    /// Maximum size of the request line and headers, in bytes. Larger requests get 431.
    #[serde(rename = "header_size", with = "values::size")]
    pub header_bytes: usize,
    /// Timeout for receiving complete request headers. It also closes connections that are idle between requests.
    #[serde(with = "values::duration")]
    pub header_timeout: Duration,
    /// A client that reads none of its response for this long is disconnected.
    #[serde(with = "values::duration")]
    pub slow_client_timeout: Duration,
    /// How long running transfers have to finish at shutdown.
    #[serde(with = "values::duration")]
    pub drain_timeout: Duration,
    /// How long idle connections stay open at shutdown for one last request.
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
            upload_window: DEFAULT_UPLOAD_WINDOW,
            upload_drain_size: 1 << 40,
            upload_drain_timeout: Duration::from_secs(3600),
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

/// Default for `limits.upload_window`, the maximum number of bytes in flight per upload.
pub const DEFAULT_UPLOAD_WINDOW: usize = 4 << 20;

impl From<&Limits> for attribute::Quotas {
    fn from(limits: &Limits) -> Self {
        Self {
            properties: limits.image_property_quota,
            tags: limits.image_tag_quota,
            locations: limits.image_location_quota,
            property_bytes: limits.image_property_bytes,
            total_property_bytes: limits.image_properties_bytes,
        }
    }
}

impl From<&Limits> for PageLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            default_images: limits.limit_param_default,
            max_images: limits.api_limit_max,
            max_bytes: limits.page_bytes,
        }
    }
}
