//! The share of one project in resources of the API that have no slots of their own. `docs/sizing.md` lists all shares.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use glimpse_auth::Context;
use glimpse_config::{AuthMode, Config};
use glimpse_host::{disk_space::DiskSpace, fair_share::ProjectSemaphores};
use glimpse_http::error::ApiError;
use glimpse_registry::image::ImageId;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::{ApiResult, concurrency, state::ApiState};

/// How many host names a node resolves at a time for the requests of one project.
const LOOKUPS_PER_PROJECT: usize = 4;

/// How many tasks a node creates at a time for one project. The project's share of tasks can be exceeded by as many.
const TASK_CREATIONS_PER_PROJECT: usize = 4;

/// The registry space that any write is assumed to need, in bytes.
const WRITE_OVERHEAD_BYTES: u64 = 2 << 10;

/// The period over which a project's writes to the registry are added up.
const WRITE_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Up to this many bytes per period, a project's writes are not compared with the free space.
const UNCHECKED_WRITE_BYTES: u64 = 1 << 20;

/// The per-project limits of one node.
pub(crate) struct Shares {
    /// Permits to build a page of an expensive image list.
    pub(crate) pages: ProjectSemaphores,
    /// Permits to check a user's URL, which resolves its host name.
    pub(crate) lookups: ProjectSemaphores,
    /// Permits to create a task.
    pub(crate) task_creations: ProjectSemaphores,
    /// When the current period began, and the registry space that each project has used in it.
    written: Mutex<(Instant, HashMap<String, u64>)>,
}

impl Shares {
    pub(crate) fn new(config: &Config) -> Self {
        let semaphores = |permits| match config.auth.mode {
            AuthMode::None => ProjectSemaphores::new(usize::MAX),
            _ => ProjectSemaphores::new(permits),
        };
        Self {
            pages: semaphores(config.limits.concurrent_pages.div_ceil(2)),
            lookups: semaphores(LOOKUPS_PER_PROJECT),
            task_creations: semaphores(TASK_CREATIONS_PER_PROJECT),
            written: Mutex::new((Instant::now(), HashMap::new())),
        }
    }

    /// Counts a write with a body of `length` bytes against the caller's project, and fails if the project's writes of
    /// this period exceed the space that the registry's disk has left. A project so gets about half of the free space.
    pub(crate) async fn count_write(
        &self,
        app: &ApiState,
        context: &Context,
        length: u64,
    ) -> ApiResult<()> {
        let Some(project) = limited_project(app, context) else {
            return Ok(());
        };
        // redb rounds the size of a large record up to a power of two.
        let cost = 2 * length + WRITE_OVERHEAD_BYTES;
        let used = self.add_written(project, cost);
        if used <= UNCHECKED_WRITE_BYTES || app.config.registry.kind != "replicated" {
            return Ok(());
        }
        let data_dir = app.config.node.data_dir.clone();
        let disk = concurrency::run_blocking(move || DiskSpace::of(&data_dir)).await?;
        if disk.is_ok_and(|disk| disk.total > 0 && disk.free < used) {
            if let Some(used) = self.written.lock().1.get_mut(project) {
                *used = used.saturating_sub(cost);
            }
            return Err(ApiError::unavailable(
                "This project has used today's share of the registry's free disk space. Deletions are still accepted.",
            ));
        }
        Ok(())
    }

    /// Adds `bytes` to the space that a project has used in this period, and returns the sum.
    fn add_written(&self, project: &str, bytes: u64) -> u64 {
        let mut written = self.written.lock();
        if written.0.elapsed() > WRITE_PERIOD {
            *written = (Instant::now(), HashMap::new());
        }
        let used = written.1.entry(project.to_owned()).or_default();
        *used = used.saturating_add(bytes);
        *used
    }
}

/// Counts the event of a change to `image` against the caller's project, and fails if the project has filled its share
/// of the notification backlog. `length` is the length of the request's body.
pub(crate) fn count_event(
    app: &ApiState,
    context: &Context,
    image: Option<ImageId>,
    length: u64,
) -> ApiResult<()> {
    let Some(project) = limited_project(app, context) else {
        return Ok(());
    };
    let registry = &app.registry;
    let event_type = if image.is_some() {
        "image.update"
    } else {
        "image.create"
    };
    if !registry.records_event(event_type) {
        return Ok(());
    }
    // The event contains the whole record.
    let image = image.and_then(|id| registry.image_local(id).ok()?);
    let bytes = length + image.map_or(0, |image| image.weight() as u64);
    if registry.admit_change_event(project, bytes) {
        return Ok(());
    }
    Err(ApiError::unavailable(
        "Too many notifications about this project's changes are waiting for delivery. Try again later.",
    ))
}

/// Returns the project whose share limits the caller. Admins have none, and neither has anyone without authentication.
pub(crate) fn limited_project<'a>(app: &ApiState, context: &'a Context) -> Option<&'a str> {
    let is_exempt = context.is_admin || app.config.auth.mode == AuthMode::None;
    context.project_id.as_deref().filter(|_| !is_exempt)
}

/// Waits for a permit of the caller's project, or fails with 503 after `limits.queue_timeout`.
pub(crate) async fn acquire(
    app: &ApiState,
    semaphores: &ProjectSemaphores,
    context: &Context,
) -> ApiResult<OwnedSemaphorePermit> {
    let semaphore = semaphores.of(context.project_id.as_deref());
    let permit = concurrency::acquire_with_timeout(app, semaphore.acquire_owned()).await?;
    permit.map_err(|_| ApiError::busy("requests of this project"))
}

/// Runs `check`, which resolves a host name, with a permit of the caller's project. The check continues if the client
/// disconnects, because the lookup does too.
pub(crate) async fn check_url<T: Send + 'static>(
    app: &ApiState,
    shares: &Shares,
    context: &Context,
    check: impl Future<Output = T> + Send + 'static,
) -> ApiResult<T> {
    let permit = acquire(app, &shares.lookups, context).await?;
    let task = tokio::spawn(async move {
        let _permit = permit;
        check.await
    });
    concurrency::join(task).await
}
