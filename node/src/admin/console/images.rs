//! The console's routes for images: a page of search results, and one image with what each node has of it. Neither
//! shows locations or properties, which may hold secrets.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use glimpse_cache::CHUNK_SIZE;
use glimpse_data::peers::reports;
use glimpse_http::admin::{blocking, console::parameter, error_response, json};
use glimpse_registry::image::{Image, ImageId};
use http::{StatusCode, Uri};
use serde_json::{Value, json};

use super::{json_or_unavailable, search::Search, unix_seconds};
use crate::admin::{Admin, unavailable_response};

/// `GET /console/api/images?by=FIELD&q=TEXT&marker=ID`
pub(super) async fn list_images(State(admin): State<Arc<Admin>>, uri: Uri) -> Response {
    let field = parameter(&uri, "by").unwrap_or_else(|| "name".to_owned());
    let search = match Search::parse(&field, parameter(&uri, "q").unwrap_or_default()) {
        Ok(search) => search,
        Err(why) => return error_response(StatusCode::BAD_REQUEST, why),
    };
    let marker = parameter(&uri, "marker").map(|id| id.parse::<ImageId>());
    let Ok(marker) = marker.transpose() else {
        return error_response(StatusCode::BAD_REQUEST, "marker must be an image ID");
    };
    blocking(move || {
        let view = admin.app.registry.read_local();
        let marker = match marker.map(|id| view.image(id)) {
            None => None,
            Some(Ok(Some(image))) if !image.is_deleted() => Some(image),
            Some(Ok(_)) => {
                let why = "the image before this page was deleted; start again from the first page";
                return error_response(StatusCode::NOT_FOUND, why);
            }
            Some(Err(error)) => return unavailable_response(error),
        };
        json_or_unavailable(search.find_page(&view, marker.as_deref()).map(|page| {
            let rows = page.images.iter().map(|image| {
                let stats = admin.app.data.cached.stats_of(image.id);
                let mut row = describe_image(image);
                row["last_download"] = json!(stats.map(|stats| stats.accessed / 1_000_000));
                row
            });
            let last = page.images.last().filter(|_| page.has_more);
            json!({"images": Value::from_iter(rows), "next": last.map(|image| image.id.to_string())})
        }))
    })
    .await
}

/// `GET /console/api/image?id=ID`
pub(super) async fn show_image(State(admin): State<Arc<Admin>>, uri: Uri) -> Response {
    let Some(id) = parameter(&uri, "id").and_then(|id| id.parse::<ImageId>().ok()) else {
        return error_response(StatusCode::BAD_REQUEST, "id must be an image ID");
    };
    let reports = reports::image_on_all_nodes(&admin.app, id).await;
    blocking(move || {
        let image = match admin.app.registry.image_local(id) {
            Ok(Some(image)) => image,
            Ok(None) => return error_response(StatusCode::NOT_FOUND, "there is no such image"),
            Err(error) => return unavailable_response(error),
        };
        let nodes = reports.into_iter().map(|(node, report)| match report {
            Ok(map) => json!({"node": node, "map": map}),
            Err(why) => json!({"node": node, "error": why}),
        });
        let length = image.manifest.map_or(0, |manifest| manifest.length);
        let mut body = describe_image(&image);
        body["virtual_size"] = json!(image.virtual_size);
        body["checksum"] = json!(image.checksum);
        body["tags"] = json!(image.attributes.tags);
        body["chunks"] = json!(length.div_ceil(u64::from(CHUNK_SIZE)));
        body["nodes"] = Value::from_iter(nodes);
        json(StatusCode::OK, &body)
    })
    .await
}

fn describe_image(image: &Image) -> Value {
    let copies = image
        .copies()
        .map(|copy| json!({"store": copy.store, "node": copy.holder(), "defect": copy.defect()}));
    let attributes = &image.attributes;
    json!({
        "id": image.id.to_string(),
        "name": attributes.name,
        "owner": attributes.owner,
        "status": image.status.as_str(),
        "visibility": attributes.visibility.as_str(),
        "hidden": attributes.os_hidden,
        "disk_format": attributes.disk_format,
        "size": image.size,
        "created_at": unix_seconds(image.created_at),
        "copies": Value::from_iter(copies),
    })
}
