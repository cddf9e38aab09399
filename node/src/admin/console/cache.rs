//! `GET /console/api/cache`: the images that have chunks in this node's cache, most recently used first.

use std::{cmp::Reverse, collections::HashSet, sync::Arc};

use axum::{extract::State, response::Response};
use glimpse_data::cached::{self, CacheSurvey};
use glimpse_http::admin::{blocking, console::MAX_ROWS};
use serde_json::{Value, json};

use super::json_response_or_503;
use crate::admin::{Admin, service_unavailable_response};

pub(super) async fn list_cached_images(State(admin): State<Arc<Admin>>) -> Response {
    let acquire = Arc::clone(&admin.app.data.cached.survey_limiter).acquire_owned();
    let Ok(Ok(permit)) = tokio::time::timeout(admin.app.config.cluster.timeout, acquire).await
    else {
        return service_unavailable_response("other requests are scanning the cache");
    };
    blocking(move || {
        let _permit = permit;
        let view = admin.app.registry.read_local();
        // An image in a local store is not counted as cached here, unlike in the cache API.
        json_response_or_503(
            cached::survey(&admin.app, &view, &HashSet::new()).map(cached_images_json),
        )
    })
    .await
}

fn cached_images_json(survey: CacheSurvey) -> Value {
    let mut images = survey.cached;
    images.extend(survey.partial);
    images.sort_by_key(|entry| Reverse(entry.account.accessed));
    let rows = images.iter().take(MAX_ROWS).map(|entry| {
        json!({
            "id": entry.image.id.to_string(),
            "name": entry.image.attributes.name,
            "size": entry.image.size,
            "chunks": entry.chunks,
            "cached": entry.held,
            "hits": entry.account.hits,
            "pinned": entry.pinned,
            "last_used": entry.account.accessed / 1_000_000,
        })
    });
    json!({"images": Value::from_iter(rows), "total": images.len() + survey.left_out})
}
