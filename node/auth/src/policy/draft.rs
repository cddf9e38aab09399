//! Collects rules while they are loaded, so that a rule can refer to one that is defined later.
//!
//! Once all rules are known, their references are validated: each must exist, there must be no cycle, and no chain may
//! be too long.

use std::{collections::HashMap, sync::OnceLock};

use glimpse_config::nearest_name;

use super::{
    PolicyError, Rule, Rules,
    check::{CallerAttribute, Check, Subject},
    defaults,
    file::RuleText,
    language,
};

/// The maximum length of a chain of rule references. It is limited because evaluation is recursive.
pub(super) const MAX_CHAIN: usize = 32;

/// The maximum number of checks that one decision may evaluate. Without it, a chain of rules that each refer twice to
/// the next would take exponential time.
pub(super) const MAX_CHECKS: usize = 100_000;

/// The rules that have been defined or referenced so far.
pub(super) struct RulesBuilder {
    /// Whether `auth.enforce_new_defaults` is off, in which case some rules get an extra ownership check.
    legacy_defaults: bool,
    by_name: HashMap<Box<str>, usize>,
    rules: Vec<PendingRule>,
}

struct PendingRule {
    name: Box<str>,
    /// The definition, or `None` if the rule has only been referenced so far.
    definition: Option<Rule>,
    /// The first rule that refers to this one.
    referrer: Option<usize>,
}

impl RulesBuilder {
    pub(super) fn new(legacy_defaults: bool) -> Self {
        Self {
            legacy_defaults,
            by_name: HashMap::new(),
            rules: Vec::new(),
        }
    }

    /// Returns the index of a rule in `rules`, and adds the rule if its name is new.
    fn intern_rule_name(&mut self, name: &str, referrer: Option<usize>) -> usize {
        let index = *self.by_name.entry(name.into()).or_insert(self.rules.len());
        match self.rules.get_mut(index) {
            Some(rule) => rule.referrer = rule.referrer.or(referrer),
            None => self.rules.push(PendingRule {
                name: name.into(),
                definition: None,
                referrer,
            }),
        }
        index
    }

    /// Parses and defines a rule, and returns its index.
    pub(super) fn define_rule(
        &mut self,
        name: &str,
        text: &RuleText,
        place: &str,
    ) -> Result<usize, PolicyError> {
        let index = self.intern_rule_name(name, None);
        let extra_text = if self.legacy_defaults {
            defaults::legacy_ownership_rule_text(name)
        } else {
            None
        };
        let mut intern = |reference: &str| self.intern_rule_name(reference, Some(index));
        let check = match text {
            RuleText::Text(text) => language::parse_rule_text(text, &mut intern),
            RuleText::List(list) => language::parse_list_form_rule(list, &mut intern),
        };
        let extra_check = extra_text.map(|text| language::parse_rule_text(text, &mut intern));
        let syntax_error = |source| PolicyError::Syntax {
            place: place.into(),
            rule: name.into(),
            source,
        };
        self.rules[index].definition = Some(Rule {
            name: name.into(),
            text: text.to_string().into(),
            place: place.into(),
            project_scoped: defaults::find_default_rule(name)
                .is_some_and(|rule| rule.project_scoped),
            check: check.map_err(syntax_error)?,
            extra_check: extra_check.transpose().map_err(syntax_error)?,
        });
        Ok(index)
    }

    /// Marks a rule that a property protection uses, so that it is not reported as unused.
    pub(super) fn mark_used(&mut self, index: usize) {
        self.rules[index].referrer = Some(index);
    }

    /// Validates the references and builds the compiled rules.
    pub(super) fn compile(self) -> Result<Rules, PolicyError> {
        if let Some(missing) = self.rules.iter().find(|rule| rule.definition.is_none()) {
            let referrer = missing.referrer.map(|index| &self.rules[index]);
            let referrer = referrer.and_then(|rule| rule.definition.as_ref());
            return Err(PolicyError::UnknownReference {
                place: referrer.map_or("", |rule| &*rule.place).to_owned(),
                rule: referrer.map_or("", |rule| &*rule.name).to_owned(),
                reference: missing.name.to_string(),
            });
        }

        // No rule is undefined at this point, so the loop skips none and the indexes in `rule:` checks stay valid.
        let mut rules = Vec::new();
        let mut warnings = Vec::new();
        for pending in self.rules {
            if let Some(rule) = pending.definition {
                warnings.extend(find_rule_mistakes(&rule, pending.referrer.is_some()));
                rules.push(rule);
            }
        }

        let mut lengths = vec![None; rules.len()];
        for index in 0..rules.len() {
            longest_reference_chain(&rules, index, &mut Vec::new(), &mut lengths)?;
        }
        let mut counts = vec![None; rules.len()];
        for (index, rule) in rules.iter().enumerate() {
            if count_expanded_policy_checks(&rules, &Check::Rule(index), &mut counts) > MAX_CHECKS {
                return Err(PolicyError::TooManyChecks {
                    place: rule.place.to_string(),
                    rule: rule.name.to_string(),
                });
            }
        }

        Ok(Rules {
            rules,
            by_name: self.by_name,
            protections: None,
            digest: OnceLock::new(),
            warnings,
        })
    }
}

/// Counts the checks in `check` with all references expanded. `counts` caches the result for each rule.
fn count_expanded_policy_checks(
    rules: &[Rule],
    check: &Check,
    counts: &mut [Option<usize>],
) -> usize {
    let &Check::Rule(index) = check else {
        let children = check.children().iter();
        let nested = children.map(|child| count_expanded_policy_checks(rules, child, counts));
        return nested.fold(1, usize::saturating_add);
    };
    if let Some(count) = counts[index] {
        return count;
    }
    let count = count_expanded_policy_checks(rules, &rules[index].check, counts);
    counts[index] = Some(count);
    count
}

/// Returns the length of the longest reference chain that starts at the rule `index`. `path` is the chain that led to
/// the rule, for detecting cycles, and `lengths` caches the result for each rule.
fn longest_reference_chain(
    rules: &[Rule],
    index: usize,
    path: &mut Vec<usize>,
    lengths: &mut [Option<usize>],
) -> Result<usize, PolicyError> {
    if let Some(length) = lengths[index] {
        return Ok(length);
    }

    let rule = &rules[index];
    if let Some(start) = path.iter().position(|ancestor| *ancestor == index) {
        let cycle = path[start..].iter().chain([&index]);
        let names: Vec<&str> = cycle.map(|index| &*rules[*index].name).collect();
        return Err(PolicyError::Circle {
            place: rule.place.to_string(),
            rule: rule.name.to_string(),
            circle: names.join(" -> "),
        });
    }

    path.push(index);
    let mut length: usize = 1;
    for check in rule.check.flatten() {
        if let Check::Rule(reference) = check {
            // Stop recursing at `MAX_CHAIN`, so that a very long chain cannot overflow the stack.
            length = if path.len() < MAX_CHAIN {
                length.max(1 + longest_reference_chain(rules, *reference, path, lengths)?)
            } else {
                MAX_CHAIN + 1
            };
        }
    }
    if length > MAX_CHAIN {
        return Err(PolicyError::TooDeep {
            place: rule.place.to_string(),
            rule: rule.name.to_string(),
        });
    }

    path.pop();
    lengths[index] = Some(length);
    Ok(length)
}

/// Returns warnings about likely mistakes in a rule.
fn find_rule_mistakes(rule: &Rule, is_referenced: bool) -> Vec<String> {
    let subject = format!("{}: rule `{}`", rule.place, rule.name);
    let mut warnings = Vec::new();

    if !is_referenced && defaults::find_default_rule(&rule.name).is_none() {
        let names = defaults::RULES.iter().map(|default| default.name);
        let hint = nearest_name(names, &rule.name)
            .map(|name| format!("; did you mean `{name}`?"))
            .unwrap_or_default();
        warnings.push(format!(
            "{subject} has no effect: Glimpse has no rule of that name, and no other rule refers \
             to it{hint}"
        ));
    }

    let checks = rule.check.flatten();
    for name in checks
        .iter()
        .flat_map(|check| check.referenced_custom_properties())
    {
        warnings.push(format!(
            "{subject}: `{name}` is not an image attribute, so `%({name})s` refers to the custom \
             property of that name"
        ));
    }
    for check in checks {
        if let Check::Equal(Subject::Caller(CallerAttribute::Service(name)), _) = check {
            warnings.push(format!(
                "{subject}: `{name}` is not supported and matches no ID; use `service_roles`"
            ));
            break;
        }
    }

    if rule.check == Check::Never
        && let Some(check) = language::find_misquoted_policy_check(&rule.text)
    {
        warnings.push(format!(
            "{subject} always denies, as in Glance: remove the quotes after the colon in `{check}`"
        ));
    }
    warnings
}
