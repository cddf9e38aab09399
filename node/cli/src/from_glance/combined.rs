//! Converts settings that depend on more than one Glance option.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use glimpse_auth::policy::{Rules, Sources};

use super::{
    account,
    draft::{Draft, Severity, option_label},
    files::FileLocator,
    ini::DEFAULT,
    options::Options,
    paste::Pipeline,
    types,
};

/// The path of the health check's disable file in Glance's stock paste file.
const DEFAULT_DISABLE_FILE: &str = "/etc/glance/healthcheck_disable";

/// Adds all of this module's settings to the draft.
pub(super) fn add(options: &Options, files: &FileLocator, pipeline: Pipeline, draft: &mut Draft) {
    let address = convert_listen(options, draft);
    convert_auth(options, pipeline, address, draft);
    convert_cache(options, pipeline, draft);
    convert_staging(options, draft);
    convert_delayed_delete(options, draft);
    convert_logging(options, draft);
    convert_policy(options, files, draft);
    convert_cors(options, draft);
    convert_page_sizes(options, draft);
    convert_schema(files, draft);
    convert_notifications(options, draft);
    convert_healthcheck(options, pipeline, address, draft);
    check_key_manager(options, draft);
}

/// Converts `bind_host` and `bind_port`, which default to 0.0.0.0:9292 in Glance.
fn convert_listen(options: &Options, draft: &mut Draft) -> Option<SocketAddr> {
    let source = option_label(DEFAULT, "bind_host");
    let host = options
        .non_empty(DEFAULT, "bind_host")
        .unwrap_or_else(|| "0.0.0.0".to_owned());
    let port = options
        .non_empty(DEFAULT, "bind_port")
        .unwrap_or_else(|| "9292".to_owned());
    let host = match host.as_str() {
        "localhost" => "127.0.0.1",
        host => host.trim_start_matches('[').trim_end_matches(']'),
    };
    let port = types::integer(&port).and_then(|port| u16::try_from(port).ok());
    match (host.parse::<IpAddr>(), port) {
        (Ok(host), Some(port)) => {
            let address = SocketAddr::new(host, port);
            draft.set("api.listen", address.to_string(), &source);
            Some(address)
        }
        (Err(_), _) => {
            draft.report(Severity::Lost, source, "must be an IP address");
            None
        }
        (_, None) => {
            draft.report(
                Severity::Lost,
                option_label(DEFAULT, "bind_port"),
                "is no port",
            );
            None
        }
    }
}

/// Sets the auth mode according to whether the paste pipeline requires tokens.
fn convert_auth(
    options: &Options,
    pipeline: Pipeline,
    listen: Option<SocketAddr>,
    draft: &mut Draft,
) {
    let source = option_label("paste_deploy", "flavor");
    if !pipeline.needs_tokens {
        draft.set("auth.mode", "none", &source);
        if !listen.is_some_and(|address| address.ip().is_loopback()) {
            draft.set("auth.allow_insecure", true, &source);
            let why = "asks for no token: whoever reaches the node is an admin";
            draft.report(Severity::Note, source, why);
        }
        return;
    }
    draft.set("auth.mode", "keystone", &source);
    account::add_tokens(options, draft);
}

/// Converts the cache options. Glance offers the cache API whenever `image_cache_dir` is set, whatever the flavor.
/// Glimpse always has a cache, so only the API switches and the size are converted.
fn convert_cache(options: &Options, pipeline: Pipeline, draft: &mut Draft) {
    let source = option_label(DEFAULT, "image_cache_dir");
    let on = options.non_empty(DEFAULT, "image_cache_dir").is_some();
    draft.set("cache.api", on, &source);
    draft.set("cache.legacy_api", on && pipeline.manages_cache, &source);
    if !on {
        return;
    }
    let why = "the cache is `cache` in node.data_dir: a disk for it is mounted there";
    draft.report(Severity::Dropped, source, why);
    let source = option_label(DEFAULT, "image_cache_max_size");
    let size = options.non_empty(DEFAULT, "image_cache_max_size");
    match super::converters::bytes(size.as_deref().unwrap_or("10737418240")) {
        Ok(size) => draft.set("cache.size", size, &source),
        Err(why) => draft.report(Severity::Lost, source, why),
    }
}

/// Converts the staging directory. Glance uses a reserved store for it in multi-store setups, and `node_staging_uri`
/// otherwise.
fn convert_staging(options: &Options, draft: &mut Draft) {
    let group = "os_glance_staging_store";
    let name = "filesystem_store_datadir";
    if let Some(path) = options.non_empty(group, name) {
        draft.set("import.staging_dir", path, &option_label(group, name));
    } else if let Some(uri) = options.non_empty(DEFAULT, "node_staging_uri") {
        let source = option_label(DEFAULT, "node_staging_uri");
        match super::converters::file_uri(&uri) {
            Ok(path) => draft.set("import.staging_dir", path, &source),
            Err(why) => draft.report(Severity::Lost, source, why),
        }
    }
}

/// Converts delayed deletion. Glance keeps the data until the scrubber's first run after `scrub_time`.
fn convert_delayed_delete(options: &Options, draft: &mut Draft) {
    if !options.is_true(DEFAULT, "delayed_delete") {
        return;
    }
    let set = ["scrub_time", "wakeup_time"].map(|name| options.non_empty(DEFAULT, name));
    let seconds = set.into_iter().flatten().find(|seconds| seconds != "0");
    let source = option_label(DEFAULT, "scrub_time");
    match super::converters::seconds(seconds.as_deref().unwrap_or("300")) {
        Ok(keep) => draft.set("workers.reaper.keep_deleted", keep, &source),
        Err(why) => draft.report(Severity::Lost, source, why),
    }
}

fn convert_logging(options: &Options, draft: &mut Draft) {
    if options.is_true(DEFAULT, "debug") {
        draft.set("log.level", "debug", &option_label(DEFAULT, "debug"));
    }
    if options.is_true(DEFAULT, "use_json") {
        draft.set("log.format", "json", &option_label(DEFAULT, "use_json"));
    }
}

/// Converts the policy and property protection files, which are looked up next to the main file. As in Glance, a
/// missing policy file contributes no rules.
fn convert_policy(options: &Options, files: &FileLocator, draft: &mut Draft) {
    let group = "oslo_policy";
    let file = options.non_empty(group, "policy_file");
    let found = files.find(file.as_deref().unwrap_or("policy.yaml"));
    match &found {
        Some(path) => {
            let source = option_label(group, "policy_file");
            draft.set(
                "auth.policy_file",
                path.to_string_lossy().into_owned(),
                &source,
            );
        }
        None if file.is_some() => {
            let why = "there is no such file here: the default rules hold";
            draft.report(Severity::Note, option_label(group, "policy_file"), why);
        }
        None => {
            // Using a stale file could grant unintended access, because old files often have empty rules.
            if files.find("policy.json").is_some() {
                let why = "older releases of Glance read this file by default and Glance 33 does not; to keep its rules, \
                           set [oslo_policy] policy_file = policy.json";
                draft.report(Severity::Lost, "policy.json", why);
            }
        }
    }
    let mut folders = options.values(group, "policy_dirs");
    if folders.iter().any(|folder| files.find(folder).is_none()) {
        let why = "there is no such directory here: rules in it do not hold";
        draft.report(Severity::Note, option_label(group, "policy_dirs"), why);
    }
    if folders.is_empty() {
        folders.push("policy.d".to_owned());
    }
    let folders: Vec<String> = folders
        .iter()
        .filter_map(|folder| files.find(folder))
        .map(|folder| folder.to_string_lossy().into_owned())
        .collect();
    let sources = Sources {
        file: found,
        dirs: folders.iter().map(PathBuf::from).collect(),
        ..Sources::none()
    };
    note_location_rule(options, &sources, draft);
    if !folders.is_empty() {
        draft.set(
            "auth.policy_dirs",
            folders,
            &option_label(group, "policy_dirs"),
        );
    }
    let name = "property_protection_file";
    if let Some(file) = options.non_empty(DEFAULT, name) {
        let path = files.find(&file);
        let path = path.map_or(file, |path| path.to_string_lossy().into_owned());
        draft.set(
            "auth.property_protection_file",
            path,
            &option_label(DEFAULT, name),
        );
    }
}

/// Adds a note if locations are shown and the policy files define `get_image_location`. `glimpse check` reports policy
/// files that cannot be loaded.
fn note_location_rule(options: &Options, sources: &Sources, draft: &mut Draft) {
    const RULE: &str = "get_image_location";
    let switches = ["show_image_direct_url", "show_multiple_locations"];
    if switches.iter().any(|name| options.is_true(DEFAULT, name))
        && let Ok(rules) = Rules::load(sources)
        && let Some(rule) = rules.named(RULE).filter(|rule| !rule.is_default())
    {
        let why = format!(
            "Glimpse applies {RULE} when it shows or lists images, and Glance 33 does not; remove the rule if Nova \
             or Cinder must see the locations of other projects' images (docs/auth.md)"
        );
        draft.report(Severity::Note, rule.place.to_string(), why);
    }
}

/// Converts `[cors] allow_credentials`. In Glance, allowed origins may send credentials unless the option is false.
fn convert_cors(options: &Options, draft: &mut Draft) {
    let (group, name) = ("cors", "allow_credentials");
    if options.non_empty(group, "allowed_origin").is_some() {
        let allowed = options.non_empty(group, name).is_none() || options.is_true(group, name);
        draft.set(
            "api.cors.allow_credentials",
            allowed,
            &option_label(group, name),
        );
    }
}

/// Caps the default page size at the maximum page size.
fn convert_page_sizes(options: &Options, draft: &mut Draft) {
    let of = |name, default| match options.non_empty(DEFAULT, name) {
        Some(number) => types::integer(&number).unwrap_or(default),
        None => default,
    };
    let longest = of("api_limit_max", 1000);
    if longest < of("limit_param_default", 25) {
        let source = option_label(DEFAULT, "api_limit_max");
        draft.set("limits.limit_param_default", longest, &source);
    }
}

/// Picks up `schema-image.json`, which defines custom properties. Glance finds it next to the main file; no option
/// refers to it.
fn convert_schema(files: &FileLocator, draft: &mut Draft) {
    let name = "schema-image.json";
    if let Some(path) = files.find(name) {
        let path = path.to_string_lossy().into_owned();
        draft.set("image_format.schema_file", path, name);
    }
}

fn convert_notifications(options: &Options, draft: &mut Draft) {
    let group = "oslo_messaging_notifications";
    let drivers = options.values(group, "driver");
    let sends = |driver: &String| !matches!(driver.trim(), "" | "noop");
    if drivers.iter().any(sends) {
        let why = "notifications are not sent";
        draft.report(Severity::Lost, option_label(group, "driver"), why);
    }
}

/// Reports key manager backends other than Barbican, which may be given by its name or its class.
fn check_key_manager(options: &Options, draft: &mut Draft) {
    let group = "key_manager";
    for name in ["backend", "api_class"] {
        let backend = options.non_empty(group, name);
        if backend.is_some_and(|name| name != "barbican" && !name.ends_with("BarbicanKeyManager")) {
            let why = "Barbican is the only key manager that is asked";
            draft.report(Severity::Lost, option_label(group, name), why);
        }
    }
}

/// Converts the options of the health check backends. Without a paste file, the defaults of Glance's stock paste file
/// apply.
fn convert_healthcheck(
    options: &Options,
    pipeline: Pipeline,
    listen: Option<SocketAddr>,
    draft: &mut Draft,
) {
    let group = "healthcheck";
    let source = |name: &str| option_label(group, name);
    let shipped = |value: &str| (!pipeline.is_from_file).then(|| value.to_owned());
    let list = |name: &str| types::list(&options.get(group, name).unwrap_or_default());
    let backends = options
        .get(group, "backends")
        .or_else(|| shipped("disable_by_file"));
    for backend in types::list(&backends.unwrap_or_default()) {
        match backend.as_str() {
            "disable_by_file" => {
                let name = "disable_by_file_path";
                if let Some(path) = options
                    .non_empty(group, name)
                    .or_else(|| shipped(DEFAULT_DISABLE_FILE))
                {
                    draft.set("api.healthcheck_disable_file", path, &source(name));
                }
            }
            "disable_by_files_ports" => {
                let name = "disable_by_file_paths";
                let port = listen.map(|address| i64::from(address.port()));
                for item in list(name) {
                    if let Some((of, path)) = item.split_once(':')
                        && types::integer(of) == port
                    {
                        draft.set("api.healthcheck_disable_file", path, &source(name));
                    }
                }
            }
            "enable_by_files" => {
                let name = "enable_by_file_paths";
                draft.set("api.healthcheck_enable_files", list(name), &source(name));
            }
            _ => {
                let why = "a backend is none of disable_by_file, disable_by_files_ports and \
                           enable_by_files";
                draft.report(Severity::Lost, source("backends"), why);
            }
        }
    }
}
