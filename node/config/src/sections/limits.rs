//! `[limits]`: quotas, size limits, concurrency limits and timeouts for API callers.

use std::time::Duration;

use glimpse_base::values;
use glimpse_protocol::{attribute, list_query::PageLimits};

use crate::LimitsKeystoneConfig;

glimpse_base::section! {
    /// The `[limits]` section of the configuration. A quota of `None` means unlimited.
    pub struct Limits {
        /// Maximum size of an image (413). Empty means 1TiB, or up to 8TiB if a store has room to spare. See
        /// docs/reference/sizing.md.
        pub image_size_cap: Option<u64>, with "values::optional_size" => common, node_reloads, min_size_if_set(1);
        /// Maximum members per image (413). -1 means unlimited.
        pub image_member_quota: Option<u64> = Some(128), with "values::quota" => node_reloads;
        /// Maximum custom properties per image (413). -1 means unlimited.
        pub image_property_quota: Option<u64> = Some(128), with "values::quota" => node_reloads;
        /// Maximum size of one custom property's value (413).
        pub image_property_size: usize = 65_535, with "values::size" => node_reloads, min_size(1 << 10);
        /// Maximum total size of an image's custom property names and values (413).
        pub image_properties_size: usize = 1 << 20, with "values::size" => node_reloads, min_size(1 << 10);
        /// Maximum tags per image (413). -1 means unlimited.
        pub image_tag_quota: Option<u64> = Some(128), with "values::quota" => node_reloads;
        /// Maximum locations per image (413). -1 means unlimited.
        pub image_location_quota: Option<u64> = Some(10), with "values::quota";
        /// Maximum total size of one owner's images (413). 0 means unlimited.
        pub user_storage_quota: Option<u64>, with "values::size_or_off" => common, node_reloads;
        /// Replace `user_storage_quota` with Keystone's `image_size_total`, `image_stage_total`, `image_count_total`
        /// and `image_count_uploading`; unregistered limits are 0. The account (`[limits.keystone]`) needs
        /// system-scoped `reader`.
        pub unified: bool = false => common;
        /// How long unified limits are cached.
        pub unified_cache_time: Duration = Duration::from_secs(60), with "values::duration_or_zero";
        /// The account for unified limits in any `auth.mode`, like Glance's `[oslo_limit]`. Timeouts, retries and
        /// `service_type` come from `[auth.keystone]`. See docs/reference/auth.md.
        pub keystone: LimitsKeystoneConfig => table;
        /// Images that a project may create per minute (429 with Retry-After). Admins and the role `service` are
        /// exempt. 0 means unlimited, as in Glance.
        pub create_rate: u32 = 0 => node_reloads;
        /// Images that an idle project may create before `create_rate` applies.
        pub create_burst: u32 = 100 => node_reloads, min(1);
        /// Maximum metadata definition namespaces (413).
        pub metadef_namespaces: u64 = 1000;
        /// Maximum metadata definition resource types, including unassociated ones (413).
        pub metadef_resource_types: u64 = 1000;
        /// Maximum properties, objects, tags and resource type associations per namespace (413).
        pub metadef_definitions: u64 = 1000;
        /// Maximum total size of a namespace's definition names and bodies (413).
        pub metadef_namespace_size: u64 = 1 << 20, with "values::size";
        /// Maximum images per page.
        pub api_limit_max: usize = 1000 => node_reloads, min(1);
        /// Images per page if the request has no `limit`.
        pub limit_param_default: usize = 25 => node_reloads, min(1);
        /// Size at which a page of images ends early, linking to the next.
        pub page_size: usize = 4 << 20, with "values::size" => node_reloads, edge_reloads, min_size(1 << 10);
        /// Maximum length of a client-supplied request ID (431).
        pub max_request_id_length: usize = 64 => node_reloads, edge_reloads, min(1);
        /// Maximum size of a JSON request body (413).
        pub json_body: usize = 1 << 20, with "values::size" => node_reloads, edge_reloads, min_size(1 << 10);
        /// Timeout for receiving a JSON body (408, and the connection closes).
        pub json_timeout: Duration = Duration::from_secs(30), with "values::duration" => node_reloads;
        /// Memory for all incoming JSON bodies and unread responses above 64KiB (503).
        pub json_memory: usize = 256 << 20, with "values::size";
        /// Maximum concurrent listings that sort, or that filter by number or time. Others wait.
        /// Unless set, it grows with the cores, up to 64.
        pub concurrent_pages: usize = super::default_for_cores(8) => min(1);
        /// How long a listing waits for `concurrent_pages`, or a PATCH for other changes to its image (503).
        pub queue_timeout: Duration = Duration::from_secs(5), with "values::duration" => node_reloads;
        /// Cap on `Cache-Control: max-stale=SECONDS`, which reads local data even without quorum. Deactivations,
        /// deletions and revoked access can go unseen this long. "0s" disables it.
        pub max_staleness: Duration = Duration::from_secs(600), with "values::duration_or_zero" => node_reloads;
        /// Maximum concurrent uploads. Others wait.
        pub concurrent_uploads: usize = 64 => common, min(1);
        /// Maximum concurrent uploads per project. Others wait. Ignored if 0 or with `auth.mode` "none".
        pub concurrent_uploads_per_project: usize = 32;
        /// Maximum concurrent downloads. Others wait.
        pub concurrent_downloads: usize = 1024 => common, min(1);
        /// Maximum concurrent downloads per project. Others wait. Ignored if 0 or on a node with `auth.mode` "none".
        /// An edge counts per caller if the project is unknown.
        pub concurrent_downloads_per_project: usize = 512;
        /// While work waits longer for a CPU, ten new downloads start per second and the others wait, except ranges up
        /// to 256KiB. "0s" disables it.
        pub max_scheduling_delay: Duration = Duration::from_secs(1), with "values::duration_or_zero"
            => node_reloads, edge_reloads;
        /// Silence after which an upload is aborted.
        pub upload_idle_timeout: Duration = Duration::from_secs(60), with "values::duration" => node_reloads;
        /// Minimum bytes per second over each `upload_idle_timeout` spent waiting for the client (408). 0 disables it.
        pub upload_min_rate: u64 = 1 << 10, with "values::size" => node_reloads;
        /// Maximum data buffered in memory per upload.
        pub upload_window: usize = DEFAULT_UPLOAD_WINDOW, with "values::size" => min_size(256 << 10);
        /// How much of a rejected upload is discarded before closing, so that the client sees the response.
        pub upload_drain_size: u64 = 1 << 40, with "values::size" => node_reloads, edge_reloads;
        /// Maximum time for discarding a rejected upload. Five seconds below `upload_min_rate` end it sooner.
        pub upload_drain_timeout: Duration = Duration::from_secs(3600), with "values::duration"
            => node_reloads, edge_reloads;
        /// An upload counts as dead after this long without renewal, which is due every third of it.
        pub upload_lease: Duration = Duration::from_secs(300), with "values::duration";
        /// Step in which an upload of unknown size reserves quota; at most a sixteenth of what remains.
        pub reserve_step: u64 = 64 << 20, with "values::size" => node_reloads, min_size(1 << 20);
        /// Maximum open resumable (Upload-Complete) uploads (503). Parts are kept in `import.staging_dir`.
        pub resumable_uploads: usize = 1024 => node_reloads, min(1);
        /// Inactivity after which a resumable upload is deleted and its image returns to `queued`.
        pub resumable_max_age: Duration = Duration::from_secs(24 * 3600), with "values::duration" => node_reloads;
        /// Minimum size of each part of a resumable upload except the last.
        pub resumable_min_append: u64 = 0, with "values::size" => node_reloads;
        /// Maximum size of one request of a resumable upload (413). Empty means that of an image.
        pub resumable_max_append: Option<u64>, with "values::optional_size" => node_reloads;
        /// Maximum concurrent API connections (503). Those of waiting transfers do not count.
        pub connections: usize = 4096 => common, min(1);
        /// Maximum connections per client address or IPv6 /64 (503). Disable with 0 behind a single proxy.
        pub connections_per_peer: usize = 2048 => common;
        /// Maximum size of the request line and headers (431).
        // The minimum is hyper's smallest buffer.
        pub header_size: usize = 32 << 10, with "values::size" => min_size(8 << 10);
        /// Time for complete request headers; also closes idle connections. After repeated shows or ranges, it restarts
        /// once when a request begins.
        pub header_timeout: Duration = Duration::from_secs(15), with "values::duration";
        /// A client that reads nothing for this long is disconnected.
        pub slow_client_timeout: Duration = Duration::from_secs(60), with "values::duration";
        /// How long running requests have to finish at shutdown, and how long uploads may then make no progress.
        pub drain_timeout: Duration = Duration::from_secs(30), with "values::duration";
        /// How long idle connections accept one last request, possibly in transit, at shutdown.
        pub idle_grace: Duration = Duration::from_secs(1), with "values::duration";
        /// How long uploads that make progress have to finish at shutdown, but at least `drain_timeout`. Empty means
        /// 1h, or `drain_timeout` if that is below 30s.
        pub upload_shutdown_timeout: Option<Duration>, with "values::optional_duration" => node_reloads, edge_reloads;
    }
}

/// Default for `limits.upload_window`, the maximum number of bytes in flight per upload. It keeps the hashers busy
/// while a write stalls for 30 ms.
pub const DEFAULT_UPLOAD_WINDOW: usize = 16 << 20;

impl From<&Limits> for attribute::Quotas {
    fn from(limits: &Limits) -> Self {
        Self {
            properties: limits.image_property_quota,
            tags: limits.image_tag_quota,
            locations: limits.image_location_quota,
            property_bytes: limits.image_property_size,
            total_property_bytes: limits.image_properties_size,
        }
    }
}

impl From<&Limits> for PageLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            default_images: limits.limit_param_default,
            max_images: limits.api_limit_max,
            max_bytes: limits.page_size,
        }
    }
}

impl Limits {
    /// The least that an empty `image_size_cap` allows. It is Glance's default.
    pub const MIN_DEFAULT_SIZE_CAP: u64 = 1 << 40;
    /// The most that an empty `image_size_cap` allows. It bounds the size of a manifest.
    pub const MAX_DEFAULT_SIZE_CAP: u64 = 8 << 40;

    /// Returns the maximum size of an image, whatever room the stores have.
    pub fn max_image_size(&self) -> u64 {
        self.image_size_cap.unwrap_or(Self::MAX_DEFAULT_SIZE_CAP)
    }
}
