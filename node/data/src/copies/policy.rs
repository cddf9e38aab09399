//! Derives from the configuration how many copies of an image each store must have.

use std::collections::BTreeMap;

use glimpse_base::Timestamp;
use glimpse_config::{Config, Placement};
use glimpse_model::image::Image;

use super::{requirements::PlacementRequirement, roster::Roster};

/// The number of copies, and the number that precede an acknowledgement, if the configuration gives none.
pub(crate) const DEFAULT_COPIES: usize = 2;

/// The settings that determine the number of copies.
#[derive(Debug, Clone, Default)]
pub struct CopyPolicy {
    /// The `[[placement]]` rules.
    pub rules: Vec<Placement>,
    /// The value of `cluster.copies`.
    pub copies: usize,
    /// The value of `cluster.min_copies`.
    pub min_copies: usize,
}

impl CopyPolicy {
    /// Reads the settings.
    pub fn from_config(config: &Config) -> Self {
        Self {
            rules: config.placement.clone(),
            copies: config.cluster.copies,
            min_copies: config.cluster.min_copies,
        }
    }

    /// Returns the requirements for an image that has its data, by store.
    pub fn requirements<'a>(
        &'a self,
        roster: &Roster,
        image: &'a Image,
        now: Timestamp,
    ) -> BTreeMap<&'a str, Vec<PlacementRequirement<'a>>> {
        let mut wanted = self.requirements_from_rules(image, now);
        let nodes = roster.members.iter().filter(|one| !one.is_draining).count();
        if let Some(default) = self.default_requirement(nodes) {
            let stores = image.locations.iter().map(|at| at.store.as_str());
            for store in stores.filter(|store| roster.is_per_node_store(store)) {
                wanted.entry(store).or_insert_with(|| vec![default]);
            }
        }
        wanted
    }

    /// Returns the requirements of the rules that select the image, by store.
    pub(super) fn requirements_from_rules(
        &self,
        image: &Image,
        now: Timestamp,
    ) -> BTreeMap<&str, Vec<PlacementRequirement<'_>>> {
        let mut wanted = BTreeMap::<_, Vec<_>>::new();
        for rule in &self.rules {
            // A deleted image keeps its copies, but is not copied to additional stores.
            let may_enter = !image.is_deleted() || image.is_in(&rule.store);
            if !rule.store.is_empty() && may_enter && rule.selects(image, now) {
                let requirements = wanted.entry(rule.store.as_str()).or_default();
                requirements.push(PlacementRequirement {
                    copies: rule.copies,
                    nodes: &rule.nodes,
                    is_default: false,
                });
            }
        }
        wanted
    }

    /// Returns the requirement for images that no rule selects, or `None` if one copy is enough. `nodes` is the number
    /// of members that are not draining.
    pub(crate) fn default_requirement(
        &self,
        nodes: usize,
    ) -> Option<PlacementRequirement<'static>> {
        let copies = match self.copies {
            0 => DEFAULT_COPIES.min(nodes).max(self.min_copies),
            configured => configured,
        };
        (copies > 1).then_some(PlacementRequirement {
            copies,
            nodes: &[],
            is_default: true,
        })
    }
}
