//! Selects a cloud and its settings from `clouds.yaml`, `secure.yaml`, profiles and the `OS_*` variables, as openstacksdk
//! does. As with the `openstack` client, the variables also supply what a named cloud leaves out.

mod files;
mod settings;

use std::{collections::BTreeMap, path::Path};

use serde_json::{Map, Value};

use self::settings::Region;

/// Settings that contain the address of an API.
const ADDRESSES: [&str; 5] = [
    "auth_url",
    "endpoint",
    "url",
    "image_endpoint_override",
    "image_endpoint",
];

const SECRETS: &[&str] = &["password", "token", "application_credential_secret"];

/// Groups of settings that environment variables may supply, each paired with other settings that rule the group out.
/// If a cloud has any setting of a group, it takes none of that group from the environment, so `OS_PROJECT_ID` cannot
/// override its `project_name`.
const VARIABLE_GROUPS: [(&[&str], &[&str]); 12] = [
    (&["auth_type"], SECRETS),
    (SECRETS, &[]),
    (&["auth_url"], &["endpoint", "url"]),
    (&["user_id", "username"], &["user_name"]),
    (
        &["application_credential_id", "application_credential_name"],
        &[],
    ),
    (&["user_domain_id", "user_domain_name"], SHARED_DOMAINS),
    (
        &["project_domain_id", "project_domain_name"],
        SHARED_DOMAINS,
    ),
    (
        SHARED_DOMAINS,
        &[
            "user_domain_id",
            "user_domain_name",
            "project_domain_id",
            "project_domain_name",
            "trust_id",
            "system_scope",
        ],
    ),
    (
        &["project_id", "project_name", "trust_id", "system_scope"],
        &["domain_id", "domain_name"],
    ),
    (&["interface"], &[]),
    (&["cacert"], &[]),
    (&["cert", "key"], &[]),
];

/// Domains that apply to both the user and the project.
const SHARED_DOMAINS: &[&str] = &[
    "domain_id",
    "domain_name",
    "default_domain_id",
    "default_domain_name",
    "default_domain",
];

/// Environment variables by name.
pub(crate) type Environment = BTreeMap<String, String>;

/// The settings of a cloud, including those under `auth`, keyed by openstacksdk's names. It contains secrets, so it
/// does not implement `Debug`.
#[derive(Default)]
pub(crate) struct Cloud {
    settings: BTreeMap<String, String>,
    /// Warnings about ignored settings, to be shown to the user.
    pub(crate) warnings: Vec<String>,
}

impl Cloud {
    /// Returns the value of the first of these settings that is not empty.
    pub(crate) fn text(&self, names: &[&str]) -> Option<&str> {
        let mut values = names.iter().filter_map(|name| self.settings.get(*name));
        values.find(|value| !value.is_empty()).map(String::as_str)
    }

    /// Returns true if the boolean setting `name` is set to `value`.
    pub(crate) fn says(&self, name: &str, value: bool) -> bool {
        self.text(&[name])
            .is_some_and(|text| text.eq_ignore_ascii_case(&value.to_string()))
    }

    /// Overrides a setting.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.settings.insert(name.to_owned(), value.to_owned());
    }

    /// Copies from `variables` each group of settings that this cloud does not set.
    fn fill_from(&mut self, variables: &Self) {
        let is_missing =
            |(group, others): &(&[&str], &[&str])| self.text(group).or(self.text(others)).is_none();
        let missing = Vec::from_iter(VARIABLE_GROUPS.into_iter().filter(is_missing));
        for &name in missing.into_iter().flat_map(|(group, _)| group) {
            if let Some(value) = variables.text(&[name]) {
                self.set(name, value);
            }
        }
    }
}

/// Returns the environment variables of this process.
pub(crate) fn environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn variable<'e>(environment: &'e Environment, name: &str) -> Option<&'e str> {
    let value = environment.get(name).map(String::as_str);
    value.filter(|value| !value.is_empty())
}

/// Loads the cloud `name` from the file at `path`, ignoring other files and the environment.
pub(crate) fn in_file(path: &Path, name: &str) -> Result<Cloud, String> {
    let file = files::read(path).map_err(|cause| format!("{}: {cause}", path.display()))?;
    let none = || format!("{} has no cloud {name}", path.display());
    let entry = file["clouds"].get(name).ok_or_else(none)?;
    resolve(entry, None, Region::First)
        .map_err(|cause| format!("{}: cloud {name}: {cause}", path.display()))
}

/// Selects a cloud, in this order:
/// 1. The cloud named by `name` or `OS_CLOUD`.
/// 2. The cloud that the `OS_*` variables describe.
/// 3. The only cloud in the files. This is skipped if the caller already has an endpoint.
///
/// If there is no cloud at all, returns whatever the variables set.
pub(crate) fn find(
    name: Option<&str>,
    region: Option<&str>,
    has_endpoint: bool,
    environment: &Environment,
) -> Result<Cloud, String> {
    let flag = region.filter(|name| !name.is_empty()).map(Region::Flag);
    let own_entry = entry_of_variables(environment);
    let own = settings::resolve(&own_entry, &Value::Null, flag.unwrap_or(Region::First));
    let own = own.map_err(|cause| format!("the variables OS_*: {cause}"))?;
    let own_name = variable(environment, "OS_CLOUD_NAME").unwrap_or("envvars");
    let name = name.or(variable(environment, "OS_CLOUD"));
    let is_own = own
        .text(&ADDRESSES)
        .or(own.text(&["auth_type", "token"]))
        .is_some();
    if name.map_or(is_own || has_endpoint, |name| name == own_name) {
        return Ok(own);
    }
    let (sources, clouds) = read_clouds(environment)?;
    let names = Vec::from_iter(clouds.keys().map(String::as_str)).join(", ");
    let (name, entry) = match name {
        Some(name) if sources.is_empty() => {
            return Err(format!("cloud {name}: there is no clouds.yaml"));
        }
        Some(name) => {
            let none = || format!("{sources} has no cloud {name}, but: {names}");
            clouds.get_key_value(name).ok_or_else(none)?
        }
        None if clouds.len() > 1 => {
            return Err(format!(
                "{sources} has several clouds: name one with --os-cloud, of {names}"
            ));
        }
        None => match clouds.iter().next() {
            Some(only) => only,
            None => return Ok(own),
        },
    };
    let public = match settings::profile_name(entry) {
        Some(_) => files::search("clouds-public", None, environment)?.map(|(_, file)| file),
        None => None,
    };
    let region = flag.or(variable(environment, "OS_REGION_NAME").map(Region::Variable));
    let cloud = resolve(entry, public.as_ref(), region.unwrap_or(Region::First));
    let mut cloud = cloud.map_err(|cause| format!("cloud {name}: {cause}"))?;
    cloud.fill_from(&own);
    Ok(cloud)
}

/// Loads the cloud `name` without filling it in from the `OS_*` variables. A command that works with two clouds uses
/// this so that it does not send the credentials from the environment to both.
pub(crate) fn find_without_variables(
    name: &str,
    environment: &Environment,
) -> Result<Cloud, String> {
    let mut environment = environment.clone();
    if name != variable(&environment, "OS_CLOUD_NAME").unwrap_or("envvars") {
        environment.retain(|key, _| {
            !key.starts_with("OS_")
                || key.starts_with("OS_CLIENT_")
                || key == "OS_CLOUD_NAME"
                || key == "OS_REGION_NAME"
        });
    }
    find(Some(name), None, false, &environment)
}

/// Returns the `OS_*` variables in the form of an entry of `clouds.yaml`.
fn entry_of_variables(environment: &Environment) -> Value {
    let settings = environment.iter().filter_map(|(name, value)| {
        let name = name.strip_prefix("OS_")?.to_ascii_lowercase();
        Some((name, Value::from(value.as_str())))
    });
    Value::Object(settings.collect())
}

/// Returns the paths of `clouds.yaml` and `secure.yaml`, for use in messages, and the merged clouds of both files.
fn read_clouds(environment: &Environment) -> Result<(String, Map<String, Value>), String> {
    let mut paths: Vec<String> = Vec::new();
    let mut clouds = Value::Null;
    for (stem, first) in [
        ("clouds", "OS_CLIENT_CONFIG_FILE"),
        ("secure", "OS_CLIENT_SECURE_FILE"),
    ] {
        if let Some((path, file)) = files::search(stem, variable(environment, first), environment)?
        {
            paths.push(path.display().to_string());
            if file["clouds"].is_object() {
                settings::merge(&mut clouds, file["clouds"].clone());
            }
        }
    }
    Ok((
        paths.join(" with "),
        clouds.as_object().cloned().unwrap_or_default(),
    ))
}

/// Resolves an entry with its profile from `public`, the content of `clouds-public.yaml`. A missing profile is an error
/// only if the entry has no address of its own.
fn resolve(entry: &Value, public: Option<&Value>, region: Region<'_>) -> Result<Cloud, String> {
    let name = settings::profile_name(entry);
    let profile = name.and_then(|name| public?["public-clouds"].get(name));
    let mut cloud = settings::resolve(entry, profile.unwrap_or(&Value::Null), region)?;
    if let (Some(name), None) = (name, profile) {
        let message = format!(
            "no clouds-public.yaml has the profile {name}; openstacksdk's built-in and remote profiles are not supported"
        );
        if cloud.text(&ADDRESSES).is_none() {
            return Err(format!("{message}: set auth_url"));
        }
        cloud.warnings.push(message);
    }
    Ok(cloud)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLOUDS: &str = "
clouds:
  one:
    auth: {auth_url: http://one, username: demo, project-name: p, password: wrong}
    region_name: A
    interface: [internal, public]
    verify: false
  two:
    profile: big
    auth: {username: other}
    regions: [North, {name: South, values: {auth: {auth_url: http://south}}}]
";

    fn environment(folder: &Path, more: &[(&str, &str)]) -> Environment {
        let home = folder.to_string_lossy().into_owned();
        let home = [
            ("XDG_CONFIG_HOME", home.as_str()),
            ("XDG_CONFIG_DIRS", "/none"),
        ];
        let all = home.iter().chain(more);
        all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("openstack")).unwrap();
        for (name, text) in files {
            std::fs::write(folder.path().join("openstack").join(name), text).unwrap();
        }
        folder
    }

    #[test]
    fn a_named_cloud_is_made_of_its_files_and_region() {
        let public = "public-clouds: {big: {auth: {auth_url: http://big}, interface: admin}}";
        let secure = "clouds: {one: {auth: {password: right}}}";
        let folder = folder(&[
            ("clouds.yaml", CLOUDS),
            ("secure.yml", secure),
            ("clouds-public.json", public),
        ]);
        let set = environment(
            folder.path(),
            &[("OS_CLOUD", "one"), ("OS_USERNAME", "nobody")],
        );
        let one = find(None, None, true, &set).unwrap();
        for (name, value) in [
            ("auth_url", "http://one"),
            ("username", "demo"),
            ("project_name", "p"),
            ("password", "right"),
            ("region_name", "A"),
            ("interface", "internal,public"),
        ] {
            assert_eq!(one.text(&[name]), Some(value), "{name}");
        }
        assert!(one.says("verify", false) && !one.says("verify", true));
        let two = find(Some("two"), None, false, &set).unwrap();
        assert_eq!(two.text(&["region_name"]), Some("North"));
        assert_eq!(two.text(&["auth_url"]), Some("http://big"));
        assert_eq!(two.text(&["interface"]), Some("admin"));
        let south = find(Some("two"), Some("South"), false, &set).unwrap();
        assert_eq!(south.text(&["auth_url"]), Some("http://south"));
        for (name, region, words) in [
            ("two", Some("West"), "no region West, but: North, South"),
            ("three", None, "no cloud three, but: one, two"),
        ] {
            let Err(told) = find(Some(name), region, false, &set) else {
                panic!("{name} was found");
            };
            assert!(told.contains(words), "{told}");
        }
    }

    #[test]
    fn without_a_name_it_is_that_of_the_variables_or_the_only_one() {
        let several = folder(&[("clouds.yaml", CLOUDS)]);
        let own = [("OS_AUTH_URL", "http://own"), ("OS_CACERT", "ca.pem")];
        let set = environment(several.path(), &own);
        let found = find(None, None, false, &set).unwrap();
        assert_eq!(found.text(&["auth_url"]), Some("http://own"));
        let set = environment(several.path(), &own[1..]);
        assert!(find(None, None, false, &set).is_err());
        let found = find(None, None, true, &set).unwrap();
        assert_eq!(found.text(&["cacert"]), Some("ca.pem"));
        assert_eq!(found.text(&["auth_url"]), None);
        let single = folder(&[("clouds.yml", "clouds: {a: {auth: {auth_url: http://a}}}")]);
        let found = find(None, None, false, &environment(single.path(), &[])).unwrap();
        assert_eq!(found.text(&["auth_url"]), Some("http://a"));
        let none = folder(&[]);
        let found = find(None, None, false, &environment(none.path(), &[])).unwrap();
        assert_eq!(found.text(&["auth_url"]), None);
        let broken = folder(&[("clouds.yaml", "clouds: [")]);
        assert!(find(None, None, false, &environment(broken.path(), &[])).is_err());
    }

    /// Finds the cloud `c` whose entry is `entry`.
    fn find_entry(entry: &str, variables: &[(&str, &str)]) -> Result<Cloud, String> {
        let text = format!("\u{feff}clouds:\r\n  c: {entry}\r\n");
        let folder = folder(&[("clouds.yaml", text.as_str())]);
        find(
            Some("c"),
            None,
            false,
            &environment(folder.path(), variables),
        )
    }

    #[test]
    fn variables_supply_only_what_a_named_cloud_leaves_out() {
        let variables = [
            ("OS_PASSWORD", "words"),
            ("OS_INTERFACE", "internal"),
            ("OS_PROJECT_ID", "other"),
            ("OS_REGION_NAME", "Other"),
        ];
        let cloud = find_entry("{auth: {project_name: p}, region_name: A}", &variables).unwrap();
        assert_eq!(cloud.text(&["password"]), Some("words"));
        assert_eq!(cloud.text(&["interface"]), Some("internal"));
        assert_eq!(cloud.text(&["project_id"]), None);
        assert_eq!(cloud.text(&["region_name"]), Some("A"));
        let cloud = find_entry("{auth: {password: own}}", &[("OS_TOKEN", "t")]).unwrap();
        assert_eq!(cloud.text(&["token"]), None);
        let folder = folder(&[("secure.yaml", "clouds: {c: {auth: {username: u}}}")]);
        let cloud = find_without_variables("c", &environment(folder.path(), &variables)).unwrap();
        assert_eq!(cloud.text(&["password", "username"]), Some("u"));
    }

    #[test]
    fn settings_have_the_precedence_and_the_forms_of_openstacksdk() {
        for (entry, name, expected) in [
            ("{username: top, auth: {username: in}}", "username", "in"),
            (
                "{project_name: top, auth: {project_name: in}}",
                "project_name",
                "top",
            ),
            ("{auth: {tenant_name: t}}", "project_name", "t"),
            (
                "{interface: admin, endpoint_type: internal}",
                "interface",
                "internal",
            ),
            ("{region_name: 'A,B'}", "region_name", "A"),
            (
                "{regions: [A], auth: {auth_url: 'http://{region_name}/{{}}'}}",
                "auth_url",
                "http://A/{}",
            ),
            ("{auth: {password: '{x}'}}", "password", "{x}"),
            ("{verify: ca.pem}", "cacert", "ca.pem"),
            ("{insecure: yes}", "insecure", "true"),
        ] {
            assert_eq!(
                find_entry(entry, &[]).unwrap().text(&[name]),
                Some(expected),
                "{entry}"
            );
        }
        assert!(
            !find_entry("{insecure: 'yes'}", &[])
                .unwrap()
                .says("insecure", true)
        );
    }

    #[test]
    fn what_cannot_be_used_is_named() {
        let long = format!(
            "{{a: {}, cacert: '{}'}}",
            "x".repeat(1000),
            "{a}".repeat(1000)
        );
        for (entry, expected) in [
            ("{profile: ovh}", "profile ovh"),
            (
                "{auth: {auth_url: 'http://{nothing}'}}",
                "auth_url: {nothing} is not",
            ),
            (
                "{regions: [{name: A, interface: admin}]}",
                "a region must be",
            ),
            ("text", "not a mapping"),
            (long.as_str(), "expands to more than"),
        ] {
            let error = find_entry(entry, &[]).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
        let cloud = find_entry(
            "{profile: ours, api_timeout: 5, auth: {auth_url: 'http://a'}}",
            &[],
        );
        let warnings = cloud.unwrap().warnings.join("\n");
        assert!(
            warnings.contains("profile ours") && warnings.contains("api_timeout"),
            "{warnings}"
        );
    }
}
