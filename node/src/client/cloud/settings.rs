//! Turns a cloud's entry, its profile and its region into flat settings, with the precedence of openstacksdk.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::Cloud;

/// Settings that have aliases. Each entry has the current name, then all names from lowest to highest precedence. For
/// these settings, a top-level value overrides a value inside `auth`.
const NAMES: [(&str, &[&str]); 15] = [
    ("project_id", &["tenant_id", "project_id"]),
    ("project_name", &["tenant_name", "project_name"]),
    ("token", &["auth_token", "token"]),
    ("domain_id", &["domain_id"]),
    ("domain_name", &["domain_name"]),
    ("user_domain_id", &["user_domain_id"]),
    ("user_domain_name", &["user_domain_name"]),
    ("project_domain_id", &["project_domain_id"]),
    ("project_domain_name", &["project_domain_name"]),
    ("auth_type", &["auth_plugin", "auth_type"]),
    ("interface", &["interface", "endpoint_type"]),
    (
        "image_interface",
        &["image_interface", "image_endpoint_type"],
    ),
    ("cacert", &["cacert"]),
    ("insecure", &["insecure"]),
    ("verify", &["verify"]),
];

/// Settings in which `{name}` stands for another setting.
const TEMPLATES: [&str; 6] = [
    "auth_url",
    "image_endpoint_override",
    "image_endpoint",
    "cacert",
    "cert",
    "key",
];

const MAX_EXPANDED_BYTES: usize = 64 << 10;

/// Settings that change how openstacksdk connects and have no effect here.
const UNSUPPORTED: [&str; 3] = ["api_timeout", "timeout", "vendor_hook"];

/// The region that the user asks for.
#[derive(Clone, Copy)]
pub(super) enum Region<'a> {
    /// The cloud's first region.
    First,
    /// A region given on the command line.
    Flag(&'a str),
    /// A region given in `OS_REGION_NAME`. It does not override a cloud's single `region_name`.
    Variable(&'a str),
}

/// Merges `secure.yaml` into `clouds.yaml`: mappings key by key, anything else by replacing it.
pub(super) fn merge(base: &mut Value, other: Value) {
    match (base, other) {
        (Value::Object(base), Value::Object(other)) => {
            for (key, value) in other {
                merge(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (base, other) => *base = other,
    }
}

/// Returns the name of the entry's profile.
pub(super) fn profile_name(entry: &Value) -> Option<&str> {
    let name = entry.get("profile").or_else(|| entry.get("cloud"))?;
    name.as_str().filter(|name| !name.is_empty())
}

/// Returns the settings of `entry` on top of those of `profile`, which may be null.
pub(super) fn resolve(entry: &Value, profile: &Value, wanted: Region<'_>) -> Result<Cloud, String> {
    if !entry.is_object() {
        return Err("it is not a mapping of settings".to_owned());
    }
    let (region, values) = choose_region(entry, profile, wanted)?;
    let (mut top, mut auth) = (BTreeMap::new(), BTreeMap::new());
    for layer in [profile, entry, &values] {
        overlay(&mut top, layer);
        overlay(&mut auth, &layer["auth"]);
    }
    let mut cloud = Cloud::default();
    cloud.settings.extend(top.clone());
    let is_set = |(_, value): &(String, String)| !value.is_empty();
    cloud
        .settings
        .extend(auth.clone().into_iter().filter(is_set));
    for (current, names) in NAMES {
        let values = names
            .iter()
            .flat_map(|name| [auth.get(*name), top.get(*name)]);
        if let Some(value) = values.flatten().rfind(|value| !value.is_empty()) {
            cloud.set(current, value);
        }
    }
    if !region.is_empty() {
        cloud.set("region_name", &region);
    }
    // The Python `requests` library treats a `verify` that is not a boolean as the path of a CA file.
    let is_switch = cloud.says("verify", true) || cloud.says("verify", false);
    if !is_switch && let Some(path) = cloud.text(&["cacert", "verify"]).map(str::to_owned) {
        cloud.set("cacert", &path);
    }
    for name in TEMPLATES {
        if let Some(template) = cloud.text(&[name]) {
            let text =
                expand(template, &cloud.settings).map_err(|cause| format!("{name}: {cause}"))?;
            cloud.set(name, &text);
        }
    }
    for name in UNSUPPORTED {
        if cloud.text(&[name]).is_some() {
            cloud.warnings.push(format!(
                "the cloud setting {name} is not supported and has no effect"
            ));
        }
    }
    Ok(cloud)
}

/// Copies the members of `layer` into `settings`. Null clears a setting, and a list is joined with commas.
fn overlay(settings: &mut BTreeMap<String, String>, layer: &Value) {
    for (name, value) in layer.as_object().into_iter().flatten() {
        let text = match value {
            Value::String(text) => text.clone(),
            Value::Array(items) => Vec::from_iter(items.iter().filter_map(Value::as_str)).join(","),
            Value::Null => String::new(),
            Value::Bool(_) | Value::Number(_) | Value::Object(_) => continue,
        };
        settings.insert(name.replace('-', "_"), text);
    }
}

/// Returns the name of the region, which may be empty, and the settings that it overrides.
fn choose_region(
    entry: &Value,
    profile: &Value,
    wanted: Region<'_>,
) -> Result<(String, Value), String> {
    let keys = ["regions", "region_name", "region-name"];
    let mut places = [entry, profile]
        .into_iter()
        .flat_map(|layer| keys.map(|key| &layer[key]));
    let regions: Vec<Value> = match places.find(|regions| !regions.is_null()) {
        Some(Value::Array(regions)) => regions.clone(),
        Some(Value::String(names)) if names.contains(',') => {
            names.split(',').map(Value::from).collect()
        }
        Some(Value::String(name)) if !name.is_empty() => {
            let name = match wanted {
                Region::Flag(wanted) => wanted,
                Region::First | Region::Variable(_) => name.as_str(),
            };
            return Ok((name.to_owned(), Value::Null));
        }
        Some(Value::Object(_)) => return Err("regions must be a list".to_owned()),
        Some(_) | None => Vec::new(),
    };
    let regions = regions
        .iter()
        .map(split_region)
        .collect::<Result<Vec<_>, _>>()?;
    let (Region::Flag(wanted) | Region::Variable(wanted)) = wanted else {
        return Ok(regions.into_iter().next().unwrap_or_default());
    };
    if regions.is_empty() {
        return Ok((wanted.to_owned(), Value::Null));
    }
    let names = Vec::from_iter(regions.iter().map(|(name, _)| name.as_str())).join(", ");
    let found = regions.into_iter().find(|(name, _)| name == wanted);
    found.ok_or_else(|| format!("no region {wanted}, but: {names}"))
}

/// Splits a region entry into its name and the settings it overrides. An entry is either a name or a mapping with
/// `name` and `values`. A null in `values` overrides nothing.
fn split_region(region: &Value) -> Result<(String, Value), String> {
    let mut keys = region.as_object().into_iter().flat_map(Map::keys);
    let is_valid = keys.all(|key| key == "name" || key == "values");
    let name = region
        .as_str()
        .or(region["name"].as_str())
        .filter(|_| is_valid);
    let name = name.ok_or("a region must be a name, or a mapping with name and values")?;
    let mut values = region["values"].as_object().cloned().unwrap_or_default();
    values.retain(|_, value| !value.is_null());
    Ok((name.to_owned(), Value::Object(values)))
}

/// Replaces each `{name}` with that setting, in one pass. `{{` and `}}` stand for braces.
fn expand(template: &str, settings: &BTreeMap<String, String>) -> Result<String, String> {
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('{') {
        text.push_str(&before.replace("}}", "}"));
        if let Some(after) = after.strip_prefix('{') {
            text.push('{');
            rest = after;
            continue;
        }
        let (name, after) = after.split_once('}').ok_or("a { is not closed")?;
        let value = settings.get(name);
        text.push_str(value.ok_or_else(|| format!("{{{name}}} is not a setting of the cloud"))?);
        if text.len() > MAX_EXPANDED_BYTES {
            return Err(format!(
                "it expands to more than {MAX_EXPANDED_BYTES} bytes"
            ));
        }
        rest = after;
    }
    text.push_str(&rest.replace("}}", "}"));
    Ok(text)
}
