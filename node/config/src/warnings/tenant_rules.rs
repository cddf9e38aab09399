//! Detects placement rules that select images only by what any project can write.

use crate::{AuthMode, Config, Problems};

impl Config {
    pub(super) fn warn_tenant_rules(&self, found: &mut Problems) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_that_may_select_other_projects_are_reported() {
        for (rule, key) in [
            ("properties.tier = 'gold'\nproject = 'id:1'", None),
            ("properties.tier = 'gold'", Some("placement[0].properties")),
            ("properties.tier = 'gold'\nvisibility = 'public'", None),
        ] {
            let mut config = Config::default();
            config.auth.mode = AuthMode::Keystone;
            config.placement.push(toml::from_str(rule).unwrap());

            let mut found = Problems::default();
            config.warn_tenant_rules(&mut found);
            let keys = Vec::from_iter(found.0.iter().map(|problem| problem.key.as_str()));
            assert_eq!(keys, Vec::from_iter(key), "{rule}");
        }
    }
}
