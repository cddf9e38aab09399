//! Selects an OpenStack cloud and its login settings from `clouds.yaml`, `secure.yaml`, vendor profiles and the `OS_*`
//! environment variables, as openstacksdk does. For a cloud from the files, the variables supply missing settings, and
//! `OS_REGION_NAME` selects the region. Unlike in the `openstack` client, no other variable overrides the files,
//! except that a token can replace a login method that is not supported.

pub mod credentials;
mod files;
mod prompt;
mod settings;
mod variables;

use std::{collections::BTreeMap, path::Path};

use anyhow::{anyhow, bail};
use glimpse_base::proxy_variables::ProxyVariables;
use serde_json::{Map, Value};

/// Settings that contain the address of an API.
const ADDRESSES: [&str; 5] = [
    "auth_url",
    "endpoint",
    "url",
    "image_endpoint_override",
    "image_endpoint",
];

/// Environment variables by name.
pub(crate) type Environment = BTreeMap<String, String>;

/// The settings of a cloud, including those under `auth`, keyed by openstacksdk's names. It contains secrets, so it
/// does not implement `Debug`.
#[derive(Default)]
pub struct Cloud {
    settings: BTreeMap<String, String>,
    /// The name that the user selected the cloud by, if any.
    pub name: Option<String>,
    /// Whether any server certificate is accepted. It is derived from `insecure`, `verify` and `cacert` when the cloud
    /// is loaded; setting those afterwards does not change it.
    pub skips_verification: bool,
    /// Warnings about ignored settings, to be shown to the user.
    pub warnings: Vec<String>,
    /// The variables that select a command's proxy. A server has none here, and leaves the choice to its HTTP library.
    pub proxy_variables: Option<ProxyVariables>,
    /// Whether the `OS_*` variables can supply a missing setting.
    takes_variables: bool,
    /// The name of the entry in `clouds.yaml` that a command has found, also if the user did not name it.
    entry_name: Option<String>,
}

impl Cloud {
    /// Returns the settings of a command for a server that is given only by its URL.
    pub fn without_login() -> Self {
        Self {
            proxy_variables: Some(ProxyVariables::of_process()),
            ..Self::default()
        }
    }

    /// Returns the value of the first of these settings that is not empty.
    pub fn text(&self, names: &[&str]) -> Option<&str> {
        let mut values = names.iter().filter_map(|name| self.settings.get(*name));
        values.find(|value| !value.is_empty()).map(String::as_str)
    }

    /// Returns true if the boolean setting `name` is set to `value`.
    pub(crate) fn bool_setting_equals(&self, name: &str, value: bool) -> bool {
        self.text(&[name])
            .and_then(glimpse_base::text::ini::boolean)
            == Some(value)
    }

    /// Overrides a setting.
    pub fn set(&mut self, name: &str, value: &str) {
        self.settings.insert(name.to_owned(), value.to_owned());
    }
}

/// Returns the environment variables of this process.
pub fn environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn nonempty_environment_variable<'e>(environment: &'e Environment, name: &str) -> Option<&'e str> {
    let value = environment.get(name).map(String::as_str);
    value.filter(|value| !value.is_empty())
}

/// Loads the cloud `name` from the file at `path`, ignoring other files and the environment. Without a file, the cloud
/// has no settings.
pub fn load_cloud_from_file(path: Option<&Path>, name: &str) -> anyhow::Result<Cloud> {
    let Some(path) = path else {
        return Ok(Cloud::default());
    };
    let file =
        files::read_yaml_file(path).map_err(|cause| anyhow!("{}: {cause}", path.display()))?;
    let not_found = || anyhow!("{} has no cloud {name}", path.display());
    let entry = file["clouds"].get(name).ok_or_else(not_found)?;
    resolve_cloud_with_vendor_profile(entry, None, None)
        .map_err(|cause| anyhow!("{}: cloud {name}: {cause}", path.display()))
}

/// Selects a cloud, in this order:
/// 1. The cloud named by `name` or `OS_CLOUD`.
/// 2. The cloud that the `OS_*` variables describe.
/// 3. The only cloud in the files. This is skipped if the caller already has an endpoint.
///
/// If there is no cloud at all, returns whatever the variables set.
pub fn find(
    name: Option<&str>,
    region: Option<&str>,
    has_endpoint: bool,
    environment: &Environment,
) -> Result<Cloud, String> {
    let name = name.or(nonempty_environment_variable(environment, "OS_CLOUD"));
    let region = region.filter(|region| !region.is_empty());
    let mut warnings = Vec::new();
    if nonempty_environment_variable(environment, "OS_PROFILE").is_some() {
        warnings.push("OS_PROFILE is not supported and has no effect".to_owned());
    }

    let entry = cloud_entry_from_environment(environment);
    let from_variables = settings::resolve_cloud_settings(&entry, &Value::Null, region);
    let from_variables = from_variables.map_err(|cause| format!("OS_* variables: {cause}"))?;

    let variables_name =
        nonempty_environment_variable(environment, "OS_CLOUD_NAME").unwrap_or("envvars");
    let is_defined_by_variables = from_variables
        .text(&ADDRESSES)
        .or(from_variables.text(&["auth_type", "token"]))
        .is_some();
    let found = if name.map_or(is_defined_by_variables || has_endpoint, |name| {
        name == variables_name
    }) {
        Ok(None)
    } else {
        find_cloud_in_files(name, region, &from_variables, environment, &mut warnings)
    };

    match found {
        Ok(cloud) => {
            let mut cloud = cloud.unwrap_or(from_variables);
            cloud.name = name.map(str::to_owned);
            cloud.warnings.append(&mut warnings);
            cloud.proxy_variables = Some(ProxyVariables::new(environment));
            cloud.takes_variables = true;
            Ok(cloud)
        }
        Err(cause) => {
            warnings.insert(0, cause.to_string());
            Err(warnings.join("; "))
        }
    }
}

/// Loads the cloud `name`, or else the only cloud in the files, and takes missing settings from `from_variables`,
/// which holds the values of the `OS_*` variables. Returns `None` if no cloud is named and the files have none.
fn find_cloud_in_files(
    name: Option<&str>,
    region: Option<&str>,
    from_variables: &Cloud,
    environment: &Environment,
    warnings: &mut Vec<String>,
) -> anyhow::Result<Option<Cloud>> {
    let is_named = name.is_some();
    let (sources, clouds) = read_merged_clouds_yaml(is_named, environment, warnings)?;
    let names = Vec::from_iter(clouds.keys().map(String::as_str)).join(", ");

    let (name, entry) = match name {
        Some(name) if sources.is_empty() => {
            bail!("cloud {name}: no clouds.yaml was found");
        }
        Some(name) => {
            let not_found = || anyhow!("{sources} has no cloud {name}; available clouds: {names}");
            clouds.get_key_value(name).ok_or_else(not_found)?
        }
        None if clouds.len() > 1 => {
            bail!("{sources} has several clouds; select one with --os-cloud: {names}");
        }
        None => match clouds.iter().next() {
            Some(only) => only,
            None => return Ok(None),
        },
    };

    let public = match settings::cloud_vendor_profile_name(entry) {
        Some(_) => files::find_and_parse_cloud_yaml("clouds-public", None, environment)?
            .map(|(_, file)| file),
        None => None,
    };
    let wanted = if region.is_none() {
        nonempty_environment_variable(environment, "OS_REGION_NAME")
    } else {
        None
    };
    let cloud = resolve_cloud_with_vendor_profile(entry, public.as_ref(), region.or(wanted));
    let mut cloud = cloud.map_err(|cause| anyhow!("cloud {name}: {cause}"))?;
    if let (Some(wanted), Some(regions)) = (wanted, entry["region_name"].as_str())
        && !regions.split(',').any(|region| region == wanted)
    {
        warnings.push(format!(
            "OS_REGION_NAME={wanted} overrides region_name {regions} of cloud {name}"
        ));
    }

    cloud.entry_name = Some(name.clone());
    variables::fill_cloud_settings_from_environment(&mut cloud, from_variables);
    let ignored =
        variables::list_ignored_openstack_variables(&cloud, from_variables, environment).join(", ");
    if !ignored.is_empty() {
        warnings.push(format!(
            "these variables differ from cloud {name} and are ignored: {ignored}"
        ));
    }
    if !is_named && cloud.text(&ADDRESSES).is_none() {
        warnings.push(format!(
            "cloud {name} has no auth_url or endpoint, so the local node is used"
        ));
    }
    Ok(Some(cloud))
}

/// Loads the cloud `name` without filling it in from the `OS_*` variables. A command that works with two clouds uses
/// this so that it does not send the credentials from the environment to both.
pub fn find_without_variables(name: &str, environment: &Environment) -> Result<Cloud, String> {
    let mut environment = environment.clone();
    if name != nonempty_environment_variable(&environment, "OS_CLOUD_NAME").unwrap_or("envvars") {
        environment.retain(|key, _| {
            !key.starts_with("OS_")
                || key.starts_with("OS_CLIENT_")
                || key == "OS_CLOUD_NAME"
                || key == "OS_REGION_NAME"
        });
    }
    let mut cloud = find(Some(name), None, false, &environment)?;
    cloud.takes_variables = cloud.entry_name.is_none();
    Ok(cloud)
}

/// Returns the `OS_*` variables in the form of an entry of `clouds.yaml`.
fn cloud_entry_from_environment(environment: &Environment) -> Value {
    let settings = environment.iter().filter_map(|(name, value)| {
        let name = name.strip_prefix("OS_")?.to_ascii_lowercase();
        Some((name, Value::from(value.as_str())))
    });
    Value::Object(settings.collect())
}

/// Returns the paths of `clouds.yaml` and `secure.yaml`, for use in messages, and the merged clouds of both files. If
/// the user named no cloud and there are several, those that appear only in `secure.yaml` are left out.
fn read_merged_clouds_yaml(
    is_named: bool,
    environment: &Environment,
    warnings: &mut Vec<String>,
) -> anyhow::Result<(String, Map<String, Value>)> {
    let mut paths: Vec<String> = Vec::new();
    let mut read = |stem: &str, key: &str| -> anyhow::Result<Value> {
        let first = nonempty_environment_variable(environment, key);
        let found = files::find_and_parse_cloud_yaml(stem, first, environment)?;
        if let Some(first) = first
            && found
                .as_ref()
                .is_none_or(|(path, _)| path != Path::new(first))
        {
            warnings.push(format!(
                "{key} is ignored: {first} does not exist or cannot be read"
            ));
        }
        let Some((path, file)) = found else {
            return Ok(Value::Null);
        };
        let path = path.display().to_string();
        let clouds = &file["clouds"];
        if !clouds.is_object() && !clouds.is_null() {
            warnings.push(format!("{path} is ignored: `clouds` is not a mapping"));
        }
        paths.push(path);
        Ok(clouds.as_object().cloned().into())
    };

    let listed = read("clouds", "OS_CLIENT_CONFIG_FILE")?;
    let mut merged = listed.clone();
    settings::merge_yaml(&mut merged, read("secure", "OS_CLIENT_SECURE_FILE")?);
    let mut clouds = merged.as_object().cloned().unwrap_or_default();

    if !is_named && clouds.len() > 1 {
        clouds.retain(|name, _| {
            let is_listed = listed.get(name.as_str()).is_some();
            if !is_listed {
                warnings.push(format!(
                    "cloud {name} is only in secure.yaml, so it is used only if it is named"
                ));
            }
            is_listed
        });
    }
    Ok((paths.join(" with "), clouds))
}

/// Builds a cloud's settings from its `clouds.yaml` entry and the vendor profile that the entry names in `public` (the
/// content of `clouds-public.yaml`). A missing profile is an error only if the entry has no API address itself.
fn resolve_cloud_with_vendor_profile(
    entry: &Value,
    public: Option<&Value>,
    region: Option<&str>,
) -> anyhow::Result<Cloud> {
    let name = settings::cloud_vendor_profile_name(entry);
    let profile = name.and_then(|name| public?["public-clouds"].get(name));
    let mut cloud =
        settings::resolve_cloud_settings(entry, profile.unwrap_or(&Value::Null), region)?;
    if let (Some(name), None) = (name, profile) {
        let message = format!(
            "no clouds-public.yaml has the profile {name}; openstacksdk's built-in and remote profiles are not supported"
        );
        if cloud.text(&ADDRESSES).is_none() {
            // Fail instead of falling back to OS_AUTH_URL, which could send this cloud's password to another provider.
            bail!(
                "{message}: add auth_url to the cloud's entry, because OS_AUTH_URL does not replace a profile"
            );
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

    fn create_config_folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("openstack")).unwrap();
        for (name, text) in files {
            std::fs::write(folder.path().join("openstack").join(name), text).unwrap();
        }
        folder
    }

    #[test]
    fn named_cloud_merges_files_with_region() {
        let public = "public-clouds: {big: {auth: {auth_url: http://big}, interface: admin}}";
        let secure = "clouds: {one: {auth: {password: right}}}";
        let folder = create_config_folder(&[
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
        assert!(
            one.bool_setting_equals("verify", false) && !one.bool_setting_equals("verify", true)
        );
        let two = find(Some("two"), None, false, &set).unwrap();
        assert_eq!(two.text(&["region_name"]), Some("North"));
        assert_eq!(two.text(&["auth_url"]), Some("http://big"));
        assert_eq!(two.text(&["interface"]), Some("admin"));
        let south = find(Some("two"), Some("South"), false, &set).unwrap();
        assert_eq!(south.text(&["auth_url"]), Some("http://south"));
        for (name, region, words) in [
            (
                "two",
                Some("West"),
                "no region West; available regions: North, South",
            ),
            ("three", None, "no cloud three; available clouds: one, two"),
        ] {
            let Err(error_text) = find(Some(name), region, false, &set) else {
                panic!("{name} was found");
            };
            assert!(error_text.contains(words), "{error_text}");
        }
    }

    #[test]
    fn unnamed_cloud_prefers_environment_over_clouds_yaml() {
        let several = create_config_folder(&[("clouds.yaml", CLOUDS)]);
        let from_variables = [("OS_AUTH_URL", "http://own"), ("OS_CACERT", "ca.pem")];
        let set = environment(several.path(), &from_variables);
        let found = find(None, None, false, &set).unwrap();
        assert_eq!(found.text(&["auth_url"]), Some("http://own"));
        let set = environment(several.path(), &from_variables[1..]);
        assert!(find(None, None, false, &set).is_err());
        let found = find(None, None, true, &set).unwrap();
        assert_eq!(found.text(&["cacert"]), Some("ca.pem"));
        assert_eq!(found.text(&["auth_url"]), None);
        let single =
            create_config_folder(&[("clouds.yml", "clouds: {a: {auth: {auth_url: http://a}}}")]);
        let found = find(None, None, false, &environment(single.path(), &[])).unwrap();
        assert_eq!(found.text(&["auth_url"]), Some("http://a"));
        let empty = create_config_folder(&[]);
        let found = find(None, None, false, &environment(empty.path(), &[])).unwrap();
        assert_eq!(found.text(&["auth_url"]), None);
        let broken = create_config_folder(&[("clouds.yaml", "clouds: [")]);
        assert!(find(None, None, false, &environment(broken.path(), &[])).is_err());
    }

    /// Finds the cloud `c` whose entry is `entry`.
    fn find_entry(entry: &str, variables: &[(&str, &str)]) -> anyhow::Result<Cloud> {
        let text = format!("\u{feff}clouds:\r\n  c: {entry}\r\n");
        let folder = create_config_folder(&[("clouds.yaml", text.as_str())]);
        find(
            Some("c"),
            None,
            false,
            &environment(folder.path(), variables),
        )
        .map_err(anyhow::Error::msg)
    }

    #[test]
    fn variables_only_fill_missing_cloud_settings() {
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
        assert_eq!(cloud.text(&["region_name"]), Some("Other"));
        let cloud = find_entry("{auth: {password: own}}", &[("OS_TOKEN", "t")]).unwrap();
        assert_eq!(cloud.text(&["token"]), None);
        let folder = create_config_folder(&[("secure.yaml", "clouds: {c: {auth: {username: u}}}")]);
        let cloud = find_without_variables("c", &environment(folder.path(), &variables)).unwrap();
        assert_eq!(cloud.text(&["password", "username"]), Some("u"));
    }

    #[test]
    fn setting_precedence_matches_openstacksdk() {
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
            find_entry("{insecure: 'yes'}", &[])
                .unwrap()
                .bool_setting_equals("insecure", true)
        );
    }

    #[test]
    fn unusable_cloud_settings_are_reported() {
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
            ("{auth: {password: !vault x}}", "line 2: this YAML tag"),
            ("{profile: ours}", "OS_AUTH_URL does not replace a profile"),
            (long.as_str(), "expands to more than"),
        ] {
            let error = find_entry(entry, &[]).err().unwrap().to_string();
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

    #[test]
    fn null_in_secure_yaml_does_not_erase_settings() {
        let clouds = "clouds: {c: {auth: {auth_url: http://a}}}";
        for secure in ["clouds:", "clouds: {c: ~}", "clouds: {c: {auth: ~}}"] {
            let folder = create_config_folder(&[("clouds.yaml", clouds), ("secure.yaml", secure)]);
            let cloud = find(Some("c"), None, false, &environment(folder.path(), &[])).unwrap();
            assert_eq!(cloud.text(&["auth_url"]), Some("http://a"), "{secure}");
        }
    }

    #[test]
    fn environment_supplies_only_secret_of_cloud_login_method() {
        let names = ["password", "token", "application_credential_secret"];
        let variables = [
            ("OS_AUTH_TYPE", "token"),
            ("OS_AUTH_URL", "http://other"),
            ("OS_PASSWORD", "w"),
            ("OS_TOKEN", "t"),
            ("OS_APPLICATION_CREDENTIAL_SECRET", "s"),
        ];
        for (entry, expected) in [
            ("{auth: {endpoint: http://a}}", ""),
            ("{url: http://a}", ""),
            ("{image_endpoint_override: http://a}", ""),
            ("{auth: {username: u}}", "w"),
            ("{auth: {application_credential_id: i}}", "s"),
        ] {
            let cloud = find_entry(entry, &variables).unwrap();
            let secrets = names.map(|name| cloud.text(&[name]).unwrap_or_default());
            assert_eq!(secrets.concat(), expected, "{entry}");
            assert_eq!(cloud.text(&["auth_type"]), None, "{entry}");
        }
    }

    #[test]
    fn with_cacert_only_literal_false_disables_tls_verification() {
        for (verify, is_off) in [("false", true), ("no", true), ("0", false), ("'no'", false)] {
            let cloud = find_entry(&format!("{{verify: {verify}, cacert: /ca.pem}}"), &[]).unwrap();
            assert_eq!(
                cloud.bool_setting_equals("verify", false),
                is_off,
                "{verify}"
            );
            assert_eq!(cloud.skips_verification, is_off, "{verify}");
        }
    }

    #[test]
    fn cloud_booleans_accept_numbers_and_words() {
        for (yes, no) in [("1", "0"), ("'yes'", "'no'"), ("'On'", "'OFF'")] {
            let cloud = find_entry(&format!("{{insecure: {yes}, verify: {no}}}"), &[]).unwrap();
            assert!(
                cloud.bool_setting_equals("insecure", true)
                    && cloud.bool_setting_equals("verify", false)
            );
            assert_eq!(cloud.text(&["cacert"]), None);
        }
    }

    #[test]
    fn ignored_settings_warn_without_leaking_secrets() {
        let entry = "{auth: {password: hunter1, project_name: p}, password: hunter2, insecure: maybe, \
                     region_name: North, image_region_name: East}";
        let variables = [
            ("OS_PASSWORD", "hunter3"),
            ("OS_TENANT_NAME", "q"),
            ("OS_AUTH_TYPE", "password"),
            ("OS_REGION_NAME", "South"),
            ("OS_PROFILE", "ours"),
            ("OS_CLIENT_CONFIG_FILE", "/none/clouds.yaml"),
        ];
        let cloud = find_entry(entry, &variables).unwrap();
        assert_eq!(cloud.text(&["password"]), Some("hunter1"));
        let warnings = cloud.warnings.join("\n");
        for expected in [
            "are ignored: OS_PASSWORD, OS_TENANT_NAME",
            "the value inside auth is used",
            "insecure is neither true nor false",
            "OS_REGION_NAME=South overrides region_name North",
            "image_region_name East overrides the requested region South",
            "OS_PROFILE is not supported",
            "OS_CLIENT_CONFIG_FILE is ignored",
        ] {
            assert!(warnings.contains(expected), "{warnings}");
        }
        assert!(!warnings.contains("hunter"), "{warnings}");
    }

    #[test]
    fn unused_yaml_entries_are_ignored() {
        let clouds = "clouds: {c: {auth: {auth_url: http://a}}}\nother: !vault x\n---\n";
        let secure = "clouds: {old: {auth: {password: !vault x}}}";
        let folder = create_config_folder(&[("clouds.yaml", clouds), ("secure.yaml", secure)]);
        let set = environment(folder.path(), &[("OS_CACERT", "/x/{a}.pem")]);
        for name in [Some("c"), None] {
            let cloud = find(name, None, false, &set).unwrap();
            assert_eq!(cloud.text(&["auth_url"]), Some("http://a"));
            assert_eq!(cloud.text(&["cacert"]), Some("/x/{a}.pem"));
        }
    }
}
