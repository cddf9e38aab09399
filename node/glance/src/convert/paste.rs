//! Reads the WSGI middleware pipeline that `[paste_deploy] flavor` selects from `glance-api-paste.ini`.
//!
//! The pipeline determines whether tokens are required and whether responses are compressed. Settings in the sections
//! of the CORS, health check, proxy, tracing and token middleware override `glance-api.conf`, as in Glance.

use std::{collections::BTreeSet, path::Path};

use anyhow::Context as _;

use super::{
    account::AUTHTOKEN_GROUP,
    configparser::Sections,
    draft::{Draft, format_group_and_option},
    files::{FileLocator, file_name},
    ini::DEFAULT,
    options::Options,
    table, traces,
};

/// The option group that contains `flavor` and `config_file`.
pub(super) const GROUP: &str = "paste_deploy";

const FILE: &str = "glance-api-paste.ini";

/// The flavors defined in Glance's stock paste file.
const FLAVORS: [&str; 6] = [
    "",
    "caching",
    "cachemanagement",
    "keystone",
    "keystone+caching",
    "keystone+cachemanagement",
];

/// Name prefixes of the Python packages whose paste factories are recognized.
const PACKAGES: [&str; 5] = [
    "glance.",
    "keystoneclient.",
    "keystonemiddleware",
    "oslo",
    "osprofiler",
];

/// What a filter or application in the paste file does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Middleware with options in this group of `glance-api.conf`.
    Configured(&'static str),
    NoTokens,
    Gzip,
    CacheManagement,
    /// Functionality that Glimpse provides without any setting.
    BuiltIn,
}

/// Maps a substring of a factory's name, in lower case and without underscores, to its role.
const ROLES: [(&str, Role); 16] = [
    ("authtoken", Role::Configured(AUTHTOKEN_GROUP)),
    ("cors", Role::Configured("cors")),
    ("healthcheck", Role::Configured("healthcheck")),
    ("httpproxytowsgi", Role::Configured("oslo_middleware")),
    (":tracingmiddleware", Role::Configured(traces::GROUP)),
    (":unauthenticatedcontext", Role::NoTokens),
    ("gzip", Role::Gzip),
    ("cachemanage", Role::CacheManagement),
    (":cachefilter", Role::BuiltIn),
    (":contextmiddleware", Role::BuiltIn),
    ("api.v1.router", Role::BuiltIn),
    ("api.v2.router", Role::BuiltIn),
    ("api.versions", Role::BuiltIn),
    ("osprofiler", Role::BuiltIn),
    ("requestid", Role::BuiltIn),
    ("versionnegotiation", Role::BuiltIn),
];

/// The properties of Glance's middleware pipeline that affect how other options are converted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pipeline {
    /// False only if the pipeline is known to allow unauthenticated requests.
    pub(super) needs_tokens: bool,
    pub(super) manages_cache: bool,
    /// False if no paste file was read, in which case Glance's stock file is assumed.
    pub(super) is_from_file: bool,
}

/// Reads the paste file, if there is one, and applies its settings to `options`.
pub(super) fn read_paste_pipeline(
    options: &mut Options,
    files: &FileLocator,
    draft: &mut Draft,
) -> Pipeline {
    let flavor = options.get(GROUP, "flavor").unwrap_or_default();
    let name = options.get_non_empty(GROUP, "config_file");
    let wanted = name.as_deref().unwrap_or(FILE);
    let base_name = file_name(Path::new(wanted));
    let mut assumed = Pipeline {
        needs_tokens: flavor.contains("keystone"),
        manages_cache: flavor.contains("cachemanagement"),
        is_from_file: false,
    };

    let mut give_up = |source: String, why: &str, draft: &mut Draft| {
        assumed.needs_tokens = true;
        let why = format!("{why}, so the pipeline is not converted and tokens are required");
        draft.report_lost_option(source, why);
    };

    if let Some(path) = files
        .find_referenced_file(wanted)
        .or_else(|| files.find_referenced_file(base_name))
    {
        let found = Sections::read(&path).and_then(|file| {
            let sections = reachable_paste_sections(&file, &flavor, draft)?;
            Ok((file, sections))
        });
        match found {
            Ok((file, sections)) => {
                return convert_paste_middleware(&file, &sections, options, draft);
            }
            Err(why) => give_up(path.display().to_string(), &why.to_string(), draft),
        }
    } else if !FLAVORS.contains(&flavor.as_str()) {
        let why = "no paste file was found for this flavor";
        give_up(format_group_and_option(GROUP, "flavor"), why, draft);
    } else if base_name != FILE {
        let why = format!("{wanted} was not found");
        give_up(format_group_and_option(GROUP, "config_file"), &why, draft);
    } else if name.is_some() {
        let why = format!("{wanted} was not found, so the pipeline that Glance ships is assumed");
        draft.report_note(format_group_and_option(GROUP, "config_file"), why);
    }
    assumed
}

/// Returns the paste file's sections for the filters and applications that a request can reach, each one once.
fn reachable_paste_sections(
    file: &Sections,
    flavor: &str,
    draft: &mut Draft,
) -> anyhow::Result<Vec<String>> {
    const APP: &[&str] = &["app", "composite", "pipeline"];
    const FILTER: &[&str] = &["filter"];

    let (root, flavor) = match flavor {
        "" => ("glance-api".to_owned(), "default".to_owned()),
        _ => (format!("glance-api-{flavor}"), flavor.to_lowercase()),
    };
    let mut pending = vec![(APP, root)];
    let mut seen = BTreeSet::new();
    let mut reached = Vec::new();

    while let Some((kinds, name)) = pending.pop() {
        let mut candidates = kinds.iter().map(|kind| format!("{kind}:{name}"));
        let section = candidates.find(|section| file.has_section(section));
        let section = section.with_context(|| format!("the file has no section for {name:?}"))?;
        if !seen.insert(section.clone()) {
            continue;
        }

        pending.extend(file.get(&section, "filter-with").map(|name| (FILTER, name)));
        let factory = paste_factory_name(file, &section);
        let is_pipeline = section.starts_with("pipeline:");
        if is_pipeline || factory == "glance.api:pipelinefactory" {
            let key = if is_pipeline {
                "pipeline"
            } else {
                flavor.as_str()
            };
            let names = file.get(&section, key).unwrap_or_default();
            let mut names = names.split_whitespace().map(str::to_owned);
            let app = names.next_back();
            let app = app.with_context(|| format!("[{section}] lacks {key:?}"))?;
            pending.push((APP, app));
            pending.extend(names.map(|name| (FILTER, name)));
        } else if factory == "glance.api:rootappfactory" || factory.contains("urlmap") {
            let keys = file.keys(&section).into_iter();
            for path in keys.filter(|key| key.starts_with('/')) {
                pending.extend(file.get(&section, path).map(|name| (APP, name)));
                if !matches!(path, "/" | "/v1" | "/v2" | "/healthcheck") {
                    let why = "the node does not serve this path";
                    draft.report_lost_option(format_group_and_option(&section, path), why);
                }
            }
        } else {
            reached.push(section);
        }
    }
    Ok(reached)
}

fn is_paste_factory_key(key: &str) -> bool {
    key == "use" || key.starts_with("paste.")
}

/// Returns the name of the Python factory that a paste section uses, in lower case and without underscores.
fn paste_factory_name(file: &Sections, section: &str) -> String {
    let keys = file.keys(section);
    let key = keys.iter().find(|key| is_paste_factory_key(key));
    let name = key.and_then(|key| file.get(section, key));
    let name = name.unwrap_or_default();
    let name = name.trim_start_matches("egg:").trim_start_matches("call:");
    name.to_lowercase().replace('_', "")
}

fn classify_paste_middleware(file: &Sections, section: &str) -> Option<Role> {
    let factory = paste_factory_name(file, section);
    let is_known = PACKAGES.iter().any(|package| factory.starts_with(package));
    let found = ROLES.iter().find(|(part, _)| factory.contains(part));
    if is_known {
        found.map(|(_, role)| *role)
    } else {
        None
    }
}

fn convert_paste_middleware(
    file: &Sections,
    sections: &[String],
    options: &mut Options,
    draft: &mut Draft,
) -> Pipeline {
    let mut roles = Vec::new();
    for section in sections {
        let role = classify_paste_middleware(file, section);
        match role {
            Some(Role::Configured(group)) => {
                copy_paste_section_options(file, section, group, options, draft)
            }
            Some(Role::Gzip) => draft.set("api.gzip", true, &format!("[{section}]")),
            Some(Role::NoTokens | Role::CacheManagement | Role::BuiltIn) => {}
            None => {
                let why = "the node cannot run this part of the pipeline, and requires tokens";
                draft.report_lost_option(format!("[{section}]"), why);
            }
        }
        roles.push(role);
    }

    let has = |role: Role| roles.contains(&Some(role));
    for group in ["cors", "healthcheck", "oslo_middleware", traces::GROUP] {
        if !has(Role::Configured(group)) {
            for name in options.names_in_group(group) {
                options.remove(group, &name);
                let why = "no middleware in the pipeline reads it";
                draft.report_dropped_option(format_group_and_option(group, &name), why);
            }
        }
    }

    let checks_tokens = has(Role::Configured(AUTHTOKEN_GROUP));
    if !checks_tokens && !has(Role::NoTokens) {
        let why = "the pipeline has neither authtoken nor unauthenticated-context, so tokens are required";
        draft.report_lost_option(format_group_and_option(GROUP, "flavor"), why);
    }

    Pipeline {
        needs_tokens: checks_tokens || !has(Role::NoTokens) || roles.contains(&None),
        manages_cache: has(Role::CacheManagement),
        is_from_file: true,
    }
}

/// Overrides Glance's options in `group` with the settings in one section of the paste file and in its `[DEFAULT]`.
fn copy_paste_section_options(
    file: &Sections,
    section: &str,
    group: &str,
    options: &mut Options,
    draft: &mut Draft,
) {
    let shared = file.keys(DEFAULT).into_iter();
    let shared = shared.filter(|key| table::find_glance_option_conversion(group, key).is_some());
    for key in file.keys(section).into_iter().chain(shared) {
        let skipped = ["filter-with", "oslo_config_project", "oslo_config_program"];
        if is_paste_factory_key(key) || skipped.contains(&key) {
            continue;
        }
        let value = file.get(section, key).unwrap_or_default();
        if key == "oslo_config_file" || key.contains(' ') || value.contains("%(") {
            let why = "oslo_config_file, set, get and nested or unknown %(name)s are not supported";
            draft.report_lost_option(format_group_and_option(section, key), why);
            continue;
        }
        let (_, group, name) = table::resolve_deprecated_name(group, key);
        if options.get(group, name).is_some_and(|old| old != value) {
            let why = format!("[{section}] of the paste file overrides it");
            draft.report_note(format_group_and_option(group, name), why);
        }
        options.set_literal(group, name, vec![value]);
    }
}
