//! Detects rules that select images only by what any project can write, such as a tag or a property.

use glimpse_keystone::project::looks_like_id;
use glimpse_model::query::{Filter, ListQuery, TextColumn, VisibilityFilter};
use glimpse_protocol::list_query;

use crate::{AuthMode, Config, Problems};

impl Config {
    /// Returns true if any project can make its own images match a pinned set, and the set does not ask for that.
    pub fn is_open_to_all_projects(&self, set: &ListQuery) -> bool {
        let names_images =
            |filter: &Filter| matches!(filter, Filter::Id(_) | Filter::Text(TextColumn::Owner, _));
        self.auth.mode != AuthMode::None
            && set.visibility == VisibilityFilter::Default
            && !set.filters.iter().any(names_images)
    }

    pub(super) fn warn_tenant_rules(&self, found: &mut Problems) {
        for set in &self.workers.prefetcher.pinned_sets {
            let query = list_query::image_set_query(set, &self.limits);
            if query.is_ok_and(|query| self.is_open_to_all_projects(&query)) {
                let message = format!(
                    "{set:?} has no visibility, owner or id, so any project can get its images pinned"
                );
                found.add("workers.prefetcher.pinned_sets", message);
            }
        }

        for (index, rule) in self.placement.iter().enumerate() {
            // This is no error, because some clouds have chosen other IDs than those that Keystone generates.
            if self.auth.mode == AuthMode::Keystone
                && !rule.project.is_empty()
                && !looks_like_id(&rule.project)
            {
                let message = "does not look like a project's ID; a name selects no image";
                found.add(format!("placement[{index}].project"), message);
            }

            let is_open = rule.project.is_empty() && rule.visibility.is_empty();
            if self.auth.mode != AuthMode::None && is_open && !rule.properties.is_empty() {
                let message = "any project that may set these properties can make the rule apply to its images; add \
                    project or visibility";
                found.add(format!("placement[{index}].properties"), message);
            }
        }
    }
}
