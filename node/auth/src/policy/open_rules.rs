//! Finds the rules of policy files that open an operation to everyone.

use super::{Rule, Rules, Target, check::Check, defaults};
use crate::Context;

/// The operations that only read begin with one of these. Their rules may be open: visibility still applies.
const READ_PREFIXES: [&str; 3] = ["get_", "download_", "list_metadef_"];

/// Rules that no operation evaluates directly.
const UNUSED_RULES: [&str; 2] = ["add_task", "modify_task"];

impl Rules {
    /// Returns a warning that names the rules which allow a caller without roles from an unrelated project, if a policy
    /// file has caused that. The warning begins with the place of the first of them.
    pub fn open_rules_warning(&self) -> Option<(&str, String)> {
        let open = self.iter().filter(|rule| self.allows_everyone(rule));
        let sources = open.filter_map(|rule| Some((rule, self.find_overridden_rule(rule)?)));
        let (open, sources): (Vec<_>, Vec<_>) = sources.unzip();
        let place = &sources.first()?.place;
        let names: Vec<_> = open.iter().map(|rule| format!("`{}`", rule.name)).collect();
        let warning = format!(
            "these rules allow every user, whatever the role: {}. Changes to an image stay limited to the users of its \
             project. Delete the rules from the file to get the defaults (docs/reference/auth.md)",
            names.join(", ")
        );
        Some((place, warning))
    }

    fn allows_everyone(&self, rule: &Rule) -> bool {
        let name = &*rule.name;
        let is_operation = defaults::find_default_rule(name)
            .is_some_and(|rule| rule.project_scoped)
            && !READ_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            && !UNUSED_RULES.contains(&name);
        let stranger = Context {
            project_id: Some("unrelated project".to_owned()),
            ..Context::default()
        };
        let target = Target {
            owner: Some("owning project"),
            visibility: Some("private"),
            ..Target::default()
        };
        (is_operation || name == "context_is_admin")
            && self.evaluate_check(name, &rule.check, &stranger, &target, None)
    }

    /// Returns the first rule from a policy file among `rule` and the rules that it refers to.
    fn find_overridden_rule<'a>(&'a self, rule: &'a Rule) -> Option<&'a Rule> {
        if !rule.is_default() {
            return Some(rule);
        }
        rule.check.flatten().into_iter().find_map(|check| {
            let Check::Rule(index) = check else {
                return None;
            };
            self.find_overridden_rule(self.rule(*index)?)
        })
    }
}
