//! Detects rules that select images only by what any project can write, such as a tag or a property.

use glimpse_protocol::list_query;
use glimpse_registry::query::{Filter, ListQuery, TextColumn, VisibilityFilter};

use crate::{AuthMode, Config, Problems};

impl Config {
    /// Returns true if a pinned set selects only public images, because any project could otherwise enter it.
    #[doc(hidden)]
    pub fn pins_only_public_images(&self, set: &ListQuery) -> bool {
        let names_images =
            |filter: &Filter| matches!(filter, Filter::Id(_) | Filter::Text(TextColumn::Owner, _));
        self.auth.mode != AuthMode::None
            && set.visibility == VisibilityFilter::Default
            && !set.filters.iter().any(names_images)
    }

    pub(super) fn warn_tenant_rules(&self, found: &mut Problems) {
        for set in &self.workers.prefetcher.pinned_sets {
            let query = list_query::image_set_query(set, &self.limits);
            if query.is_ok_and(|query| self.pins_only_public_images(&query)) {
                let message = format!(
                    "{set:?} has no visibility, owner or id, so it pins only public images"
                );
                found.add("workers.prefetcher.pinned_sets", message);
            }
        }

        // A placement rule is not narrowed, because images that rely on it would lose copies.
        for (index, rule) in self.placement.iter().enumerate() {
            let is_open = rule.project.is_empty() && rule.visibility.is_empty();
            if self.auth.mode != AuthMode::None && is_open && !rule.properties.is_empty() {
                let message = "any project that may set these properties can make the rule apply to its images; add \
                    project or visibility";
                found.add(format!("placement[{index}].properties"), message);
            }
        }
    }
}
