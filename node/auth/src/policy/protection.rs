//! Property protections, which control by name who may create, read, update and delete custom properties.
//!
//! Each section of the protection file is headed by a regular expression. The first section that matches anywhere in a
//! property's name decides. If no section matches, all access to the property is denied.

use std::collections::{HashMap, HashSet};

use glimpse_base::text::{
    configparser::{self, Entry, Section},
    ini::DEFAULT,
};
use glimpse_config::RuleFormat;
use regex::{Regex, RegexBuilder};

use super::{
    PolicyError, Target,
    draft::RulesBuilder,
    file::RuleText,
    remote::RemoteChecker,
    rules::Rules,
    sources::{self, Sources},
};
use crate::Context;

/// The maximum size of a compiled pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// The name prefix of properties that Glimpse sets itself. The protection file cannot hide them from any caller.
const RESERVED_PREFIX: &str = "os_glance";

/// The properties that the role `image-host` can always read, because they tell a host to leave an image to Nova.
const IMAGE_HOST_PROPERTIES: [&str; 3] = ["img_signature", "kernel_id", "ramdisk_id"];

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

/// The key that names each action in the protection file, in the order of the variants of `Action`.
const ACTIONS: [&str; 4] = ["create", "read", "update", "delete"];

/// The remedy for a line of names that is taken for an entry of its own.
const HOW_TO_CONTINUE: &str = "to continue a value, indent the line further than its key";

/// The sections of the property protection file, in order.
#[derive(Debug)]
pub(super) struct Protections(Vec<ProtectionSection>);

#[derive(Debug)]
struct ProtectionSection {
    pattern: Regex,
    /// The permission for each action, indexed by [`Action`].
    permissions: [Permission; 4],
}

#[derive(Debug, PartialEq)]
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
        builder: &mut RulesBuilder,
    ) -> Result<Option<Self>, PolicyError> {
        let Some((path, format)) = &sources.protection else {
            return Ok(None);
        };
        let text = sources::read_policy_file(path).map_err(|cause| PolicyError::Protection {
            place: path.display().to_string(),
            message: if let PolicyError::Unreadable { source, .. } = &cause {
                source.to_string()
            } else {
                cause.to_string()
            },
        })?;
        let place = |line: usize| format!("{}:{line}", path.display());
        let invalid = |line, message| PolicyError::Protection {
            place: place(line),
            message,
        };

        let mut sections = vec![ProtectionSection {
            pattern: compile_property_protection_regex(RESERVED_PREFIX, place(0))?,
            permissions: std::array::from_fn(|_| Permission::Everybody),
        }];
        for section in parse_property_protection_sections(&text, invalid)? {
            let name = &section.name;
            if name.starts_with(RESERVED_PREFIX) {
                continue;
            }
            for Entry { key, line, .. } in &section.entries {
                if !ACTIONS.contains(&key.as_str()) {
                    let message = format!(
                        "`{key}` is not one of {}; {HOW_TO_CONTINUE}",
                        ACTIONS.join(", ")
                    );
                    return Err(invalid(*line, message));
                }
            }

            let mut permissions: [Permission; 4] = std::array::from_fn(|_| Permission::Nobody);
            for (permission, action) in permissions.iter_mut().zip(ACTIONS) {
                let entry = section.entries.iter().find(|entry| entry.key == action);
                let Some(Entry { value, line, .. }) = entry.cloned() else {
                    return Err(invalid(section.line, format!("[{name}] has no `{action}`")));
                };
                let names = split_role_or_rule_names(&value, *format)
                    .map_err(|message| invalid(line, format!("[{name}] {action}: {message}")))?;
                *permission = match names.as_slice() {
                    _ if names.is_empty() || names.contains(&"!") => Permission::Nobody,
                    _ if names.contains(&"@") => Permission::Everybody,
                    [rule] if *format == RuleFormat::Policies => {
                        let text = RuleText::Text(format!("rule:{rule}"));
                        let name = format!("{name}:{action}");
                        let index = builder.define_rule(&name, &text, &place(line))?;
                        builder.mark_used(index);
                        Permission::Rule(index)
                    }
                    _ => Permission::Roles(names.iter().map(|role| role.to_lowercase()).collect()),
                };
            }

            sections.push(ProtectionSection {
                pattern: compile_property_protection_regex(name, place(section.line))?,
                permissions,
            });
        }
        Ok(Some(Self(sections)))
    }
}

/// Parses the file, rejects repeated names, and appends the entries of `[DEFAULT]` to every other section. `invalid`
/// builds an error from a line number and a message.
fn parse_property_protection_sections(
    text: &str,
    invalid: impl Fn(usize, String) -> PolicyError,
) -> Result<Vec<Section>, PolicyError> {
    let mut sections = configparser::parse(text).map_err(|error| {
        // This file holds no secrets, so the message can quote the line.
        let content = text.lines().nth(error.line - 1).unwrap_or_default().trim();
        let message = match content.split_once(['=', ':']) {
            Some((key, _)) => format!("`{}` is outside any section", key.trim().to_lowercase()),
            None => format!(
                "`{content:.64}` is neither `[section]` nor `key = value`; {HOW_TO_CONTINUE}"
            ),
        };
        invalid(error.line, message)
    })?;
    let mut header_lines = HashMap::new();
    for section in &sections {
        let name = &section.name;
        if name.is_empty() {
            return Err(invalid(section.line, "a section has no name".to_owned()));
        }
        if let Some(first) = header_lines.insert(name, section.line) {
            let message = format!("section [{name}] is defined twice, first on line {first}");
            return Err(invalid(section.line, message));
        }
        let mut keys = HashSet::new();
        for Entry { key, line, .. } in &section.entries {
            if !keys.insert(key) {
                return Err(invalid(*line, format!("[{name}] has `{key}` twice")));
            }
        }
    }
    if let Some(index) = sections.iter().position(|section| section.name == DEFAULT) {
        let defaults = sections.remove(index).entries;
        for section in &mut sections {
            section.entries.extend_from_slice(&defaults);
        }
    }
    Ok(sections)
}

/// Splits a value of the protection file into role or rule names, which may include `@` (everybody) or `!` (nobody).
fn split_role_or_rule_names(value: &str, format: RuleFormat) -> Result<Vec<&str>, &'static str> {
    let names = value.split([',', '\n']).map(str::trim);
    let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    if names.contains(&"@") && names.contains(&"!") {
        return Err("`@` and `!` cannot be combined");
    }
    if format == RuleFormat::Policies && names.len() > 1 {
        return Err("only one rule name is allowed; combine rules in the policy file");
    }
    Ok(names)
}

fn compile_property_protection_regex(pattern: &str, place: String) -> Result<Regex, PolicyError> {
    RegexBuilder::new(pattern)
        .size_limit(MAX_PATTERN_BYTES)
        .build()
        .map_err(|cause| {
            // A regex error spans several lines that quote the pattern. Only the last names the problem, so keep it.
            let cause = cause.to_string();
            let cause = cause.lines().last().unwrap_or_default();
            let cause = cause.trim_start_matches("error: ");
            let message = format!("[{pattern}] is not a valid regular expression: {cause}");
            PolicyError::Protection { place, message }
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
        if context.is_image_host
            && action == Action::Read
            && IMAGE_HOST_PROPERTIES.contains(&property)
        {
            return true;
        }

        let section = sections.iter().find(|s| s.pattern.is_match(property));
        let permission = section.and_then(|section| section.permissions.get(action as usize));
        match permission {
            None | Some(Permission::Nobody) => false,
            Some(Permission::Everybody) => true,
            // The roles of a service token do not count, because Nova and Cinder pass on properties that a user chose.
            Some(Permission::Roles(roles)) => context.roles.iter().any(|role| roles.contains(role)),
            Some(Permission::Rule(index)) => self.rule(*index).is_some_and(|rule| {
                let target = Target::default();
                self.evaluate_check(&rule.name, &rule.check, context, &target, remote)
            }),
        }
    }

    /// Returns true if property protections are configured.
    pub fn protects(&self) -> bool {
        self.protections.is_some()
    }

    /// Returns false if every caller is certain to see every property.
    pub fn hides_properties(&self) -> bool {
        let Some(Protections(sections)) = &self.protections else {
            return false;
        };
        !sections
            .iter()
            .take_while(|section| {
                section.permissions[Action::Read as usize] == Permission::Everybody
            })
            .any(|section| matches!(section.pattern.as_str(), ".*" | "^.*"))
    }
}
