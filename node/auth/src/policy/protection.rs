//! Property protections, which control by name who may create, read, update and delete custom properties.
//!
//! The first section whose pattern matches anywhere in the name decides. If no section matches, all access is denied.

use std::path::Path;

use glimpse_config::RuleFormat;
use regex::{Regex, RegexBuilder};

use super::{
    PolicyError, Target,
    draft::RulesBuilder,
    ini::{self, IniError},
    language,
    remote::RemoteChecker,
    rules::Rules,
    sources::{self, Sources},
};
use crate::Context;

/// The maximum size of a compiled pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// The prefix of the service's own properties. Those that it exposes to clients are readable by everyone.
const RESERVED_PREFIX: &str = "os_glance";

/// An operation on a custom property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Adding a property that, as far as the caller can see, does not exist.
    Create,
    /// Showing a property or filtering by it.
    Read,
    /// Changing a property's value.
    Update,
    /// Removing a property.
    Delete,
}

/// The file's key for each action, in the order of the enum's discriminants.
const ACTIONS: [&str; 4] = ["create", "read", "update", "delete"];

/// The sections of the property protection file, in order.
#[derive(Debug)]
pub(super) struct Protections(Vec<ProtectionSection>);

#[derive(Debug)]
struct ProtectionSection {
    pattern: Regex,
    /// The permission for each action, indexed by [`Action`].
    permissions: [Permission; 4],
}

#[derive(Debug)]
enum Permission {
    Nobody,
    Everybody,
    /// Callers with any of these roles, given in lower case.
    Roles(Vec<String>),
    /// Callers that pass the policy rule with this index.
    Rule(usize),
}

impl Protections {
    /// Loads the property protection file, if one is configured. As in Glance, each reference to a policy rule becomes
    /// a rule named `pattern:action`, so it is validated like any other.
    pub(super) fn load(
        sources: &Sources,
        draft: &mut RulesBuilder,
    ) -> Result<Option<Self>, PolicyError> {
        let Some((path, format)) = &sources.protection else {
            return Ok(None);
        };
        let text = sources::read(path).map_err(|cause| PolicyError::Protection {
            place: path.display().to_string(),
            message: if let PolicyError::Unreadable { source, .. } = &cause {
                source.to_string()
            } else {
                cause.to_string()
            },
        })?;
        Self::parse(&text, path, *format, draft).map(Some)
    }

    fn parse(
        text: &str,
        path: &Path,
        format: RuleFormat,
        draft: &mut RulesBuilder,
    ) -> Result<Self, PolicyError> {
        let place = |line: usize| format!("{}:{line}", path.display());
        let wrong = |IniError { line, message }| PolicyError::Protection {
            place: place(line),
            message,
        };
        let mut sections = vec![ProtectionSection {
            pattern: compile(RESERVED_PREFIX, 0).map_err(wrong)?,
            permissions: std::array::from_fn(|_| Permission::Everybody),
        }];
        for section in ini::read(text).map_err(wrong)? {
            if section.name.starts_with(RESERVED_PREFIX) {
                continue;
            }
            if let Some((key, _, line)) =
                (section.keys.iter()).find(|(key, ..)| !ACTIONS.contains(&&**key))
            {
                let message = format!("`{key}` is none of {}", ACTIONS.join(", "));
                return Err(wrong(IniError {
                    line: *line,
                    message,
                }));
            }
            let mut permits: [Permission; 4] = std::array::from_fn(|_| Permission::Nobody);
            for (permit, action) in permits.iter_mut().zip(ACTIONS) {
                let Some((value, line)) = section.get(action) else {
                    return Err(wrong(IniError {
                        line: section.line,
                        message: format!("[{}] has no `{action}`", section.name),
                    }));
                };
                *permit = match RawPermission::read(value, format) {
                    Ok(RawPermission::Resolved(permit)) => permit,
                    Ok(RawPermission::Rule(rule)) => {
                        let name = format!("{}:{action}", section.name);
                        let text = format!("rule:{rule}");
                        let index = draft.define(&name, &text, place(line), |intern| {
                            language::parse(&text, intern)
                        })?;
                        draft.mark_used(index);
                        Permission::Rule(index)
                    }
                    Err(message) => {
                        let message = format!("[{}] {action}: {message}", section.name);
                        return Err(wrong(IniError { line, message }));
                    }
                };
            }
            sections.push(ProtectionSection {
                pattern: compile(&section.name, section.line).map_err(wrong)?,
                permissions: permits,
            });
        }
        Ok(Self(sections))
    }
}

/// A parsed value from the file, before its rule name is resolved.
enum RawPermission {
    Resolved(Permission),
    Rule(String),
}

impl RawPermission {
    fn read(value: &str, format: RuleFormat) -> Result<Self, String> {
        let names = value.split([',', '\n']).map(str::trim);
        let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
        let has = |name: &str| names.contains(&name);
        if has("@") && has("!") {
            return Err("`@` and `!` exclude each other".to_owned());
        }
        if format == RuleFormat::Policies && names.len() > 1 {
            let hint = "rules can be joined in the policy file";
            return Err(format!("takes the name of one rule; {hint}"));
        }
        Ok(match names.as_slice() {
            [] => Self::Resolved(Permission::Nobody),
            _ if has("!") => Self::Resolved(Permission::Nobody),
            _ if has("@") => Self::Resolved(Permission::Everybody),
            [rule, ..] if format == RuleFormat::Policies => Self::Rule((*rule).to_owned()),
            roles => {
                let roles = roles.iter().map(|role| role.to_lowercase());
                Self::Resolved(Permission::Roles(roles.collect()))
            }
        })
    }
}

fn compile(pattern: &str, line: usize) -> Result<Regex, IniError> {
    RegexBuilder::new(pattern)
        .size_limit(MAX_PATTERN_BYTES)
        .build()
        .map_err(|cause| {
            // The regex error spans several lines that show the pattern. Only the last describes the problem.
            let cause = cause.to_string();
            let cause = cause.lines().last().unwrap_or_default();
            let cause = cause.trim_start_matches("error: ");
            let message = format!("[{pattern}] is no pattern: {cause}");
            IniError { line, message }
        })
}

impl Rules {
    /// Returns true if the caller may perform `action` on a custom property. Without a protection file, everything is
    /// allowed.
    pub fn may(
        &self,
        action: Action,
        property: &str,
        context: &Context,
        remote: Option<&RemoteChecker>,
    ) -> bool {
        let Some(Protections(sections)) = &self.protections else {
            return true;
        };
        let section = sections.iter().find(|s| s.pattern.is_match(property));
        let permit = section.and_then(|section| section.permissions.get(action as usize));
        match permit {
            None | Some(Permission::Nobody) => false,
            Some(Permission::Everybody) => true,
            // The roles of a service token count too.
            Some(Permission::Roles(roles)) => {
                let mut own = context.roles.iter().chain(&context.service_roles);
                own.any(|role| roles.contains(role))
            }
            Some(Permission::Rule(index)) => self.rule(*index).is_some_and(|rule| {
                let target = Target::default();
                self.decide(&rule.name, &rule.check, context, &target, remote)
            }),
        }
    }

    /// Returns true if property protections are configured.
    pub fn protects(&self) -> bool {
        self.protections.is_some()
    }
}
