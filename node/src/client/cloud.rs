//! Which cloud is meant, and what it is reached with: the variables `OS_*`, and `clouds.yaml` with
//! `secure.yaml` beside it, found where openstacksdk finds them and read as it reads them.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::yaml;

/// Bytes of a file at most.
const FILE_BYTES: u64 = 1 << 20;

/// Where a file cannot be read for one of these, the next place is looked at.
const PASSED_OVER: [ErrorKind; 3] = [
    ErrorKind::NotFound,
    ErrorKind::NotADirectory,
    ErrorKind::PermissionDenied,
];

/// Variables by name.
pub(crate) type Environment = BTreeMap<String, String>;

/// What a cloud is reached with, by the names of openstacksdk; those of `auth` stand among the
/// others. Holds secrets, so that it cannot be shown.
#[derive(Default)]
pub(crate) struct Cloud(BTreeMap<String, String>);

impl Cloud {
    /// The value of the first of these names that has one.
    pub(crate) fn text(&self, names: &[&str]) -> Option<&str> {
        let mut values = names.iter().filter_map(|name| self.0.get(*name));
        values.find(|value| !value.is_empty()).map(String::as_str)
    }

    /// Whether a switch is set to this.
    pub(crate) fn says(&self, name: &str, value: bool) -> bool {
        let text = self.text(&[name]).unwrap_or_default().to_ascii_lowercase();
        match value {
            true => matches!(text.as_str(), "true" | "yes" | "on" | "1"),
            false => matches!(text.as_str(), "false" | "no" | "off" | "0"),
        }
    }

    /// Puts this in place of what was set.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    /// Puts what stands there in place of what is here; `auth` gives way to the rest.
    fn overlay(&mut self, of: &Value) {
        let Some(members) = of.as_object() else {
            return;
        };
        if let Some(auth) = members.get("auth") {
            self.overlay(auth);
        }
        for (name, value) in members {
            let text = match value {
                Value::String(text) => text.clone(),
                // Interfaces, in order.
                Value::Array(items) => {
                    let items: Vec<&str> = items.iter().filter_map(Value::as_str).collect();
                    items.join(",")
                }
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => continue,
            };
            self.0.insert(name.replace('-', "_"), text);
        }
    }
}

/// The variables of this process.
pub(crate) fn environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// The cloud of this name in this file, whatever other files and the environment say.
pub(crate) fn in_file(path: &Path, name: &str) -> Result<Cloud, String> {
    let file = read(path).map_err(|cause| cause.to_string());
    let file = file.and_then(|text| yaml::read(&text));
    let file = file.map_err(|cause| format!("{}: {cause}", path.display()))?;
    let none = || format!("{} has no cloud {name}", path.display());
    let cloud = file["clouds"].get(name).ok_or_else(none)?;
    let mut found = Cloud::default();
    found.overlay(cloud);
    choose_region(&mut found, &cloud["regions"], None)?;
    Ok(found)
}

/// Finds the cloud of this name, or that which the environment means: the named one, else that of the
/// variables, else the only one in the files unless `is_elsewhere` (who says where the API is, has no
/// need of a cloud). Where there is none, what the variables say besides.
pub(crate) fn find(
    name: Option<&str>,
    region: Option<&str>,
    is_elsewhere: bool,
    environment: &Environment,
) -> Result<Cloud, String> {
    let variable = |name: &str| {
        let value = environment.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    };
    let own = variables(environment);
    let own_name = variable("OS_CLOUD_NAME").unwrap_or("envvars");
    let name = name.or_else(|| variable("OS_CLOUD"));
    let is_own = own
        .text(&[
            "auth_url",
            "auth_type",
            "auth_plugin",
            "token",
            "auth_token",
            "endpoint",
        ])
        .or_else(|| own.text(&["image_endpoint_override"]))
        .is_some();
    if name.map_or(is_own || is_elsewhere, |name| name == own_name) {
        return Ok(own);
    }
    let Some((file, clouds)) = load("clouds", variable("OS_CLIENT_CONFIG_FILE"), environment)?
    else {
        return match name {
            None => Ok(own),
            Some(name) => Err(format!("cloud {name}: there is no clouds.yaml")),
        };
    };
    let clouds = clouds.get("clouds").and_then(Value::as_object);
    let names = || {
        let names = clouds.into_iter().flatten().map(|(name, _)| name.as_str());
        names.collect::<Vec<_>>().join(", ")
    };
    let (name, cloud) = match (name, clouds) {
        (Some(name), clouds) => {
            let cloud = clouds.and_then(|clouds| clouds.get(name));
            let none = || format!("{} has no cloud {name}, but: {}", file.display(), names());
            (name, cloud.ok_or_else(none)?)
        }
        (None, Some(clouds)) if clouds.len() > 1 => {
            let file = file.display();
            return Err(format!(
                "{file} has several clouds: name one with --os-cloud, of {}",
                names()
            ));
        }
        (None, clouds) => match clouds.and_then(|clouds| clouds.iter().next()) {
            Some((name, cloud)) => (name.as_str(), cloud),
            None => return Ok(own),
        },
    };
    let region = region.or_else(|| variable("OS_REGION_NAME"));
    let mut found = Cloud::default();
    if let Some(profile) = cloud.get("profile").or_else(|| cloud.get("cloud")) {
        found.overlay(&public(profile.as_str().unwrap_or_default(), environment)?);
    }
    found.overlay(cloud);
    if let Some((_, secure)) = load("secure", variable("OS_CLIENT_SECURE_FILE"), environment)? {
        found.overlay(&secure["clouds"][name]);
    }
    choose_region(&mut found, &cloud["regions"], region)
        .map_err(|cause| format!("cloud {name}: {cause}"))?;
    Ok(found)
}

fn variables(environment: &Environment) -> Cloud {
    let named = environment.iter().filter_map(|(name, value)| {
        let name = name.strip_prefix("OS_")?;
        Some((name.to_ascii_lowercase(), value.clone()))
    });
    Cloud(named.collect())
}

/// A region is a name, or a name with settings of its own.
fn choose_region(cloud: &mut Cloud, regions: &Value, wanted: Option<&str>) -> Result<(), String> {
    let name = |region: &Value| {
        let name = region.as_str().or_else(|| region["name"].as_str());
        name.unwrap_or_default().to_owned()
    };
    let regions = regions.as_array().map(Vec::as_slice).unwrap_or_default();
    let region = match wanted {
        None => regions.first(),
        Some(wanted) => {
            let region = regions.iter().find(|region| name(region) == wanted);
            if region.is_none() && !regions.is_empty() {
                let names: Vec<String> = regions.iter().map(name).collect();
                return Err(format!("no region {wanted}, but: {}", names.join(", ")));
            }
            region
        }
    };
    if let Some(region) = region {
        cloud.overlay(&region["values"]);
    }
    if let Some(name) = wanted.map(str::to_owned).or_else(|| region.map(name)) {
        cloud.set("region_name", &name);
    }
    Ok(())
}

/// What clouds of a provider have in common.
fn public(profile: &str, environment: &Environment) -> Result<Value, String> {
    let found = load("clouds-public", None, environment)?;
    let found = found.and_then(|(_, file)| file["public-clouds"].get(profile).cloned());
    found.ok_or_else(|| format!("no clouds-public.yaml has the profile {profile}"))
}

/// The first such file that there is and may be read.
fn load(
    stem: &str,
    first: Option<&str>,
    environment: &Environment,
) -> Result<Option<(PathBuf, Value)>, String> {
    let folders = folders(environment);
    let named = folders.iter().flat_map(|folder| {
        ["yaml", "yml", "json"].map(|extension| folder.join(format!("{stem}.{extension}")))
    });
    for path in first.map(PathBuf::from).into_iter().chain(named) {
        let failed = |cause: &dyn std::fmt::Display| Err(format!("{}: {cause}", path.display()));
        let text = match read(&path) {
            Ok(text) => text,
            Err(cause) if PASSED_OVER.contains(&cause.kind()) => continue,
            Err(cause) => return failed(&cause),
        };
        return match yaml::read(&text) {
            Ok(value) => Ok(Some((path, value))),
            Err(cause) => failed(&cause),
        };
    }
    Ok(None)
}

fn read(path: &Path) -> std::io::Result<String> {
    let size = std::fs::metadata(path)?.len();
    if size > FILE_BYTES {
        let text = format!("larger than {FILE_BYTES} bytes");
        return Err(std::io::Error::other(text));
    }
    std::fs::read_to_string(path)
}

/// Where openstacksdk looks, in its order.
fn folders(environment: &Environment) -> Vec<PathBuf> {
    let set = |name: &str| environment.get(name).filter(|value| !value.is_empty());
    let home = set("HOME").map(|home| Path::new(home).join(".config"));
    let own = set("XDG_CONFIG_HOME").map(PathBuf::from);
    let site = set("XDG_CONFIG_DIRS").map_or("/etc/xdg", String::as_str);
    let mut folders = vec![PathBuf::new()];
    let bases = own.into_iter().chain(home);
    let bases = bases.chain(site.split(':').map(PathBuf::from));
    folders.extend(bases.map(|base| base.join("openstack")));
    folders.push(PathBuf::from("/etc/openstack"));
    folders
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
}
