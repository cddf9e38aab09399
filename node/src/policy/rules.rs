//! The compiled rules: read-only, replaced as a whole when a file changes.

use std::{collections::HashMap, sync::OnceLock};

use super::{
    PolicyError, Target,
    check::{Check, Question},
    defaults, draft, file, language,
    protection::Protections,
    remote::Remote,
    sources::{Entry, Sources},
};
use crate::auth::Context;

/// One compiled rule.
#[derive(Debug)]
pub struct Rule {
    /// Its name.
    pub name: Box<str>,
    /// What it says.
    pub text: Box<str>,
    /// Where it says so: file and line, or the defaults.
    pub place: Box<str>,
    /// Applies to tokens scoped to a project only.
    pub project_scoped: bool,
    pub(super) check: Check,
    /// What must hold too, but not for rules that refer to this one.
    pub(super) besides: Option<Check>,
}

/// The compiled rules.
#[derive(Debug)]
pub struct Rules {
    pub(super) rules: Vec<Rule>,
    pub(super) by_name: HashMap<Box<str>, usize>,
    pub(super) protections: Option<Protections>,
    /// What is most likely a slip.
    pub(super) warnings: Vec<String>,
    pub(super) digest: OnceLock<blake3::Hash>,
}

impl Rules {
    /// The rules of image-api 4.2 with those of the files in their place. A rule of a file that is
    /// none of the defaults can be referred to by others.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn load(sources: &Sources) -> Result<Self, PolicyError> {
        let mut warnings = Vec::new();
        let mut rules = Self::merged(&sources.entries(&mut warnings)?, sources)?;
        rules.warnings.append(&mut warnings);
        Ok(rules)
    }

    pub(super) fn merged(entries: &[Entry], sources: &Sources) -> Result<Self, PolicyError> {
        let mut draft = draft::Draft::default();
        for default in &defaults::RULES {
            if entries.iter().any(|entry| entry.name == default.name) {
                continue;
            }
            let (text, place) = match default.deprecated {
                // What always holds cannot be widened.
                Some(old) if !sources.enforce_new_defaults && !default.check.is_empty() => {
                    let text = format!("({}) or ({old})", default.check);
                    (text, "the default rules, old ones included")
                }
                _ => (default.check.to_owned(), "the default rules"),
            };
            draft.define(default.name, &text, place.to_owned(), |intern| {
                language::parse(&text, intern)
            })?;
        }
        for Entry { name, rule, place } in entries {
            draft.define(
                name,
                &rule.to_string(),
                place.clone(),
                |intern| match rule {
                    file::RuleText::Text(text) => language::parse(text, intern),
                    file::RuleText::List(list) => language::parse_list(list, intern),
                },
            )?;
        }
        for default in defaults::RULES
            .iter()
            .filter(|_| !sources.enforce_new_defaults)
        {
            if let Some(text) = defaults::beside_old(default.name) {
                draft.require(default.name, text)?;
            }
        }
        let protections = Protections::load(sources, &mut draft)?;
        let rules = draft.compile()?;
        Ok(Self {
            protections,
            ..rules
        })
    }

    /// Of what the rules say, wherever and in whatever order they are written: alike on nodes with the same policy.
    pub fn digest(&self) -> blake3::Hash {
        *self.digest.get_or_init(|| {
            let said =
                |rule: &Rule| format!("{:?}", (&rule.name, &rule.text, rule.besides.is_some()));
            let mut all: Vec<String> = self.rules.iter().map(said).collect();
            all.sort_unstable();
            blake3::hash(all.concat().as_bytes())
        })
    }

    /// Whether `rule` allows it. An unknown rule allows nothing: the `default` rule is empty in
    /// the defaults, so falling to it would let a slip of the pen allow everything. A
    /// project-scoped rule refuses every token of another scope.
    ///
    /// Servers that it hangs on are asked by `remote`; without one it does not hold.
    pub fn allows(
        &self,
        rule: &str,
        context: &Context,
        target: &Target<'_>,
        remote: Option<&Remote>,
    ) -> bool {
        self.named(rule).is_some_and(|rule| {
            let holds = |check| self.decide(&rule.name, check, context, target, remote);
            !(rule.project_scoped && context.foreign_scope)
                && rule.besides.as_ref().is_none_or(holds)
                && holds(&rule.check)
        })
    }

    /// First without asking anybody: most rules need nobody, and of the others many are decided by
    /// what is known here.
    pub(super) fn decide(
        &self,
        rule: &str,
        check: &Check,
        context: &Context,
        target: &Target<'_>,
        remote: Option<&Remote>,
    ) -> bool {
        let question = Question {
            rules: self,
            rule,
            context,
            target,
            remote: None,
        };
        let decided = check.holds(&question);
        let asked = || check.holds(&Question { remote, ..question });
        decided.or_else(asked).unwrap_or(false)
    }

    /// Every rule, the defaults in their order first.
    pub fn iter(&self) -> impl Iterator<Item = &Rule> {
        let defaults = defaults::RULES.iter();
        let defaults = defaults.filter_map(|default| self.named(default.name));
        let own = self.rules.iter();
        defaults.chain(own.filter(|rule| defaults::find(&rule.name).is_none()))
    }

    /// What is most likely a slip: rules that nothing asks for, and `%(name)s` of no attribute.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The rule of that name.
    pub fn named(&self, name: &str) -> Option<&Rule> {
        self.rule(*self.by_name.get(name)?)
    }

    pub(super) fn rule(&self, index: usize) -> Option<&Rule> {
        self.rules.get(index)
    }
}
