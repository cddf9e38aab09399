//! What several options say together.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use super::{
    draft::{Draft, Said, option},
    ini::{self, DEFAULT, Options},
};

const TOKENS: &str = "keystone_authtoken";

/// The file that takes a node of the reference out of service, unless one is named.
const DISABLED: &str = "/etc/glance/healthcheck_disable";

/// The files that were read, and where the main one lies.
pub(super) struct Files<'a> {
    /// Relative names in it are looked for here.
    pub(super) folder: PathBuf,
    /// All that were named.
    pub(super) named: &'a [PathBuf],
}

impl Files<'_> {
    /// A file that an option names: as it is, below the folder of the main file, or one of those that
    /// were named, by its name.
    pub(super) fn find(&self, name: &str) -> Option<PathBuf> {
        let path = Path::new(name);
        let named = self
            .named
            .iter()
            .find(|one| one.file_name() == path.file_name());
        let candidates = [Some(self.folder.join(path)), named.cloned()];
        let found = candidates.into_iter().flatten().find(|path| path.exists());
        found.map(|path| std::path::absolute(&path).unwrap_or(path))
    }
}

/// The value of an option, unless it is empty.
pub(super) fn set(options: &Options, group: &str, name: &str) -> Option<String> {
    let value = options.get(group, name)?;
    (!value.trim().is_empty()).then(|| value.trim().to_owned())
}

fn is_true(options: &Options, group: &str, name: &str) -> bool {
    let value = options.get(group, name);
    value.and_then(|value| ini::truth(&value)).unwrap_or(false)
}

/// Everything of this file.
pub(super) fn add(options: &Options, files: &Files<'_>, draft: &mut Draft) {
    let address = listen(options, draft);
    auth(options, address, draft);
    cache(options, draft);
    staging(options, draft);
    delayed_delete(options, draft);
    logs(options, draft);
    policy(options, files, draft);
    cors(options, draft);
    pages(options, draft);
    schema(files, draft);
    notifications(options, draft);
    healthcheck(options, address, draft);
    key_manager(options, draft);
}

fn flavor(options: &Options) -> String {
    set(options, "paste_deploy", "flavor").unwrap_or_default()
}

/// The pipelines of the reference (image-api 8.3).
const FLAVORS: [&str; 6] = [
    "",
    "caching",
    "cachemanagement",
    "keystone",
    "keystone+caching",
    "keystone+cachemanagement",
];

/// Says so where requests go through a pipeline that only its file knows. What asks for tokens there cannot be
/// told; here tokens are.
fn has_own_pipeline(options: &Options, draft: &mut Draft) -> bool {
    let group = "paste_deploy";
    let own_flavor = !FLAVORS.contains(&flavor(options).as_str());
    let file = set(options, group, "config_file");
    let own_file = file.is_some_and(|file| !file.ends_with("glance-api-paste.ini"));
    for (name, own) in [("flavor", own_flavor), ("config_file", own_file)] {
        if own {
            let why = "a pipeline of your own is not read: tokens are asked for, and nothing else of it is done";
            draft.say(Said::Lost, option(group, name), why);
        }
    }
    own_flavor || own_file
}

/// `bind_host` and `bind_port`; a file without them means 0.0.0.0:9292 (image-api 8.2).
fn listen(options: &Options, draft: &mut Draft) -> Option<SocketAddr> {
    let source = option(DEFAULT, "bind_host");
    let host = set(options, DEFAULT, "bind_host").unwrap_or_else(|| "0.0.0.0".to_owned());
    let port = set(options, DEFAULT, "bind_port").unwrap_or_else(|| "9292".to_owned());
    let host = match host.as_str() {
        "localhost" => "127.0.0.1",
        host => host.trim_start_matches('[').trim_end_matches(']'),
    };
    match (host.parse::<IpAddr>(), port.parse::<u16>()) {
        (Ok(host), Ok(port)) => {
            let address = SocketAddr::new(host, port);
            draft.set("api.listen", address.to_string(), &source);
            Some(address)
        }
        (Err(_), _) => {
            draft.say(Said::Lost, source, "must be an IP address");
            None
        }
        (_, Err(_)) => {
            draft.say(Said::Lost, option(DEFAULT, "bind_port"), "is no port");
            None
        }
    }
}

/// The flavor says whether tokens are asked for; `[keystone_authtoken]`, or the group that it names,
/// who the node is to the identity service.
fn auth(options: &Options, listen: Option<SocketAddr>, draft: &mut Draft) {
    let source = option("paste_deploy", "flavor");
    if !has_own_pipeline(options, draft) && !flavor(options).contains("keystone") {
        draft.set("auth.mode", "none", &source);
        if !listen.is_some_and(|address| address.ip().is_loopback()) {
            draft.set("auth.allow_insecure", true, &source);
            let why = "asks for no token: whoever reaches the node is an admin";
            draft.say(Said::Note, source, why);
        }
        return;
    }
    draft.set("auth.mode", "keystone", &source);
    let group = set(options, TOKENS, "auth_section").unwrap_or_else(|| TOKENS.to_owned());
    let get = |name: &str| set(options, &group, name);
    let kind = get("auth_type").unwrap_or_else(|| "password".to_owned());
    let names: &[&str] = match kind.as_str() {
        "password" | "v3password" => &[
            "username",
            "user_id",
            "password",
            "project_name",
            "project_id",
        ],
        "v3applicationcredential" => &[
            "username",
            "user_id",
            "application_credential_id",
            "application_credential_name",
            "application_credential_secret",
        ],
        _ => {
            let why = "only password and v3applicationcredential are known";
            draft.say(Said::Lost, option(&group, "auth_type"), why);
            &[]
        }
    };
    for name in names.iter().chain(&["auth_url"]) {
        if let Some(value) = get(name) {
            draft.set(
                &format!("auth.keystone.{name}"),
                value,
                &option(&group, name),
            );
        }
    }
    for of in ["user", "project"] {
        for told_by in ["id", "name"] {
            let names = [
                format!("{of}_domain_{told_by}"),
                format!("default_domain_{told_by}"),
            ];
            if let Some((name, value)) = names.iter().find_map(|name| Some((name, get(name)?))) {
                let key = format!("auth.keystone.{of}_domain_{told_by}");
                draft.set(&key, value, &option(&group, name));
            }
        }
    }
}

/// The cache has an API where it has a directory, whatever the flavor (image-api 1.8). The node always has a
/// cache: what is carried is that and its size.
fn cache(options: &Options, draft: &mut Draft) {
    let source = option(DEFAULT, "image_cache_dir");
    let flavor = flavor(options);
    let on = set(options, DEFAULT, "image_cache_dir").is_some();
    draft.set("cache.api", on, &source);
    draft.set(
        "cache.legacy_api",
        on && flavor.contains("cachemanagement"),
        &source,
    );
    if !on {
        return;
    }
    let why = "the cache is `cache` in node.data_dir: a disk for it is mounted there";
    draft.say(Said::Dropped, source, why);
    let source = option(DEFAULT, "image_cache_max_size");
    let size = set(options, DEFAULT, "image_cache_max_size");
    match super::write::bytes(size.as_deref().unwrap_or("10737418240")) {
        Ok(size) => draft.set("cache.size", size, &source),
        Err(why) => draft.say(Said::Lost, source, why),
    }
}

/// Where data is staged: a reserved store with several backends, else a URI (image-api 3.5).
fn staging(options: &Options, draft: &mut Draft) {
    let group = "os_glance_staging_store";
    let name = "filesystem_store_datadir";
    if let Some(path) = set(options, group, name) {
        draft.set("import.staging_dir", path, &option(group, name));
    } else if let Some(uri) = set(options, DEFAULT, "node_staging_uri") {
        let source = option(DEFAULT, "node_staging_uri");
        match super::write::file_uri(&uri) {
            Ok(path) => draft.set("import.staging_dir", path, &source),
            Err(why) => draft.say(Said::Lost, source, why),
        }
    }
}

/// Data stays until the scrubber's first run after `scrub_time`.
fn delayed_delete(options: &Options, draft: &mut Draft) {
    if !is_true(options, DEFAULT, "delayed_delete") {
        return;
    }
    let set = ["scrub_time", "wakeup_time"].map(|name| set(options, DEFAULT, name));
    let seconds = set.into_iter().flatten().find(|seconds| seconds != "0");
    let source = option(DEFAULT, "scrub_time");
    match super::write::seconds(seconds.as_deref().unwrap_or("300")) {
        Ok(keep) => draft.set("workers.reaper.keep_deleted", keep, &source),
        Err(why) => draft.say(Said::Lost, source, why),
    }
}

fn logs(options: &Options, draft: &mut Draft) {
    if is_true(options, DEFAULT, "debug") {
        draft.set("log.level", "debug", &option(DEFAULT, "debug"));
    }
    if is_true(options, DEFAULT, "use_json") {
        draft.set("log.format", "json", &option(DEFAULT, "use_json"));
    }
}

/// Files of rules are looked for beside the main file; one that is not there has no rules, as in the
/// reference.
fn policy(options: &Options, files: &Files<'_>, draft: &mut Draft) {
    let group = "oslo_policy";
    let file = set(options, group, "policy_file");
    match files.find(file.as_deref().unwrap_or("policy.yaml")) {
        Some(path) => {
            let source = option(group, "policy_file");
            draft.set(
                "auth.policy_file",
                path.to_string_lossy().into_owned(),
                &source,
            );
        }
        None if file.is_some() => {
            let why = "there is no such file here: the default rules hold";
            draft.say(Said::Note, option(group, "policy_file"), why);
        }
        None => {}
    }
    let mut folders = options.values(group, "policy_dirs");
    if folders.iter().any(|folder| files.find(folder).is_none()) {
        let why = "there is no such directory here: rules in it do not hold";
        draft.say(Said::Note, option(group, "policy_dirs"), why);
    }
    if folders.is_empty() {
        folders.push("policy.d".to_owned());
    }
    let folders: Vec<String> = folders
        .iter()
        .filter_map(|folder| files.find(folder))
        .map(|folder| folder.to_string_lossy().into_owned())
        .collect();
    if !folders.is_empty() {
        draft.set("auth.policy_dirs", folders, &option(group, "policy_dirs"));
    }
    let name = "property_protection_file";
    if let Some(file) = set(options, DEFAULT, name) {
        let path = files.find(&file);
        let path = path.map_or(file, |path| path.to_string_lossy().into_owned());
        draft.set(
            "auth.property_protection_file",
            path,
            &option(DEFAULT, name),
        );
    }
}

/// Whom answers are shown to may send credentials, unless a file says no.
fn cors(options: &Options, draft: &mut Draft) {
    let (group, name) = ("cors", "allow_credentials");
    if set(options, group, "allowed_origin").is_some() {
        let allowed = set(options, group, name).is_none() || is_true(options, group, name);
        draft.set("api.cors.allow_credentials", allowed, &option(group, name));
    }
}

/// A page that nobody asked a length for is no longer than the longest.
fn pages(options: &Options, draft: &mut Draft) {
    let of = |name, default| match set(options, DEFAULT, name) {
        Some(number) => number.parse::<i64>().unwrap_or(default),
        None => default,
    };
    let longest = of("api_limit_max", 1000);
    if longest < of("limit_param_default", 25) {
        let source = option(DEFAULT, "api_limit_max");
        draft.set("limits.limit_param_default", longest, &source);
    }
}

/// The definitions of custom properties lie beside the main file, and no option names them.
fn schema(files: &Files<'_>, draft: &mut Draft) {
    let name = "schema-image.json";
    if let Some(path) = files.find(name) {
        let path = path.to_string_lossy().into_owned();
        draft.set("image_format.schema_file", path, name);
    }
}

fn notifications(options: &Options, draft: &mut Draft) {
    let group = "oslo_messaging_notifications";
    let drivers = options.values(group, "driver");
    let sends = |driver: &String| !matches!(driver.trim(), "" | "noop");
    if drivers.iter().any(sends) {
        let why = "notifications are not sent";
        draft.say(Said::Lost, option(group, "driver"), why);
    }
}

/// The backend has been called by its class, too.
fn key_manager(options: &Options, draft: &mut Draft) {
    let group = "key_manager";
    for name in ["backend", "api_class"] {
        let backend = set(options, group, name);
        if backend.is_some_and(|name| name != "barbican" && !name.ends_with("BarbicanKeyManager")) {
            let why = "Barbican is the only key manager that is asked";
            draft.say(Said::Lost, option(group, name), why);
        }
    }
}

/// The options of the backends that are named count; without a word the one of the shipped pipeline.
fn healthcheck(options: &Options, listen: Option<SocketAddr>, draft: &mut Draft) {
    let group = "healthcheck";
    let source = |name: &str| option(group, name);
    let backends = options.get(group, "backends");
    for backend in ini::list(backends.as_deref().unwrap_or("disable_by_file")) {
        match backend.as_str() {
            "disable_by_file" => {
                let name = "disable_by_file_path";
                // The shipped pipeline names one.
                let path = set(options, group, name).unwrap_or_else(|| DISABLED.to_owned());
                draft.set("api.healthcheck_disable_file", path, &source(name));
            }
            "disable_by_files_ports" => {
                let name = "disable_by_file_paths";
                let port = listen.map(|address| address.port().to_string());
                let paths = options.get(group, name).unwrap_or_default();
                let mut paths = ini::pairs(&paths).into_iter();
                if let Some((_, path)) = paths.find(|(of, _)| Some(of) == port.as_ref()) {
                    draft.set("api.healthcheck_disable_file", path, &source(name));
                }
            }
            "enable_by_files" => {
                let name = "enable_by_file_paths";
                let paths = ini::list(&options.get(group, name).unwrap_or_default());
                draft.set("api.healthcheck_enable_files", paths, &source(name));
            }
            _ => {
                let why = "a backend is none of disable_by_file, disable_by_files_ports and \
                           enable_by_files";
                draft.say(Said::Lost, source("backends"), why);
            }
        }
    }
}
