//! `GET /usage`. It names tenants' projects, so a request must come from the local machine or carry the admin token.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    response::Response,
};
use futures_util::future::join_all;
use glimpse_data::{raw_view::copies, usage::space};
use glimpse_http::admin::{console::has_token, error_response, json};
use glimpse_protocol::reports::usage::{ProjectRow, Quota, RawCopies, Usage};
use http::StatusCode;
use tokio::time::{Instant, timeout_at};

use super::{Admin, service_unavailable_response, workers::is_local_request};
use crate::app::App;

/// For how many projects the unified limits are looked up. Each takes at least three calls to Keystone.
const MAX_UNIFIED_QUOTAS: usize = 50;
const CONCURRENT_QUOTA_LOOKUPS: usize = 4;

/// How long a report waits for quotas. A later report finds the late ones in the cache.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn show_storage_usage(
    State(admin): State<Arc<Admin>>,
    request: Request,
) -> Response {
    if !is_local_request(&admin, &request) && !has_token(&request) {
        let message = "usage is shown only on the node's own machine and in the console";
        return error_response(StatusCode::FORBIDDEN, message);
    }
    let mut usage = match measure(&admin.app).await {
        Ok(usage) => usage,
        Err(error) => return service_unavailable_response(error),
    };

    // Any account on this machine gets the report, so only the token shows tenants' images.
    if !has_token(&request) {
        usage.unlisted = None;
    }

    let (names, quotas) = tokio::join!(
        project_names(&admin.app),
        look_up_quotas(&admin.app, &usage.projects)
    );
    usage.quotas = Some(quotas);
    for project in &mut usage.projects {
        project.name = project.id.as_ref().and_then(|id| names.get(id)).cloned();
    }
    json(StatusCode::OK, &usage)
}

/// Returns the report without the names and quotas of projects.
pub(super) async fn measure(app: &App) -> anyhow::Result<Usage> {
    // The crate `data` keeps its own copy of the type private, so the report crosses as JSON.
    let report = space::refresh_usage_report(&app.services).await?;
    let mut usage: Usage = serde_json::from_value(serde_json::to_value(report)?)?;

    for copy in copies::all_copies(&app.registry.read_local())? {
        let store = copy.store(&app.stores);
        let name = store.map_or("(unreachable)", |named| named.name.as_str());
        let stores = usage.raw_copies.get_or_insert_default();
        let total: &mut RawCopies = stores.entry(name.to_owned()).or_default();
        total.copies += 1;
        total.used_bytes += copy.used_bytes;
    }
    Ok(usage)
}

/// Returns the known names of projects, by ID.
pub(super) async fn project_names(app: &App) -> Arc<BTreeMap<String, String>> {
    app.auth.project_names(&app.quotas).await
}

/// Returns the quotas that are known in time, by project ID.
async fn look_up_quotas(app: &App, projects: &[ProjectRow]) -> BTreeMap<String, Quota> {
    let mut ids = Vec::from_iter(projects.iter().filter_map(|it| it.id.clone()));
    if app.config.limits.unified {
        ids.truncate(MAX_UNIFIED_QUOTAS);
    }

    let deadline = Instant::now() + QUOTA_TIMEOUT;
    let mut quotas = BTreeMap::new();
    for batch in ids.chunks(CONCURRENT_QUOTA_LOOKUPS) {
        let lookups = Vec::from_iter(batch.iter().map(|id| app.allowed(Some(id.as_str()))));
        let Ok(results) = timeout_at(deadline, join_all(lookups)).await else {
            break;
        };
        for (id, result) in batch.iter().zip(results) {
            // If Keystone fails for one project, it would fail for the others too.
            let Ok(limits) = result else {
                return quotas;
            };
            let quota = Quota {
                bytes: limits.bytes,
                images: limits.bounds.images,
            };
            quotas.insert(id.clone(), quota);
        }
    }
    quotas
}
