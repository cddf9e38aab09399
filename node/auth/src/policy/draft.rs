//! Collects rules while they are loaded, so that a rule can refer to one that is defined later.
//!
//! Once all rules are known, their references are validated: each must exist, there must be no cycle, and no chain may
//! be too long.

use std::collections::HashMap;

use glimpse_config::nearest_name;

use super::{
    PolicyError, Rule, Rules,
    check::{Attribute, CallerAttribute, Check, Subject},
    defaults,
    language::{self, SyntaxError},
};

/// The maximum length of a chain of rule references. It is limited because evaluation is recursive.
pub(super) const MAX_CHAIN: usize = 32;

/// The maximum number of checks that one decision may evaluate. Without it, a chain of rules that each refer twice to
/// the next would take exponential time.
pub(super) const MAX_CHECKS: usize = 100_000;

/// The rules that have been defined or referenced so far.
#[derive(Default)]
pub(super) struct RulesBuilder {
    by_name: HashMap<Box<str>, usize>,
    rules: Vec<PendingRule>,
}

struct PendingRule {
    name: Box<str>,
    /// The definition, or `None` if the rule has only been referenced so far.
    definition: Option<RuleDefinition>,
    extra_check: Option<Check>,
    /// The first rule that refers to this one.
    referrer: Option<usize>,
}

struct RuleDefinition {
    /// Where the rule is defined, for error messages.
    origin: String,
    text: Box<str>,
    check: Check,
}

impl RulesBuilder {
    fn intern(&mut self, name: &str, referrer: Option<usize>) -> usize {
        let index = match self.by_name.get(name) {
            Some(index) => *index,
            None => {
                let index = self.rules.len();
                self.by_name.insert(name.into(), index);
                self.rules.push(PendingRule {
                    name: name.into(),
                    definition: None,
                    extra_check: None,
                    referrer: None,
                });
                index
            }
        };
        if let Some(rule) = self.rules.get_mut(index) {
            rule.referrer = rule.referrer.or(referrer);
        }
        index
    }

    /// Parses and defines a rule, and returns its index.
    pub(super) fn define(
        &mut self,
        name: &str,
        text: &str,
        place: String,
        parse: impl FnOnce(&mut language::Intern<'_>) -> Result<Check, SyntaxError>,
    ) -> Result<usize, PolicyError> {
        let index = self.intern(name, None);
        match parse(&mut |reference| self.intern(reference, Some(index))) {
            Ok(check) => {
                if let Some(rule) = self.rules.get_mut(index) {
                    rule.definition = Some(RuleDefinition {
                        origin: place,
                        text: text.into(),
                        check,
                    });
                }
                Ok(index)
            }
            Err(source) => Err(PolicyError::Syntax {
                place,
                rule: name.into(),
                source,
            }),
        }
    }

    /// Adds an extra condition that applies only when the rule is enforced directly. The condition must not refer to
    /// other rules.
    pub(super) fn require(&mut self, name: &str, text: &str) -> Result<(), PolicyError> {
        let index = self.intern(name, None);
        let parsed = language::parse(text, &mut |reference| self.intern(reference, Some(index)));
        let besides = parsed.map_err(|source| PolicyError::Syntax {
            place: "the default rules".to_owned(),
            rule: name.into(),
            source,
        })?;
        if let Some(rule) = self.rules.get_mut(index) {
            rule.extra_check = Some(besides);
        }
        Ok(())
    }

    /// Marks a rule as used by something other than a rule, so that it is not reported as unused.
    pub(super) fn mark_used(&mut self, index: usize) {
        if let Some(rule) = self.rules.get_mut(index) {
            rule.referrer = Some(index);
        }
    }

    /// Validates the references and builds the compiled rules.
    pub(super) fn compile(self) -> Result<Rules, PolicyError> {
        if let Some(missing) = self.rules.iter().find(|rule| rule.definition.is_none()) {
            let referrer = missing.referrer.and_then(|index| self.rules.get(index));
            return Err(PolicyError::UnknownReference {
                place: referrer.map(PendingRule::origin).unwrap_or_default(),
                rule: referrer
                    .map(|rule| rule.name.to_string())
                    .unwrap_or_default(),
                reference: missing.name.to_string(),
            });
        }
        let mut heights = vec![None; self.rules.len()];
        for index in 0..self.rules.len() {
            self.chain_length(index, &mut Vec::new(), &mut heights)?;
        }
        let mut counts = vec![None; self.rules.len()];
        for (index, rule) in self.rules.iter().enumerate() {
            if self.count_checks(&Check::Rule(index), &mut counts) > MAX_CHECKS {
                return Err(PolicyError::TooManyChecks {
                    place: rule.origin(),
                    rule: rule.name.to_string(),
                });
            }
        }
        let warnings = self.rules.iter().flat_map(PendingRule::warnings).collect();
        let rules = self.rules.into_iter().filter_map(|rule| {
            let RuleDefinition {
                origin: place,
                text,
                check,
            } = rule.definition?;
            let project_scoped = defaults::find(&rule.name).is_some_and(|rule| rule.project_scoped);
            Some(Rule {
                name: rule.name,
                text,
                place: place.into(),
                project_scoped,
                check,
                extra_check: rule.extra_check,
            })
        });
        Ok(Rules {
            rules: rules.collect(),
            by_name: self.by_name,
            protections: None,
            digest: std::sync::OnceLock::new(),
            warnings,
        })
    }

    /// Counts the checks in `check` with all references expanded. `counts` caches the result for each rule.
    fn count_checks(&self, check: &Check, counts: &mut [Option<usize>]) -> usize {
        let &Check::Rule(index) = check else {
            let below = check
                .children()
                .iter()
                .map(|child| self.count_checks(child, counts));
            return below.fold(1, usize::saturating_add);
        };
        if let Some(count) = counts.get(index).copied().flatten() {
            return count;
        }
        let defined = self
            .rules
            .get(index)
            .and_then(|rule| rule.definition.as_ref());
        let count = defined.map_or(0, |defined| self.count_checks(&defined.check, counts));
        if let Some(slot) = counts.get_mut(index) {
            *slot = Some(count);
        }
        count
    }

    /// Returns the length of the longest reference chain that starts at this rule. `path` is the chain that led to it,
    /// for detecting cycles.
    fn chain_length(
        &self,
        index: usize,
        path: &mut Vec<usize>,
        heights: &mut [Option<usize>],
    ) -> Result<usize, PolicyError> {
        if let Some(height) = heights.get(index).copied().flatten() {
            return Ok(height);
        }
        let Some(rule) = self.rules.get(index) else {
            return Ok(0);
        };
        if let Some(start) = path.iter().position(|above| *above == index) {
            let names = path.iter().skip(start).chain([&index]);
            let names = names.filter_map(|i| self.rules.get(*i)).map(|r| &*r.name);
            return Err(PolicyError::Circle {
                place: rule.origin(),
                rule: rule.name.to_string(),
                circle: names.collect::<Vec<_>>().join(" -> "),
            });
        }
        path.push(index);
        let mut below = Vec::new();
        if let Some(defined) = &rule.definition {
            collect_references(&defined.check, &mut below);
        }
        let mut height = 1;
        for reference in below {
            // This also limits the recursion of this function.
            if path.len() < MAX_CHAIN {
                height = height.max(1 + self.chain_length(reference, path, heights)?);
            } else {
                height = MAX_CHAIN + 1;
            }
        }
        if height > MAX_CHAIN {
            return Err(PolicyError::TooDeep {
                place: rule.origin(),
                rule: rule.name.to_string(),
            });
        }
        path.pop();
        if let Some(slot) = heights.get_mut(index) {
            *slot = Some(height);
        }
        Ok(height)
    }
}

impl PendingRule {
    fn origin(&self) -> String {
        self.definition
            .as_ref()
            .map(|defined| defined.origin.clone())
            .unwrap_or_default()
    }

    /// Returns warnings about likely mistakes in this rule.
    fn warnings(&self) -> Vec<String> {
        let mut names = Vec::new();
        if let Some(defined) = &self.definition {
            collect_properties(&defined.check, &mut names);
        }
        let property = names.into_iter().map(|name| {
            format!(
                "{}: rule `{}`: no image has an attribute `{name}`: `%({name})s` is the custom \
                 property of that name",
                self.origin(),
                self.name
            )
        });
        let service = self
            .definition
            .as_ref()
            .and_then(|defined| find_service_id(&defined.check));
        let service = service.map(|name| {
            format!(
                "{}: rule `{}`: `{name}` is not supported and matches no id; use `service_roles`",
                self.origin(),
                self.name
            )
        });
        let quoted = self.definition.as_ref();
        let quoted = quoted.filter(|defined| matches!(defined.check, Check::Never));
        let quoted = quoted.and_then(|defined| language::find_quoted_check(&defined.text));
        let quoted = quoted.map(|check| {
            format!(
                "{}: rule `{}` always denies, as in Glance: remove the quotes after the colon in `{check}`",
                self.origin(),
                self.name
            )
        });
        self.unused_warning()
            .into_iter()
            .chain(property)
            .chain(service)
            .chain(quoted)
            .collect()
    }

    /// Returns a warning if nothing uses this rule.
    fn unused_warning(&self) -> Option<String> {
        if self.referrer.is_some() || defaults::find(&self.name).is_some() {
            return None;
        }
        let names = defaults::RULES.iter().map(|default| default.name);
        let meant = nearest_name(names, &self.name)
            .map(|name| format!("; did you mean `{name}`?"))
            .unwrap_or_default();
        Some(format!(
            "{}: rule `{}` has no effect: this service has none of that name, and no other rule \
             refers to it{meant}",
            self.origin(),
            self.name
        ))
    }
}

fn collect_references(check: &Check, found: &mut Vec<usize>) {
    if let Check::Rule(index) = check {
        found.push(*index);
    }
    for child in check.children() {
        collect_references(child, found);
    }
}

/// Returns the first ID attribute of a service token that the check compares.
fn find_service_id(check: &Check) -> Option<&'static str> {
    if let Check::Equal(Subject::Caller(CallerAttribute::Service(name)), _) = check {
        return Some(*name);
    }
    check.children().iter().find_map(find_service_id)
}

/// Collects the `%(name)s` placeholders that refer to custom properties.
fn collect_properties<'c>(check: &'c Check, found: &mut Vec<&'c str>) {
    for attribute in check.attributes() {
        if let Attribute::Image(name) = attribute
            && !Attribute::IMAGE_ATTRIBUTES.contains(&&**name)
        {
            found.push(name);
        }
    }
    for child in check.children() {
        collect_properties(child, found);
    }
}
