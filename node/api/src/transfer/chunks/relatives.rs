//! Finds the relative from which an image without boots inherits its boot set.
//!
//! The search sees only images that the caller may download and the image's owner can see. The boots and the data of
//! the others are never read, and a set that was derived from one of them for another caller is never found.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use glimpse_auth::Context;
use glimpse_base::{
    ImageId,
    concurrency::{spawn, spawn_blocking},
};
use glimpse_data::records::stored_boots::{StoredBoots, has_any_boots};
use glimpse_derived::{
    base_indexes::named_bases,
    inherited_boots::{self, Relative},
};
use glimpse_model::{
    image::{Image, Visibility},
    query::{
        Direction, Filter, ListQuery, MemberFilter, Scope, SortKey, TextColumn, VisibilityFilter,
    },
    status::Status,
};
use glimpse_protocol::{boot_set::Boot, delta_base::Lineage};
use glimpse_registry::{Result, View};

use super::boot_sets::{image_chunk_count, visible_boots};
use crate::{authorize, state::ApiState, transfer::image_data::check_download_access};

/// Maximum number of images whose relatives one search looks at, which bounds the length of a chain.
const MAX_STEPS: usize = 4;

/// The limits of each of the four lists in which relatives are looked for.
const MAX_LISTED_IMAGES: usize = 256;
const MAX_LISTED_BYTES: usize = 4 << 20;

/// Starts deriving an image's inherited boot set in the background, so that its first boot finds it ready.
pub(super) fn prepare_inherited_boot_set(app: &Arc<ApiState>, context: &Context, id: &str) {
    let Ok(id) = id.parse::<ImageId>() else {
        return;
    };
    // It is a host that will ask, and the caller does not get the result.
    let host = Context {
        is_image_host: true,
        ..context.clone()
    };
    let app = Arc::clone(app);
    spawn(async move { inherit_boot_set(&app, &host, id, Duration::ZERO).await });
}

/// Returns the boot set that an image inherits, unless it has no suitable relative or `wait` is too short to derive it.
pub(super) async fn inherit_boot_set(
    app: &Arc<ApiState>,
    context: &Context,
    id: ImageId,
    wait: Duration,
) -> Option<Arc<Boot>> {
    let mut search = Search {
        app: Arc::clone(app),
        context: context.clone(),
        visited: HashSet::new(),
    };
    let found = spawn_blocking(move || search.run(id)).await;
    // A boot set is only a hint, so a failure is not the caller's concern.
    let (image, relative) = found.ok()?.ok()??;
    inherited_boots::inherit_boot_set(&app.inherited_boots, &app.plane, image, relative, wait).await
}

struct Search {
    app: Arc<ApiState>,
    context: Context,
    /// The images whose relatives have been looked at.
    visited: HashSet<ImageId>,
}

impl Search {
    /// Returns the image and its best relative that has boots, unless the image has a finished boot itself.
    fn run(&mut self, id: ImageId) -> Result<Option<(Arc<Image>, Relative)>> {
        let view = self.app.registry.read_local();
        let boots = visible_boots(&StoredBoots::load(&view, id)?, &self.context);
        if !has_any_boots(&view)? || !boots.chunk_lists().is_empty() {
            return Ok(None);
        }
        let Some(image) = view.image(id)? else {
            return Ok(None);
        };
        if !self.may_read(&view, &image)? {
            return Ok(None);
        }

        let owner = authorize::owner_scope(&image);
        let relative = self.find_booted_relative(&view, &image, &owner)?;
        Ok(relative.map(|relative| (image, relative)))
    }

    /// Goes through the image's relatives, best first. A predecessor without boots stands for its own relatives.
    /// `owner` is that of the image that inherits.
    fn find_booted_relative(
        &mut self,
        view: &View,
        image: &Image,
        owner: &Scope,
    ) -> Result<Option<Relative>> {
        if self.visited.len() == MAX_STEPS {
            return Ok(None);
        }
        self.visited.insert(image.id);

        let predecessors = named_bases(image);
        let mut candidates = self.list_candidates(view, image)?;
        for id in &predecessors {
            candidates.extend(view.image(*id)?.map(|found| (*id, found)));
        }
        let lineages = Vec::from_iter(
            candidates
                .iter()
                .map(|(id, candidate)| (*id, lineage_of(candidate))),
        );
        let ranked =
            lineage_of(image).rank_bases(lineages.iter().map(|(id, lineage)| (*id, lineage)));

        for other in ranked.iter().filter_map(|id| candidates.get(id)) {
            if self.visited.contains(&other.id)
                || !view.visible(other, owner)?
                || !self.may_read(view, other)?
            {
                continue;
            }
            let stored = StoredBoots::load(view, other.id)?;
            let boots = visible_boots(&stored, &self.context);
            if !boots.is_empty() {
                let sees_all = boots == stored.of_all_projects();
                let project = self.context.project_id.clone().unwrap_or_default();
                let set = boots.boot_set(image_chunk_count(other));
                return Ok(Some(Relative {
                    image: Arc::clone(other),
                    reads: set.merged_with(&boots.running()),
                    is_provisional: set.exact.is_empty(),
                    only_project: (!sees_all).then_some(project),
                }));
            }
            if predecessors.contains(&other.id)
                && let Some(relative) = self.find_booted_relative(view, other, owner)?
            {
                return Ok(Some(relative));
            }
        }
        Ok(None)
    }

    /// Returns the newest images of the same owner, and the newest public ones. A catalog hides its older builds.
    fn list_candidates(&self, view: &View, image: &Image) -> Result<HashMap<ImageId, Arc<Image>>> {
        let mut selections = vec![(VisibilityFilter::Only(Visibility::Public), None)];
        if let Some(owner) = &image.attributes.owner {
            let same_owner = Filter::Text(TextColumn::Owner, vec![owner.clone()]);
            selections.push((VisibilityFilter::All, Some(same_owner)));
        }

        let mut candidates = HashMap::new();
        for (visibility, filter) in selections {
            let mut filters = Vec::from_iter(filter);
            filters.push(Filter::Status(vec![Status::Active]));
            for hidden in [false, true] {
                let page = view.list(&ListQuery {
                    scope: authorize::visibility_scope(&self.context),
                    visibility,
                    member: MemberFilter::All,
                    hidden,
                    filters: filters.clone(),
                    sort: vec![
                        (SortKey::CreatedAt, Direction::Descending),
                        (SortKey::Id, Direction::Descending),
                    ],
                    marker: None,
                    limit: MAX_LISTED_IMAGES,
                    weight: MAX_LISTED_BYTES,
                })?;
                candidates.extend(page.into_iter().map(|other| (other.id, other)));
            }
        }
        Ok(candidates)
    }

    /// Returns true if the caller may download the image, and its data is not on a server that a user controls.
    fn may_read(&self, view: &View, image: &Image) -> Result<bool> {
        let scope = authorize::visibility_scope(&self.context);
        Ok(view.visible(image, &scope)?
            && check_download_access(&self.app, &self.context, image, &[]).is_ok()
            && image.manifest.is_some()
            && !image.locations.is_empty()
            && self.app.stores.are_all_writable(&image.locations))
    }
}

fn lineage_of(image: &Image) -> Lineage {
    let attributes = &image.attributes;
    // A lineage compares the times as text.
    let created_at = format!("{:020}", image.created_at.0);
    Lineage::from_fields(|key| match key {
        "name" => attributes.name.as_deref(),
        "owner" => attributes.owner.as_deref(),
        "created_at" => Some(created_at.as_str()),
        property => attributes.properties.get(property)?.as_deref(),
    })
}
