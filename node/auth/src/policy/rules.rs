//! The compiled policy rules. They are immutable, and are replaced as a whole when a file changes.

use std::{collections::HashMap, sync::OnceLock};

use super::{
    PolicyError, Target,
    check::{Check, EvalContext},
    defaults,
    draft::RulesBuilder,
    file::RuleText,
    protection::Protections,
    remote::RemoteChecker,
    sources::{SourcedRule, Sources},
};
use crate::Context;

/// The values of [`Rule::place`] for built-in rules.
const DEFAULTS: &str = "the default rules";
const DEFAULTS_WITH_LEGACY: &str = "the default rules, including deprecated ones";

/// Rules that decide no download, and whose defaults are left out of [`Rules::digest`]. Add each new rule of that kind.
/// A release that changes the digest makes the edges drop the authorizations with which they would serve an outage.
const NOT_IN_DIGEST: [&str; 2] = ["generate_image_temp_url", "import_info_detail"];

/// One compiled rule.
#[derive(Debug)]
pub struct Rule {
    /// The rule's name.
    pub name: Box<str>,
    /// The rule's expression, as text.
    pub text: Box<str>,
    /// Where the rule is defined: a file and line, or the defaults.
    pub place: Box<str>,
    /// Whether the rule requires a project-scoped token.
    pub project_scoped: bool,
    pub(super) check: Check,
    /// The ownership check that is added while `auth.enforce_new_defaults` is off. It applies when this rule is
    /// enforced directly, but not when another rule refers to it.
    pub(super) extra_check: Option<Check>,
}

impl Rule {
    /// Whether the rule is built in, that is, no policy file overrides it.
    pub fn is_default(&self) -> bool {
        matches!(&*self.place, DEFAULTS | DEFAULTS_WITH_LEGACY)
    }
}

/// The compiled rules.
#[derive(Debug)]
pub struct Rules {
    pub(super) rules: Vec<Rule>,
    pub(super) by_name: HashMap<Box<str>, usize>,
    pub(super) protections: Option<Protections>,
    /// Warnings about likely mistakes.
    pub(super) warnings: Vec<String>,
    pub(super) digest: OnceLock<blake3::Hash>,
}

impl Rules {
    /// Loads the default rules, overridden by those in the files. Files may also define new rules for other rules to
    /// refer to.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn load(sources: &Sources) -> Result<Self, PolicyError> {
        let mut warnings = Vec::new();
        let mut rules = Self::from_entries(&sources.read_rules(&mut warnings)?, sources)?;
        let open_rules = rules.open_rules_warning();
        warnings.extend(open_rules.map(|(place, warning)| format!("{place}: {warning}")));
        rules.warnings.append(&mut warnings);
        Ok(rules)
    }

    pub(super) fn from_entries(
        entries: &[SourcedRule],
        sources: &Sources,
    ) -> Result<Self, PolicyError> {
        let mut builder = RulesBuilder::new(!sources.enforce_new_defaults);
        for default in &defaults::RULES {
            if entries.iter().any(|entry| entry.name == default.name) {
                continue;
            }
            let (text, place) = match default.deprecated {
                // An empty rule already allows everything, so it needs no legacy alternative.
                Some(old) if !sources.enforce_new_defaults && !default.check.is_empty() => {
                    let text = format!("({}) or ({old})", default.check);
                    (text, DEFAULTS_WITH_LEGACY)
                }
                _ => (default.check.to_owned(), DEFAULTS),
            };
            builder.define_rule(default.name, &RuleText::Text(text), place)?;
        }
        for entry in entries {
            builder.define_rule(&entry.name, &entry.rule, &entry.origin)?;
        }
        Ok(Self {
            protections: Protections::load(sources, &mut builder)?,
            ..builder.compile()?
        })
    }

    /// Returns a digest of the rules that is independent of their order and source files. It is equal on nodes with the
    /// same policy.
    pub fn digest(&self) -> blake3::Hash {
        *self.digest.get_or_init(|| {
            let describe =
                |rule: &Rule| format!("{:?}", (&rule.name, &rule.text, rule.extra_check.is_some()));
            let rules = self
                .rules
                .iter()
                .filter(|rule| !(rule.is_default() && NOT_IN_DIGEST.contains(&&*rule.name)));
            let mut all: Vec<String> = rules.map(describe).collect();
            all.sort_unstable();
            all.extend(self.protections.iter().map(|found| format!("{found:?}")));
            blake3::hash(all.concat().as_bytes())
        })
    }

    /// Returns true if `rule` allows the request. An unknown rule denies: falling back to `default`, which is empty
    /// unless overridden, would let a typo allow everything. A project-scoped rule denies all system- and domain-scoped
    /// tokens.
    ///
    /// Remote checks use `remote`. Without it, a rule that depends on them denies.
    pub fn allows(
        &self,
        rule: &str,
        context: &Context,
        target: &Target<'_>,
        remote: Option<&RemoteChecker>,
    ) -> bool {
        self.named(rule).is_some_and(|rule| {
            let holds = |check| self.evaluate_check(&rule.name, check, context, target, remote);
            !(rule.project_scoped && context.foreign_scope)
                && rule.extra_check.as_ref().is_none_or(holds)
                && holds(&rule.check)
        })
    }

    /// Returns true if `rule` allows every caller who has the project and the roles of `context`, whatever else is true
    /// of that caller. Asks no remote server.
    pub(super) fn allows_all_like(
        &self,
        rule: &str,
        context: &Context,
        target: &Target<'_>,
    ) -> bool {
        let eval = EvalContext {
            rules: self,
            rule,
            context,
            target,
            remote: None,
            is_partial_context: true,
        };
        self.named(rule).is_some_and(|rule| {
            let mut checks = rule.extra_check.iter().chain([&rule.check]);
            checks.all(|check| check.evaluate(&eval) == Some(true))
        })
    }

    /// Evaluates a check locally, and repeats it with remote calls only if it is undecided. Most rules have no remote
    /// checks, and many of the others are decided locally.
    pub(super) fn evaluate_check(
        &self,
        rule: &str,
        check: &Check,
        context: &Context,
        target: &Target<'_>,
        remote: Option<&RemoteChecker>,
    ) -> bool {
        let eval = EvalContext {
            rules: self,
            rule,
            context,
            target,
            remote: None,
            is_partial_context: false,
        };
        let decided = check.evaluate(&eval);
        let with_remote = || check.evaluate(&EvalContext { remote, ..eval });
        decided.or_else(with_remote).unwrap_or(false)
    }

    /// Iterates over all rules, starting with the defaults in their table order.
    pub fn iter(&self) -> impl Iterator<Item = &Rule> {
        let defaults = defaults::RULES.iter();
        let defaults = defaults.filter_map(|default| self.named(default.name));
        let own = self.rules.iter();
        defaults.chain(own.filter(|rule| defaults::find_default_rule(&rule.name).is_none()))
    }

    /// Returns warnings about likely mistakes, such as unused rules and `%(name)s` placeholders that name no image
    /// attribute.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Looks up a rule by name.
    pub fn named(&self, name: &str) -> Option<&Rule> {
        self.rule(*self.by_name.get(name)?)
    }

    pub(super) fn rule(&self, index: usize) -> Option<&Rule> {
        self.rules.get(index)
    }
}
