//! Finds and reads `clouds.yaml`, `secure.yaml` and `clouds-public.yaml` where openstacksdk looks for them.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use glimpse_base::text::yaml;
use serde_json::Value;

use super::{Environment, nonempty_environment_variable};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Errors after which the search continues with the next path.
const SKIPPED_ERRORS: [ErrorKind; 4] = [
    ErrorKind::NotFound,
    ErrorKind::NotADirectory,
    ErrorKind::IsADirectory,
    ErrorKind::PermissionDenied,
];

/// Reads and parses one file. The error does not include the path.
pub(super) fn read_yaml_file(path: &Path) -> io::Result<Value> {
    let text = glimpse_base::text::read_at_most(path, MAX_FILE_BYTES)?;
    let document = yaml::read(&text).map_err(io::Error::other)?;
    match document.into_json(&["insecure", "verify"]) {
        file @ (Value::Object(_) | Value::Null) => Ok(file),
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            Err(io::Error::other("the file is not a YAML mapping"))
        }
    }
}

/// Reads the first readable file: `first`, or else `stem` with an extension in one of the search folders.
pub(super) fn find_and_parse_cloud_yaml(
    stem: &str,
    first: Option<&str>,
    environment: &Environment,
) -> anyhow::Result<Option<(PathBuf, Value)>> {
    let folders = cloud_config_directories(environment);
    let named = folders.iter().flat_map(|folder| {
        ["yaml", "yml", "json"].map(|extension| folder.join(format!("{stem}.{extension}")))
    });
    for path in first.map(PathBuf::from).into_iter().chain(named) {
        match read_yaml_file(&path) {
            Ok(file) => return Ok(Some((path, file))),
            Err(cause) if SKIPPED_ERRORS.contains(&cause.kind()) => {}
            Err(cause) => anyhow::bail!("{}: {cause}", path.display()),
        }
    }
    Ok(None)
}

fn cloud_config_directories(environment: &Environment) -> Vec<PathBuf> {
    let get = |name: &str| nonempty_environment_variable(environment, name);
    let config = |home: &str| Path::new(home).join(".config");
    let user_config = get("XDG_CONFIG_HOME").map(PathBuf::from);
    let user_config = user_config.or_else(|| get("HOME").map(config));
    let home = get("SNAP_REAL_HOME").or(get("HOME")).map(config);
    let site = get("XDG_CONFIG_DIRS").unwrap_or("/etc/xdg");
    let bases = user_config
        .into_iter()
        .chain(home)
        .chain(site.split(':').map(PathBuf::from));
    let mut folders = vec![PathBuf::new()];
    folders.extend(bases.map(|base| base.join("openstack")));
    folders.push(PathBuf::from("/etc/openstack"));
    folders
}
