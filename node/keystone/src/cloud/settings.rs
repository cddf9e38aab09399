//! Turns a cloud's entry, its profile and its region into flat settings, with the precedence of openstacksdk.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail};
use glimpse_base::text::{ini, yaml};
use serde_json::{Map, Value};

use super::Cloud;

/// Settings that have aliases, or for which a top-level value overrides a value inside `auth`. Each entry has the
/// setting's current name, then all its names from lowest to highest precedence.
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

/// Returns the current name of a setting that may be an alias.
pub(super) fn resolve_setting_alias(name: &str) -> &str {
    let found = NAMES.into_iter().find(|(_, names)| names.contains(&name));
    found.map_or(name, |(current, _)| current)
}

/// Merges `secure.yaml` into `clouds.yaml`: mappings key by key, anything else by replacing it. Null does not replace
/// a mapping.
pub(super) fn merge_yaml(base: &mut Value, other: Value) {
    match (base, other) {
        (Value::Object(base), Value::Object(other)) => {
            for (key, value) in other {
                merge_yaml(base.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Object(_), Value::Null) => {}
        (base, other) => *base = other,
    }
}

/// Returns the name of the entry's profile.
pub(super) fn cloud_vendor_profile_name(entry: &Value) -> Option<&str> {
    let name = entry.get("profile").or_else(|| entry.get("cloud"))?;
    name.as_str().filter(|name| !name.is_empty())
}

/// Returns the settings of a `clouds.yaml` entry, with defaults from its vendor `profile` (which may be null) and
/// overrides from the region `wanted`. If `wanted` is `None`, the cloud's first region applies.
pub(super) fn resolve_cloud_settings(
    entry: &Value,
    profile: &Value,
    wanted: Option<&str>,
) -> anyhow::Result<Cloud> {
    for layer in [entry, profile] {
        yaml::reject_tags(layer).map_err(|cause| anyhow!("{cause}"))?;
    }
    if !entry.is_object() {
        bail!("the entry is not a mapping of settings");
    }

    let (region, values) = choose_cloud_region(entry, profile, wanted)?;
    let mut top = BTreeMap::new();
    let mut auth = BTreeMap::new();
    for layer in [profile, entry, &values] {
        overlay_json_onto_settings(&mut top, layer);
        overlay_json_onto_settings(&mut auth, &layer["auth"]);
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
    resolve_tls_verification(&mut cloud);

    for name in TEMPLATES {
        if let Some(template) = cloud.text(&[name]) {
            let is_path = matches!(name, "cacert" | "cert" | "key");
            let text = expand_placeholders(template, &cloud.settings, is_path);
            let text = text.map_err(|cause| anyhow!("{name}: {cause}"))?;
            cloud.set(name, &text);
        }
    }

    cloud.warnings = ignored_setting_warnings(&cloud, &top, &auth, wanted);
    Ok(cloud)
}

/// Decides from `insecure`, `verify` and `cacert` whether server certificates are verified, and against which CA file.
fn resolve_tls_verification(cloud: &mut Cloud) {
    let verify = cloud.text(&["verify"]).unwrap_or_default().to_owned();
    let has_ca_file = cloud.text(&["cacert"]).is_some();
    match ini::boolean(&verify) {
        // If a CA file is set, openstacksdk skips verification only for a literal `false`. It reads `0` and `'no'` as
        // non-empty strings, which count as true, so do the same.
        Some(false) if has_ca_file && !verify.eq_ignore_ascii_case("false") => {
            cloud.set("verify", "true")
        }
        // The Python `requests` library treats a `verify` that is not a boolean as the path of a CA file.
        None if !has_ca_file && !verify.is_empty() => cloud.set("cacert", &verify),
        Some(_) | None => {}
    }
    cloud.skips_verification =
        cloud.bool_setting_equals("insecure", true) || cloud.bool_setting_equals("verify", false);
}

/// Returns warnings about settings that have no effect. `top` holds the top-level settings of the cloud's entry, and
/// `auth` those in its `auth` mapping.
fn ignored_setting_warnings(
    cloud: &Cloud,
    top: &BTreeMap<String, String>,
    auth: &BTreeMap<String, String>,
    wanted: Option<&str>,
) -> Vec<String> {
    let mut found = Vec::new();
    for name in UNSUPPORTED {
        if cloud.text(&[name]).is_some() {
            found.push(format!(
                "the cloud setting {name} is not supported and has no effect"
            ));
        }
    }

    for (name, inside) in auth.iter().filter(|(_, value)| !value.is_empty()) {
        if let Some(outside) = top.get(name)
            && !outside.is_empty()
            && outside != inside
        {
            let place = if cloud.settings.get(name) == Some(outside) {
                "outside"
            } else {
                "inside"
            };
            found.push(format!(
                "the cloud sets {name} twice, and the value {place} auth is used"
            ));
        }
    }

    if let Some(insecure) = cloud.text(&["insecure"])
        && ini::boolean(insecure).is_none()
    {
        found.push(
            "the cloud setting insecure is neither true nor false and has no effect".to_owned(),
        );
    }
    if let (Some(wanted), Some(used)) = (wanted, cloud.text(&["image_region_name"]))
        && wanted != used
    {
        found.push(format!(
            "the cloud's image_region_name {used} overrides the requested region {wanted}"
        ));
    }
    found
}

/// Copies the members of `layer` into `settings`. Null clears a setting, and a list is joined with commas.
fn overlay_json_onto_settings(settings: &mut BTreeMap<String, String>, layer: &Value) {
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

/// Selects the region `wanted`, or else the cloud's first. Returns its name (maybe empty) and its setting overrides.
fn choose_cloud_region(
    entry: &Value,
    profile: &Value,
    wanted: Option<&str>,
) -> anyhow::Result<(String, Value)> {
    let keys = ["regions", "region_name", "region-name"];
    let mut candidates = [entry, profile]
        .into_iter()
        .flat_map(|layer| keys.map(|key| &layer[key]));
    let regions: Vec<Value> = match candidates.find(|regions| !regions.is_null()) {
        Some(Value::Array(regions)) => regions.clone(),
        Some(Value::String(names)) if names.contains(',') => {
            names.split(',').map(Value::from).collect()
        }
        Some(Value::String(name)) if !name.is_empty() => {
            let name = wanted.unwrap_or(name.as_str());
            return Ok((name.to_owned(), Value::Null));
        }
        Some(Value::Object(_)) => bail!("regions must be a list"),
        Some(_) | None => Vec::new(),
    };
    let regions: Vec<_> = regions
        .iter()
        .map(parse_region_name_and_overrides)
        .collect::<Result<_, _>>()?;
    let Some(wanted) = wanted else {
        return Ok(regions.into_iter().next().unwrap_or_default());
    };
    if regions.is_empty() {
        return Ok((wanted.to_owned(), Value::Null));
    }
    let names = Vec::from_iter(regions.iter().map(|(name, _)| name.as_str())).join(", ");
    let found = regions.into_iter().find(|(name, _)| name == wanted);
    found.ok_or_else(|| anyhow!("there is no region {wanted}; available regions: {names}"))
}

/// Splits a region entry into its name and the settings it overrides. An entry is either a name or a mapping with
/// `name` and `values`. A null in `values` overrides nothing.
fn parse_region_name_and_overrides(region: &Value) -> anyhow::Result<(String, Value)> {
    let mut keys = region.as_object().into_iter().flat_map(Map::keys);
    let is_valid = keys.all(|key| key == "name" || key == "values");
    let name = if is_valid {
        region.as_str().or(region["name"].as_str())
    } else {
        None
    };
    let name = name.context("a region must be a name, or a mapping with name and values")?;
    let mut values = region["values"].as_object().cloned().unwrap_or_default();
    values.retain(|_, value| !value.is_null());
    Ok((name.to_owned(), Value::Object(values)))
}

/// Replaces each `{name}` in `template` with the value of that setting, without recursion. `{{` and `}}` stand for
/// literal braces. An invalid placeholder is an error, unless `is_path` is set: then `template` is returned unchanged.
fn expand_placeholders(
    template: &str,
    settings: &BTreeMap<String, String>,
    is_path: bool,
) -> anyhow::Result<String> {
    let invalid = |cause: String| {
        if is_path {
            Ok(template.to_owned())
        } else {
            Err(anyhow!(cause))
        }
    };
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('{') {
        text.push_str(&before.replace("}}", "}"));
        if let Some(after) = after.strip_prefix('{') {
            text.push('{');
            rest = after;
            continue;
        }
        let Some((name, after)) = after.split_once('}') else {
            return invalid("a { is not closed".to_owned());
        };
        let Some(value) = settings.get(name) else {
            return invalid(format!("{{{name}}} is not a setting of the cloud"));
        };
        text.push_str(value);
        if text.len() > MAX_EXPANDED_BYTES {
            bail!("the value expands to more than {MAX_EXPANDED_BYTES} bytes");
        }
        rest = after;
    }
    text.push_str(&rest.replace("}}", "}"));
    Ok(text)
}
