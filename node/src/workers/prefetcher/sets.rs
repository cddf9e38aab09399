//! Pinned sets: the images that a query finds stay in this node's cache, for as long as it finds them.

use std::sync::Arc;

use glimpse_cache::Keep;
use glimpse_registry::{View, image::ImageId};

use crate::{
    api::list_query,
    app::App,
    data::{cached, locations::Locations},
    workers::{StepError, cleaner::off_thread},
};

/// Pins and queues what has come into `workers.prefetcher.pinned_sets`, and lets go of what has left them.
pub(super) async fn follow(app: &Arc<App>) -> Result<(), StepError> {
    let sets = &app.config.workers.prefetcher.pinned_sets;
    if sets.is_empty() && !app.data.cached.has_pins_of_sets() {
        return Ok(());
    }
    let (view, app) = (app.registry.read().await?, Arc::clone(app));
    off_thread(move || {
        let (cached, members) = (&app.data.cached, members(&app, &view)?);
        let mut wanted = cached.pin_sets(&members);
        // A fetch that was given up gets another chance.
        wanted.extend(cached.failures().iter().map(|failure| failure.image));
        cached::apply_pins(&app, &view, &[])?;
        let pins = cached.pins();
        for id in members
            .iter()
            .filter(|id| wanted.contains(id) && pins.contains(id))
        {
            if !cached.enqueue(*id) {
                // So that it is new again the next time.
                cached.pin(*id, false);
            }
        }
        Ok(())
    })
    .await
}

/// Those that have come into the sets. Changes nothing.
pub(super) async fn unpinned(app: &Arc<App>) -> Result<Vec<ImageId>, StepError> {
    let (view, app) = (app.registry.read().await?, Arc::clone(app));
    off_thread(move || {
        let (mut members, pins) = (members(&app, &view)?, app.data.cached.pins());
        members.retain(|id| !pins.contains(id));
        Ok(members)
    })
    .await
}

/// In the order of the sets, which is that in which they get room.
fn members(app: &App, view: &View) -> Result<Vec<ImageId>, glimpse_registry::Error> {
    let mut members = Vec::new();
    let sets = app.config.workers.prefetcher.pinned_sets.iter();
    // A configuration with one that is wrong is refused.
    for mut query in sets.filter_map(|set| list_query::of_set(set, &app.config.limits).ok()) {
        list_query::apply_name_match(&mut query, app.config.api.name_match);
        for image in view.list(&query)? {
            let is_kept = Locations::of(&image, &app.stores, &[]).keep() != Keep::Memory;
            if is_kept && !members.contains(&image.id) {
                members.push(image.id);
            }
        }
    }
    Ok(members)
}
