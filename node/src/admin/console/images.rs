//! The console's routes for images: a page of search results, and one image with what each node has of it. They leave
//! out locations, the tokens of holds, and the credentials in a property that is a URL.

use std::{collections::BTreeMap, slice, sync::Arc, time::Duration};

use axum::{extract::State, response::Response};
use glimpse_base::ImageId;
use glimpse_cache::CHUNK_SIZE;
use glimpse_data::{
    peers::reports,
    records::{deletions, holds},
    usage::last_use::{self, Coverage},
};
use glimpse_derived::usage::clones::find_clones;
use glimpse_http::{
    admin::{blocking, console::parameter, error_response},
    outbound::without_credentials,
};
use glimpse_model::image::Image;
use glimpse_registry::{Result, View};
use glimpse_workers::{
    replicator::CopyCounter,
    store_auditor::{ReportedDefect, reported_defects},
};
use http::{StatusCode, Uri};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    json_response_or_503, search::Search, tasks::describe_import_failure, timestamp_to_unix_seconds,
};
use crate::{
    admin::{Admin, service_unavailable_response, usage::project_names},
    app::App,
};

/// How long the node tries to confirm that its copy of the registry is current.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// A longer value of a property is cut off.
const MAX_VALUE_CHARACTERS: usize = 2000;

/// The names of projects, by ID.
type Names = BTreeMap<String, String>;

/// An image's row in the list together with its details, as one object.
#[derive(Serialize)]
struct ImagePage {
    #[serde(flatten)]
    summary: Value,
    #[serde(flatten)]
    details: Value,
    nodes: Value,
    coverage: Value,
}

/// `GET /console/api/images`, with the fields of the search form and `marker`.
pub(super) async fn list_images(State(admin): State<Arc<Admin>>, uri: Uri) -> Response {
    let names = project_names(&admin.app).await;
    let mut search = match Search::parse(&uri, &names) {
        Ok(search) => search,
        Err(why) => return error_response(StatusCode::BAD_REQUEST, why),
    };
    let coverage = last_use::merge_last_uses_from_peers(&admin.app).await;
    if search.usage.unused_for.is_some() && !coverage.missing_nodes.is_empty() {
        let nodes = coverage.missing_nodes.join(", ");
        let why = format!("which images are unused is unknown without a report from {nodes}");
        return error_response(StatusCode::CONFLICT, why);
    }
    blocking(move || {
        let view = admin.app.registry.read_local();
        // A node remembers deleted images only for a while. Other errors come up again in the search.
        if view.find_marker(&search.query).is_err() {
            search.query.marker = None;
        }
        json_response_or_503(search_images_as_json(
            &admin.app, &view, search, &coverage, &names,
        ))
    })
    .await
}

/// `GET /console/api/image?id=ID`
pub(super) async fn show_image(State(admin): State<Arc<Admin>>, uri: Uri) -> Response {
    let Some(id) = parameter(&uri, "id").and_then(|id| id.parse::<ImageId>().ok()) else {
        return error_response(StatusCode::BAD_REQUEST, "id must be an image ID");
    };
    let (names, reports, coverage, confirmed) = tokio::join!(
        project_names(&admin.app),
        reports::image_on_all_nodes(&admin.app, id),
        last_use::merge_last_uses_from_peers(&admin.app),
        timeout(CONFIRM_TIMEOUT, admin.app.registry.confirm()),
    );
    let is_current = matches!(confirmed, Ok(Ok(_)));
    blocking(move || {
        let view = admin.app.registry.read_local();
        let image = match view.image(id) {
            Ok(Some(image)) => image,
            Ok(None) if is_current => {
                let why = match deletions::find(&view, id) {
                    Ok(Some(deletion)) => deletion.to_string(),
                    Ok(None) => "there is no such image".to_owned(),
                    Err(error) => return service_unavailable_response(error),
                };
                return error_response(StatusCode::NOT_FOUND, why);
            }
            Ok(None) => {
                let why = "the registry is unreachable, so it is unknown whether the image exists";
                return service_unavailable_response(why);
            }
            Err(error) => return service_unavailable_response(error),
        };
        let nodes = reports.into_iter().map(|(node, report)| match report {
            Ok(map) => json!({"node": node, "map": map}),
            Err(why) => json!({"node": node, "error": why}),
        });
        let has_clones = find_clones(&admin.app, slice::from_ref(&image))
            .pop()
            .flatten();

        json_response_or_503(CopyCounter::new(&admin.app, &view).and_then(|counter| {
            let defects = reported_defects(&admin.app.registry)?;
            let page = ImagePage {
                summary: image_summary_json(
                    &admin.app, &counter, &defects, &image, has_clones, &names,
                ),
                details: image_details_json(&admin.app, &view, &image, &names)?,
                nodes: Value::from_iter(nodes),
                coverage: last_use_coverage_json(&coverage),
            };
            Ok(json!(page))
        }))
    })
    .await
}

fn search_images_as_json(
    app: &App,
    view: &View,
    search: Search,
    coverage: &Coverage,
    names: &Names,
) -> Result<Value> {
    let counter = CopyCounter::new(app, view)?;
    let defects = reported_defects(&app.registry)?;
    let is_first_page = search.query.marker.is_none();
    let page = search.find_next_image_page(app, view, coverage, &counter)?;
    let rows = page
        .images
        .iter()
        .zip(find_clones(app, &page.images))
        .map(|(image, has_clones)| {
            image_summary_json(app, &counter, &defects, image, has_clones, names)
        });
    Ok(json!({
        "images": Value::from_iter(rows),
        "is_first_page": is_first_page,
        "total": page.total,
        "next": page.next.map(|id| id.to_string()),
        "coverage": last_use_coverage_json(coverage),
    }))
}

fn last_use_coverage_json(coverage: &Coverage) -> Value {
    json!({
        "tracked_since": coverage.tracked_since.map(timestamp_to_unix_seconds),
        "missing_nodes": coverage.missing_nodes,
    })
}

fn image_details_json(app: &App, view: &View, image: &Image, names: &Names) -> Result<Value> {
    let properties = image.attributes.properties.iter().map(|(name, value)| {
        let mut value = value.clone().unwrap_or_default();
        if !value.contains(char::is_whitespace) {
            value = without_credentials(&value).into_owned();
            // The query of a signed URL is a credential too.
            if let Some(start) = value.find('?').filter(|at| value[..*at].contains("://")) {
                value.replace_range(start.., "?…");
            }
        }
        if let Some((end, _)) = value.char_indices().nth(MAX_VALUE_CHARACTERS) {
            value.replace_range(end.., "…");
        }
        json!({"name": name, "value": value})
    });

    let members = view.members(image.id)?.into_iter();
    let members = members.map(|member| match names.get(&member.member_id) {
        Some(name) => {
            json!({"project": member.member_id, "name": name, "status": member.status.as_str()})
        }
        None => json!({"project": member.member_id, "status": member.status.as_str()}),
    });
    let holds = holds::valid_at(
        view,
        image.id,
        app.registry.expiry_clock(app.config.api.hold_ttl),
    )?
    .into_iter()
    .map(|hold| {
        json!({
            "project": hold.project(),
            "name": hold.project().and_then(|id| names.get(id)),
            "expires_at": timestamp_to_unix_seconds(hold.until),
        })
    });
    let length = image.manifest.map_or(0, |manifest| manifest.length);

    Ok(json!({
        "virtual_size": image.virtual_size,
        "checksum": image.checksum,
        "protected": image.attributes.protected,
        "tags": image.attributes.tags,
        "chunks": length.div_ceil(u64::from(CHUNK_SIZE)),
        "properties": Value::from_iter(properties),
        "members": Value::from_iter(members),
        "holds": Value::from_iter(holds),
        "deletion": deletions::find(view, image.id)?.map(|deletion| deletion.to_string()),
        "import_failure": describe_import_failure(view, image)?,
    }))
}

fn image_summary_json(
    app: &App,
    counter: &CopyCounter,
    defects: &[ReportedDefect],
    image: &Image,
    has_clones: Option<bool>,
    names: &Names,
) -> Value {
    let copies = image.copies().map(|copy| {
        let reported = defects
            .iter()
            .find(|defect| defect.refers_to(image.id, &copy));
        json!({
            "store": copy.store,
            "node": copy.holder(),
            "defect": copy.defect(),
            "finding": reported.map(|defect| &defect.finding),
            "problem": counter.unusable_copy_reason(image.id, &copy),
        })
    });
    let attributes = &image.attributes;
    json!({
        "id": image.id.to_string(),
        "name": attributes.name,
        "owner": attributes.owner,
        "owner_name": attributes.owner.as_ref().and_then(|id| names.get(id)),
        "status": image.status.as_str(),
        "visibility": attributes.visibility.as_str(),
        "hidden": attributes.os_hidden,
        "disk_format": attributes.disk_format,
        "size": image.size,
        "created_at": timestamp_to_unix_seconds(image.created_at),
        "last_used": app.data.last_use.get(image).map(timestamp_to_unix_seconds),
        "has_clones": has_clones,
        "copies": Value::from_iter(copies),
        "copy_count": counter.count(image),
    })
}
