//! The parameters and fields of `GET /v2/images` that concern an image's last use and its copies. Their names have the
//! reserved prefix `os_glance_`, so no property has them, and a server that does not know them lists nothing.

use std::time::Duration;

use glimpse_auth::Context;
use glimpse_base::timestamp;
use glimpse_data::usage::{
    last_use::{self, Coverage},
    listing::{UsePage, UseQuery},
};
use glimpse_derived::usage::clones;
use glimpse_model::{
    image::Image,
    query::{Direction, Filter, ListQuery},
    status::Status,
};
use glimpse_protocol::image_use;
use http::{HeaderMap, Method};
use serde_json::json;

use crate::{ApiError, ApiResult, authorize, state::ApiState};

const LAST_USE: &str = "os_glance_last_use";
const UNUSED_FOR: &str = "os_glance_unused_for";
const SHORT_OF_COPIES: &str = "os_glance_short_of_copies";

/// Removes this module's parameters from `filters`, where the parser has put them as properties. Returns `None` if
/// there are none.
pub(super) fn take_last_use_parameters(filters: &mut Vec<Filter>) -> ApiResult<Option<UseQuery>> {
    let mut taken = filters.extract_if(.., |filter| {
        matches!(filter, Filter::Property(name, _) if [LAST_USE, UNUSED_FOR, SHORT_OF_COPIES].contains(&name.as_str()))
    });
    let mut wanted: Option<UseQuery> = None;
    while let Some(Filter::Property(name, value)) = taken.next() {
        let query = wanted.get_or_insert_default();
        let invalid = |expected: &str| {
            ApiError::bad_request(format!(
                "Invalid value '{value}' for '{name}'. It must be {expected}."
            ))
        };
        match (name.as_str(), value.as_str()) {
            (LAST_USE, "show") => {}
            (LAST_USE, "asc") => query.order = Some(Direction::Ascending),
            (LAST_USE, "desc") => query.order = Some(Direction::Descending),
            (LAST_USE, _) => return Err(invalid("show, asc or desc")),
            (UNUSED_FOR, text) => {
                let seconds = text.parse().map_err(|_| invalid("a number of seconds"))?;
                query.unused_for = Some(Duration::from_secs(seconds));
            }
            (_, "true") => query.short_of_copies = true,
            _ => return Err(invalid("true")),
        }
    }
    Ok(wanted)
}

/// A listing that asks for the last use.
pub(super) struct UseListing {
    pub(super) query: UseQuery,
    pub(super) coverage: Coverage,
}

impl UseListing {
    /// Authorizes the listing, and fetches the latest uses from the other nodes.
    pub(super) async fn authorize_and_fetch_uses(
        app: &ApiState,
        context: &Context,
        query: UseQuery,
    ) -> ApiResult<Self> {
        if !context.is_admin {
            return Err(ApiError::forbidden(
                "Only administrators may list images by their last use or their copies.",
            ));
        }
        let coverage = last_use::merge_last_uses_from_peers(app).await;
        if query.unused_for.is_some() && coverage.tracked_since.is_none() {
            return Err(ApiError::conflict(format!(
                "It is unknown which images are unused, because these nodes are unreachable: {}.",
                coverage.missing_nodes.join(", ")
            )));
        }
        Ok(Self { query, coverage })
    }

    /// Returns for each image of the page whether it has clones. A list of unused images first loses those that may
    /// have some. Blocks.
    pub(super) fn check_for_clones(
        &self,
        app: &ApiState,
        query: &ListQuery,
        page: &mut UsePage,
    ) -> Vec<Option<bool>> {
        if self.query.unused_for.is_none() {
            return clones::find_clones(app, &page.images);
        }

        // The list must go on even if this page ends up short.
        if query.is_full(&page.images) {
            page.resume_after = page.images.last().map(|image| image.id);
        }
        clones::retain_without_clones(app, &mut page.images);
        vec![Some(false); page.images.len()]
    }

    /// Adds the fields about its use to the image's JSON object, with which `out` must end.
    pub(super) fn append_last_use_json(
        &self,
        out: &mut Vec<u8>,
        app: &ApiState,
        image: &Image,
        has_clones: Option<bool>,
    ) {
        let used = app.data.last_use.get(image);
        let since = self.coverage.unused_since(image, used);
        let since = if has_clones == Some(false) {
            since
        } else {
            None
        };
        let times = [used, since];
        let [used, since] = times.map(|time| json!(time.map(timestamp::text)));
        let has_clones = json!(has_clones);
        let fields = format!(
            ",\"os_glance_last_used_at\":{used},\"os_glance_unused_since\":{since},\"os_glance_has_clones\":{has_clones}}}"
        );
        out.pop();
        out.extend_from_slice(fields.as_bytes());
    }

    /// Appends the page's member `last_use`.
    pub(super) fn write_tracking_coverage_json(&self, out: &mut Vec<u8>) {
        let coverage = json!({
            "tracked_since": self.coverage.tracked_since.map(timestamp::text),
            "missing_nodes": self.coverage.missing_nodes,
        });
        out.extend_from_slice(format!(",\"last_use\":{coverage}").as_bytes());
    }
}

/// Returns true if showing the image counts as a use, because its record hands out a location.
pub(crate) fn show_counts_as_use(
    app: &ApiState,
    context: &Context,
    image: &Image,
    headers: &HeaderMap,
) -> bool {
    let api = &app.config.api;
    let shows_any = api.show_image_direct_url || api.show_multiple_locations;
    let mut locations = image.locations.iter();
    locations.any(|at| shows_any || super::clones::is_shown_for_cloning(context, image, at))
        && (image.status != Status::Deactivated || context.is_admin)
        && image_use::counts_as_image_use(&Method::GET, headers)
        && authorize::may_see_locations(&app.policy, context, image)
}
