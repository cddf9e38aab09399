//! Pinned sets: images that match a configured query stay in this node's cache for as long as they match.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_cache::Keep;
use glimpse_config::AuthMode;
use glimpse_data::{cached, services::Services, stores::locations::Locations};
use glimpse_model::{
    image::Visibility,
    query::{Filter, ListQuery, TextColumn, VisibilityFilter},
};
use glimpse_protocol::list_query;
use glimpse_registry::View;

use crate::{StepError, cleaner::run_blocking};

/// Pins and queues the images that newly match `workers.prefetcher.pinned_sets`, and unpins those that no longer do.
pub(super) async fn update_pins_from_queries(services: &Arc<Services>) -> Result<(), StepError> {
    let sets = &services.config.workers.prefetcher.pinned_sets;
    if sets.is_empty() && !services.data.cached.has_pins_of_sets() {
        return Ok(());
    }
    let view = services.registry.read().await?;
    let services = Arc::clone(services);
    run_blocking(move || {
        let cached = &services.data.cached;
        let members = find_images_matching_pin_queries(&services, &view)?;
        let mut wanted = cached.pin_sets(&members);
        // Also queue the images that the prefetcher had given up on, to try them again.
        wanted.extend(cached.failures().iter().map(|failure| failure.image));
        cached::apply_pins(&services, &view, &[])?;
        let pins = cached.pins();
        for id in &members {
            if wanted.contains(id) && pins.contains(id) && !cached.enqueue(*id) {
                // The image could not be queued. Unpin it, so that the next check of the pinned sets treats it as new
                // and tries again.
                cached.pin(*id, false);
            }
        }
        Ok(())
    })
    .await
}

/// Returns the images that are in a pinned set but not pinned yet. Changes nothing.
pub(super) async fn find_images_to_pin(
    services: &Arc<Services>,
) -> Result<Vec<ImageId>, StepError> {
    let view = services.registry.read().await?;
    let services = Arc::clone(services);
    run_blocking(move || {
        let mut members = find_images_matching_pin_queries(&services, &view)?;
        let pins = services.data.cached.pins();
        members.retain(|id| !pins.contains(id));
        Ok(members)
    })
    .await
}

/// Returns the images that match `workers.prefetcher.pinned_sets`, in the order in which the sets are configured. Cache
/// space is allocated in that order.
fn find_images_matching_pin_queries(
    services: &Services,
    view: &View,
) -> Result<Vec<ImageId>, glimpse_registry::Error> {
    let config = &services.config;
    let mut members = Vec::new();
    let sets = config.workers.prefetcher.pinned_sets.iter();
    // `ok()` hides no errors here, because a configuration with an invalid set is rejected.
    for mut query in sets.filter_map(|set| list_query::image_set_query(set, &config.limits).ok()) {
        glimpse_config::apply_name_match(&mut query, config.api.name_match);
        // Any project could make its own images match, for example with a tag, but only an admin can publish one.
        if config.auth.mode != AuthMode::None && !says_whose_images(&query) {
            query.visibility = VisibilityFilter::Only(Visibility::Public);
        }

        for image in view.list(&query)? {
            let is_kept = Locations::of(&image, &services.stores, &[]).keep() != Keep::Memory;
            if is_kept && !members.contains(&image.id) {
                members.push(image.id);
            }
        }
    }
    Ok(members)
}

/// Returns true if a query names a visibility, an owner or the images themselves.
fn says_whose_images(query: &ListQuery) -> bool {
    let names_images =
        |filter: &Filter| matches!(filter, Filter::Id(_) | Filter::Text(TextColumn::Owner, _));
    query.visibility != VisibilityFilter::Default || query.filters.iter().any(names_images)
}
