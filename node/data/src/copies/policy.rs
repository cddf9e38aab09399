//! Derives from the configuration how many copies of an image each store must have.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_base::Timestamp;
use glimpse_config::{Config, Placement};
use glimpse_model::image::Image;

use super::{
    requirements::{PlacementRequirement, choose_holders},
    roster::Roster,
};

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
        let nodes = roster.members.iter().filter(|one| !one.is_draining).count();
        let default = self.default_requirement(nodes);
        let default_in = |store: &str| {
            if roster.is_per_node_store(store) {
                default
            } else {
                None
            }
        };

        let mut wanted = BTreeMap::new();
        for (store, rules) in self.rules_by_store(image, now) {
            wanted.insert(store, rule_requirements(&rules, default_in(store)));
        }
        for store in image.locations.iter().map(|at| at.store.as_str()) {
            if let Some(default) = default_in(store) {
                wanted.entry(store).or_insert_with(|| vec![default]);
            }
        }
        wanted
    }

    /// Returns the requirements that every image in a store with a directory on each node has. `nodes` is the number of
    /// members that are not draining.
    pub fn common_requirements(&self, store: &str, nodes: usize) -> Vec<PlacementRequirement<'_>> {
        let rules = self.rules.iter();
        let rules = rules.filter(|rule| rule.store == store && selects_every_image(rule));
        let default = self.default_requirement(nodes);
        let mut requirements = rule_requirements(&Vec::from_iter(rules), default);
        if requirements.is_empty() {
            requirements.extend(default);
        }
        requirements
    }

    /// Returns how many of `nodes` must have a copy before an upload with these requirements is acknowledged.
    pub fn copies_before_acknowledgement(
        &self,
        requirements: &[PlacementRequirement],
        nodes: &[&str],
    ) -> usize {
        let choice = choose_holders(requirements, nodes);
        let min_copies = match self.min_copies {
            0 => DEFAULT_COPIES.min(nodes.len()),
            configured => configured,
        };
        min_copies.min(choice.holders.len() + choice.missing)
    }

    /// Returns the rules that select the image, by store.
    pub(super) fn rules_by_store(
        &self,
        image: &Image,
        now: Timestamp,
    ) -> BTreeMap<&str, Vec<&Placement>> {
        let mut selected = BTreeMap::<_, Vec<_>>::new();
        for rule in &self.rules {
            // A deleted image keeps its copies, but is not copied to additional stores.
            let may_enter = !image.is_deleted() || image.is_in(&rule.store);
            if !rule.store.is_empty() && may_enter && rule.selects(image, now) {
                selected.entry(rule.store.as_str()).or_default().push(rule);
            }
        }
        selected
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

fn selects_every_image(rule: &Placement) -> bool {
    rule.project.is_empty()
        && rule.properties.is_empty()
        && rule.visibility.is_empty()
        && (rule.min_size, rule.max_size) == (0, 0)
        && rule.min_age.is_zero()
        && rule.max_age.is_zero()
}

/// Returns the requirements of the `rules` that select one image for one store. `default` is the store's requirement
/// without rules, and a rule that does not set `copies` keeps that number.
pub(crate) fn rule_requirements<'a>(
    rules: &[&'a Placement],
    default: Option<PlacementRequirement<'static>>,
) -> Vec<PlacementRequirement<'a>> {
    let default_copies = default.map_or(1, |default| default.copies);
    let mut requirements = Vec::new();
    for &rule in rules {
        let nodes = BTreeSet::from_iter(&rule.nodes);
        let copies = if rule.copies > 0 {
            rule.copies
        } else if nodes.is_empty() {
            default_copies
        } else {
            // Each rule for other nodes, such as those of another rack, provides one of the copies.
            let elsewhere = rules.iter().filter(|other| {
                !other.nodes.is_empty() && other.nodes.iter().all(|node| !nodes.contains(node))
            });
            let remaining = default_copies.saturating_sub(elsewhere.count());
            remaining.min(nodes.len()).max(1)
        };
        requirements.push(PlacementRequirement {
            copies,
            nodes: &rule.nodes,
            is_default: false,
        });
    }
    requirements
}
