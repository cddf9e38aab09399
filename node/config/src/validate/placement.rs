//! Validates that each `[[placement]]` rule is consistent and names a store that can fulfil it.

use std::collections::BTreeSet;

use glimpse_keystone::project::looks_like_id;
use glimpse_model::image::Visibility;

use crate::{AuthMode, Config, Problems, sections::placement::PROJECT_ID_PREFIX};

impl Config {
    pub(super) fn check_placement(&self, found: &mut Problems) {
        for (index, rule) in self.placement.iter().enumerate() {
            let mut refuse = |key: &str, why: &str| {
                found.add(format!("placement[{index}].{key}"), why);
            };
            let store = self.stores.iter().find(|store| store.name == rule.store);
            match (store.map(|store| store.kind.as_str()), rule.copies) {
                (None, 0 | 1) if rule.store.is_empty() && !rule.sites.is_empty() => {}
                (None, _) => refuse("store", "must be the name of a store in [[stores]]"),
                (Some("http"), _) => refuse(
                    "store",
                    "must be a writable store; an http store is read-only",
                ),
                (Some("file"), _) | (_, 0 | 1) => {}
                _ => refuse(
                    "copies",
                    "must be 1: a store of this type handles its own replication",
                ),
            }
            if !rule.nodes.is_empty() && store.is_none_or(|store| store.kind != "file") {
                refuse("nodes", "can be set only for a store of type file");
            } else if (1..rule.copies).contains(&BTreeSet::from_iter(&rule.nodes).len()) {
                refuse("nodes", "must list at least as many nodes as copies");
            }
            // A record has only its owner's ID, and a node's login may not list projects.
            let is_id = looks_like_id(&rule.project) || rule.project.starts_with(PROJECT_ID_PREFIX);
            if self.auth.mode == AuthMode::Keystone && !rule.project.is_empty() && !is_id {
                refuse(
                    "project",
                    "must be the project's ID, because a name selects no image; if this is an ID, put `id:` before it",
                );
            }
            if !rule.visibility.is_empty() && Visibility::parse(&rule.visibility).is_none() {
                refuse("visibility", "must be public, community, shared or private");
            }
            if rule.max_size != 0 && rule.max_size < rule.min_size {
                refuse("max_size", "must not be less than min_size");
            }
            if !rule.max_age.is_zero() && rule.max_age < rule.min_age {
                refuse("max_age", "must not be less than min_age");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_name_in_a_rule_is_refused() {
        for (project, is_refused) in [
            ("research", true),
            ("0123456789abcdef0123456789abcdef", false),
            ("id:12345", false),
            ("", false),
        ] {
            let mut config = Config::default();
            config.auth.mode = AuthMode::Keystone;
            let rule = format!("project = '{project}'");
            config.placement.push(toml::from_str(&rule).unwrap());

            let problems = config.problems();
            let is_reported = problems
                .iter()
                .any(|problem| problem.key == "placement[0].project");
            assert_eq!(is_reported, is_refused, "{project}");
        }
    }
}
