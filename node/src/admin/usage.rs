//! `GET /usage` and `GET /usage/{image}`. They name tenants' projects and disks, so a request must come from the local
//! machine or carry the admin token.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use futures_util::future::join_all;
use glimpse_data::usage::space;
use glimpse_derived::usage::{image::measure_image, pools::Pools};
use glimpse_http::admin::{console::has_token, error_response, json};
use glimpse_protocol::reports::usage::{ProjectRow, Quota, Usage};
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
    if !may_see_usage(&admin, &request) {
        return forbidden_response();
    }
    let (measured, pools) = tokio::join!(measure(&admin.app), Pools::list(&admin.app, ""));
    let mut usage = match measured {
        Ok(usage) => usage,
        Err(error) => return service_unavailable_response(error),
    };
    if let Err(error) = pools.add_to_report(&admin.app, &mut usage) {
        return service_unavailable_response(error);
    }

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

pub(super) async fn show_image_usage(
    State(admin): State<Arc<Admin>>,
    Path(image): Path<String>,
    request: Request,
) -> Response {
    if !may_see_usage(&admin, &request) {
        return forbidden_response();
    }
    let Ok(id) = image.parse() else {
        return error_response(StatusCode::BAD_REQUEST, "the image must be given by its ID");
    };
    match measure_image(&admin.app, id).await {
        Ok(Some(usage)) => json(StatusCode::OK, &usage),
        Ok(None) => error_response(StatusCode::NOT_FOUND, "there is no such image"),
        Err(error) => service_unavailable_response(error),
    }
}

fn may_see_usage(admin: &Admin, request: &Request) -> bool {
    is_local_request(admin, request) || has_token(request)
}

fn forbidden_response() -> Response {
    let message = "usage is shown only on the node's own machine and in the console";
    error_response(StatusCode::FORBIDDEN, message)
}

/// Returns the report without the content of pools, and without the names and quotas of projects.
pub(super) async fn measure(app: &App) -> anyhow::Result<Usage> {
    Ok(space::refresh_usage_report(&app.services).await?)
}

/// Returns the known names of projects, by ID.
pub(super) async fn project_names(app: &App) -> Arc<BTreeMap<String, String>> {
    app.auth.project_names(&app.quotas).await
}

/// Returns the quotas that are known in time, by project ID.
async fn look_up_quotas(app: &App, projects: &[ProjectRow]) -> BTreeMap<String, Quota> {
    let mut ids = Vec::from_iter(projects.iter().filter_map(|project| project.id.clone()));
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
