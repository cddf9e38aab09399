//! The share of one project in resources of the API that have no slots of their own. `docs/reference/sizing.md` lists
//! all shares.

use axum::body::Body;
use glimpse_auth::Context;
use glimpse_base::{ImageId, concurrency::fair_share::ProjectSemaphores, disk_space::DiskSpace};
use glimpse_config::Config;
use glimpse_registry::shares::{DailyCounters, LARGE_WRITES_PER_PROJECT, with_large_write_permits};
use http::{Method, Request};
use http_body::Body as _;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    ApiError, ApiResult, concurrency,
    resource::{BodyRule, Effect, MethodRules, Resource},
    state::ApiState,
};

/// How many host names a node resolves at a time for the requests of one project.
const LOOKUPS_PER_PROJECT: usize = 4;

/// How many tasks a node creates at a time for one project. The project's share of tasks can be exceeded by as many.
const TASK_CREATIONS_PER_PROJECT: usize = 4;

/// The registry space that any write is assumed to need, in bytes.
const WRITE_OVERHEAD_BYTES: u64 = 2 << 10;

/// The number of events that an upload or an import is assumed to cause.
const EVENTS_PER_TRANSFER: u64 = 4;

/// Up to this many bytes per day, a project's writes are not compared with the free space.
const UNCHECKED_WRITE_BYTES: u64 = 16 << 20;

const BACKLOG_SHARE_USED: &str = "Too many notifications about this project's changes are waiting for delivery. Try again later.";
const DISK_SHARE_USED: &str = "This project has used today's share of the registry's free disk space. Deletions are still accepted.";

tokio::task_local! {
    /// Why the request that the task is handling must be refused, unless it only takes access away.
    static DEFERRED_REFUSAL: &'static str;
}

/// Returns the error for a request with [`Effect::Update`] whose project has used up a share.
pub(crate) fn deferred_refusal() -> Option<ApiError> {
    DEFERRED_REFUSAL
        .try_with(|reason| ApiError::unavailable(*reason))
        .ok()
}

/// The per-project limits of one node.
pub(crate) struct Shares {
    /// Permits to build a page of an expensive image list.
    pub(crate) pages: ProjectSemaphores,
    /// Permits to check a user's URL, which resolves its host name.
    pub(crate) lookups: ProjectSemaphores,
    /// Permits to create a task.
    pub(crate) task_creations: ProjectSemaphores,
    /// Permits to write a large record to a replicated registry.
    pub(crate) large_writes: ProjectSemaphores,
    /// The registry space that each project has used today.
    written: Mutex<DailyCounters<u64>>,
}

impl Shares {
    pub(crate) fn new(config: &Config) -> Self {
        let semaphores = |permits| {
            let has_shares = config.auth.enables_per_project_resource_limits();
            ProjectSemaphores::new(if has_shares { permits } else { usize::MAX })
        };
        Self {
            pages: semaphores(config.limits.concurrent_pages.div_ceil(2)),
            lookups: semaphores(LOOKUPS_PER_PROJECT),
            task_creations: semaphores(TASK_CREATIONS_PER_PROJECT),
            large_writes: semaphores(LARGE_WRITES_PER_PROJECT),
            written: Mutex::default(),
        }
    }

    /// Returns true if the project's writes of today exceed the space that the registry's disk has left. So a project
    /// gets about half of the free space.
    async fn is_over_disk_share(&self, app: &ApiState, project: &str) -> ApiResult<bool> {
        let used = self.add_written_bytes(app, project, 0);
        if used <= UNCHECKED_WRITE_BYTES || app.config.registry.kind != "replicated" {
            return Ok(false);
        }
        let data_dir = app.config.node.data_dir.clone();
        let is_over = concurrency::run_blocking(move || {
            let reclaimable = glimpse_store::file::reclaim_space(&data_dir, 0);
            let disk = DiskSpace::of(&data_dir);
            disk.is_ok_and(|disk| disk.total > 0 && disk.free.saturating_add(reclaimable) < used)
        });
        is_over.await
    }

    /// Runs the handler of a write if the caller's project is within its shares of the registry's disk and of the
    /// notification backlog, and counts the write against them.
    pub(crate) async fn run_write_within_project_limits(
        &self,
        app: &ApiState,
        write: Write,
        handler: impl Future<Output = ApiResult>,
    ) -> ApiResult {
        let project = write.project.as_str();
        let registry = &app.registry;
        // Count the events first, because an upload that fails has some too.
        let refusal = if registry.may_store_events()
            && !registry.charge_project_change_event_quota(
                project,
                write.events,
                write.estimate_event_bytes(app),
            ) {
            Some(BACKLOG_SHARE_USED)
        } else if write.adds_data && self.is_over_disk_share(app, project).await? {
            Some(DISK_SHARE_USED)
        } else {
            None
        };
        match refusal {
            Some(reason) if write.may_revoke_access => {
                return DEFERRED_REFUSAL.scope(reason, handler).await;
            }
            Some(reason) => return Err(ApiError::unavailable(reason)),
            None => {}
        }

        let response =
            with_large_write_permits(self.large_writes.for_project(Some(project)), handler).await?;
        // A response repeats the JSON body, so its length stands in for a length that the client has not announced.
        let length = write.length.unwrap_or_else(|| {
            let length = response.body().size_hint().lower();
            registry.charge_project_change_event_quota(project, 1, length);
            length
        });
        if write.adds_data {
            // redb rounds the size of a large record up to a power of two.
            self.add_written_bytes(app, project, 2 * length + WRITE_OVERHEAD_BYTES);
        }
        Ok(response)
    }

    /// Adds `bytes` to the space that a project has used today, and returns the sum.
    fn add_written_bytes(&self, app: &ApiState, project: &str, bytes: u64) -> u64 {
        let mut written = self.written.lock();
        let used = written.get_mut(project, app.registry.clock());
        *used = used.saturating_add(bytes);
        *used
    }
}

/// What a request adds to the registry and to the notification backlog.
pub(crate) struct Write {
    project: String,
    image: Option<ImageId>,
    /// The length of the JSON body in bytes, or `None` if the client has not announced it.
    length: Option<u64>,
    /// About how many events the request causes.
    events: u64,
    adds_data: bool,
    may_revoke_access: bool,
}

impl Write {
    /// Returns `None` for a request that no share limits.
    pub(crate) fn from_request(
        app: &ApiState,
        context: &Context,
        resource: &Resource<'_>,
        rules: &MethodRules,
        request: &Request<Body>,
    ) -> Option<Self> {
        let events = match rules.effect? {
            Effect::Change | Effect::Update => 1,
            Effect::Transfer => EVENTS_PER_TRANSFER,
            Effect::CacheChange => return None,
        };
        let project = project_under_fair_share_limits(app, context)?;
        let announced = if rules.body == BodyRule::ImageData {
            Some(0)
        } else {
            request.body().size_hint().upper()
        };
        Some(Self {
            project: project.to_owned(),
            image: resource.image_id(),
            length: announced.map(|length| length.min(app.config.limits.json_body as u64)),
            events,
            adds_data: request.method() != Method::DELETE,
            may_revoke_access: rules.effect == Some(Effect::Update),
        })
    }

    /// Estimates the size of one event, which contains the image's whole record.
    fn estimate_event_bytes(&self, app: &ApiState) -> u64 {
        let image = self.image.and_then(|id| app.registry.image_local(id).ok()?);
        self.length.unwrap_or(0) + image.map_or(0, |image| image.weight() as u64)
    }
}

/// Returns the project whose shares of tasks, registry space and events limit the caller. They do not limit admins.
pub(crate) fn project_under_fair_share_limits<'a>(
    app: &ApiState,
    context: &'a Context,
) -> Option<&'a str> {
    let is_exempt = context.is_admin || !app.config.auth.enables_per_project_resource_limits();
    if is_exempt {
        None
    } else {
        context.project_id.as_deref()
    }
}

/// Waits for a permit of the caller's project, or fails with 503 after `limits.queue_timeout`.
pub(crate) async fn acquire_project_permit(
    app: &ApiState,
    semaphores: &ProjectSemaphores,
    context: &Context,
) -> ApiResult<OwnedSemaphorePermit> {
    let semaphore = semaphores.for_project(context.project_id.as_deref());
    let permit = concurrency::acquire_with_timeout(app, semaphore.acquire_owned()).await?;
    permit.map_err(|_| ApiError::busy("requests of this project"))
}

/// Runs `check`, which resolves a host name, with a permit of the caller's project. The check continues if the client
/// disconnects, because the lookup does too.
pub(crate) async fn run_url_check_with_permit<T: Send + 'static>(
    app: &ApiState,
    context: &Context,
    check: impl Future<Output = T> + Send + 'static,
) -> ApiResult<T> {
    let permit = acquire_project_permit(app, &app.shares.lookups, context).await?;
    let task = glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
        let _permit = permit;
        check.await
    }));
    concurrency::join_propagating_panic(task).await
}
