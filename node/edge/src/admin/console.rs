//! The routes that the web console reads on an edge. Times are seconds since the Unix epoch.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Router,
    extract::{Request, State},
    response::Response,
    routing::get,
};
use glimpse_http::admin::console::{self, History, MAX_ROWS, Totals, cache_summary, has_token};
use glimpse_protocol::reports::edge::EdgeStatus;
use serde_json::{Value, json};

use super::{Admin, build_json_off_thread, list_checks, run_check};
use crate::{Edge, clock, data::boots, doctor, inventory, offline_report, status};

pub(super) fn console_router(edge: &Arc<Edge>) -> Router<Arc<Admin>> {
    let cache = get(async |State(admin)| build_json_off_thread(admin, cached_images).await);
    let boots = get(async |State(admin)| build_json_off_thread(admin, describe_boots).await);
    let problems = get(async |State(admin)| build_json_off_thread(admin, count_problems).await);
    let public = Router::new()
        .route("/console/api/summary", get(serve_summary))
        .route("/console/api/problems", problems);
    let tenant_data = Router::new()
        .route("/console/api/cache", cache)
        .route("/console/api/doctor", get(list_checks))
        .route("/console/api/doctor/{check}", get(run_check))
        .route("/console/api/boots", boots);
    console::router(public, tenant_data, History::start(edge, traffic_totals))
}

fn traffic_totals(edge: &Edge) -> Totals {
    let (hits, sent) = (edge.metrics.edge_hit.get(), edge.metrics.edge_served.get());
    Totals {
        hits,
        misses: sent.saturating_sub(hits),
        sent,
        fetched: edge.metrics.edge_link.get(),
    }
}

async fn serve_summary(State(admin): State<Arc<Admin>>, request: Request) -> Response {
    let authorized = has_token(&request);
    build_json_off_thread(admin, move |admin| {
        let mut report = admin.status();
        if !authorized {
            status::hide_tenants_images(&admin.edge, &mut report);
        }
        json!({
            "kind": "edge",
            "authorized": authorized,
            "now": clock::unix_seconds(),
            "status": overview_status(&report),
            "cache": cache_summary(&admin.edge.cache),
        })
    })
    .await
}

fn count_problems(admin: &Admin) -> Value {
    json!(doctor::count_local_problems(&admin.edge))
}

/// Returns the part of the status that the pages show. Only `offline` names images, and not without the token.
fn overview_status(status: &EdgeStatus) -> Value {
    let edge = &status.edge;
    json!({
        "name": status.name,
        "version": status.version,
        "commit": status.commit,
        "feature_level": status.feature_level,
        "pid": status.pid,
        "not_ready": status.not_ready,
        "warnings": status.warnings,
        "edge": {
            "upstream": edge.upstream,
            "downloads": edge.downloads,
            "offline_seconds": edge.offline_seconds,
            "offline": edge.offline,
            "link": edge.link,
            "site": edge.site,
            "sharing": edge.sharing,
            "served_bytes": edge.served_bytes,
            "saved_bytes": edge.saved_bytes,
            "images": edge.images,
            "boot_sets": edge.boot_sets,
            "boot_sets_held": edge.boot_sets_held,
        },
    })
}

/// Lists the cached images, most recently used first.
fn cached_images(admin: &Admin) -> Value {
    let edge = &admin.edge;
    let known = edge.inventory.list(edge);
    let cached = known.iter().filter(|coverage| coverage.is_cached());
    let rows = cached.take(MAX_ROWS).map(|coverage| {
        let image = &coverage.image;
        json!({
            "id": image.id.to_string(),
            "name": image.description().name,
            "size": image.size(),
            "chunks": coverage.data_chunks,
            "cached": coverage.cached_chunks,
            "last_used": image.last_used(),
            "unavailable": edge.upstream.is_offline() && offline_report::list_access(edge, image).is_empty(),
        })
    });
    json!({"images": Value::from_iter(rows), "total": inventory::count_cached_images(&known)})
}

fn describe_boots(admin: &Admin) -> Value {
    let sets = inventory::list_boot_sets(&admin.edge)
        .into_iter()
        .map(|set| {
            json!({
                "image": set.image,
                "boots": set.boots,
                "chunks": set.chunks.len(),
                "held": set.held,
                "pinned": set.pinned,
            })
        });

    // An edge can offer tens of thousands of images. Those that have failed or use the disk come first.
    let mut nova = admin.edge.nova.as_ref().map(|nova| nova.status());
    let total = nova.as_ref().map_or(0, |nova| nova.images.len());
    if let Some(nova) = &mut nova {
        nova.images
            .sort_by_key(|image| (image.state != "failed", image.disk_bytes == 0));
        nova.images.truncate(MAX_ROWS);
    }

    let images = admin.edge.images.all();
    let names = images
        .iter()
        .map(|image| (image.id.to_string(), image.description().name));

    json!({
        "names": BTreeMap::from_iter(names),
        "recordings": boots::list_boot_recordings(&admin.edge),
        "boot_sets": Value::from_iter(sets),
        "nova": nova,
        "nova_images": total,
    })
}
