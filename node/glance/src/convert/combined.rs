//! Converts settings that depend on more than one Glance option.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use glimpse_auth::policy::{Rules, Sources};

use super::{
    account, converters,
    draft::{Draft, format_group_and_option},
    files::FileLocator,
    ini::DEFAULT,
    options::Options,
    paste::Pipeline,
    scrubber, types,
};

/// The path of the health check's disable file in Glance's stock paste file.
const DEFAULT_DISABLE_FILE: &str = "/etc/glance/healthcheck_disable";

/// Converts all settings that depend on several Glance options, and adds them to the draft configuration.
pub(super) fn convert_interdependent_options(
    options: &Options,
    files: &FileLocator,
    pipeline: Pipeline,
    draft: &mut Draft,
) {
    let address = convert_listen_address(options, draft);
    convert_auth_mode(options, pipeline, address, draft);
    convert_cache_options(options, pipeline, draft);
    convert_staging_dir(options, draft);
    scrubber::convert_delayed_delete(options, files, draft);
    convert_logging(options, draft);
    convert_policy_options(options, files, draft);
    convert_cors(options, draft);
    cap_default_page_size(options, draft);
    configure_image_schema_if_present(files, draft);
    convert_healthcheck(options, pipeline, address, draft);
    report_unsupported_key_manager(options, draft);
}

/// Converts `bind_host` and `bind_port`, which default to 0.0.0.0:9292 in Glance.
fn convert_listen_address(options: &Options, draft: &mut Draft) -> Option<SocketAddr> {
    let source = format_group_and_option(DEFAULT, "bind_host");
    let host = options.get_or(DEFAULT, "bind_host", "0.0.0.0");
    let port = options.get_or(DEFAULT, "bind_port", "9292");
    let host = match host.as_str() {
        "localhost" => "127.0.0.1",
        host => host.trim_start_matches('[').trim_end_matches(']'),
    };
    let port = types::parse_integer(&port).and_then(|port| u16::try_from(port).ok());
    match (host.parse::<IpAddr>(), port) {
        (Ok(host), Some(port)) => {
            let address = SocketAddr::new(host, port);
            draft.set("api.listen", address.to_string(), &source);
            Some(address)
        }
        (Err(_), _) => {
            draft.report_lost_option(source, "must be an IP address");
            None
        }
        (_, None) => {
            draft.report_lost_option(
                format_group_and_option(DEFAULT, "bind_port"),
                "must be a port number",
            );
            None
        }
    }
}

/// Sets the auth mode according to whether the paste pipeline requires tokens.
fn convert_auth_mode(
    options: &Options,
    pipeline: Pipeline,
    listen: Option<SocketAddr>,
    draft: &mut Draft,
) {
    let source = format_group_and_option("paste_deploy", "flavor");
    if !pipeline.needs_tokens {
        // Glance's own image or package may have had a paste file or defaults that required tokens.
        let has_account = !options.names_in_group(account::AUTHTOKEN_GROUP).is_empty();
        if draft.is_for_start && has_account && !pipeline.is_from_file {
            let why = "requires no token, although [keystone_authtoken] is configured: set it to keystone";
            draft.report_lost_option(&source, why);
        }
        draft.set("auth.mode", "none", &source);
        if !listen.is_some_and(|address| address.ip().is_loopback()) {
            draft.set("auth.allow_insecure", true, &source);
            let why = "requires no token, so every client that can reach the node is an admin";
            draft.report_note(source, why);
        }
        return;
    }
    draft.set("auth.mode", "keystone", &source);
    account::convert_authtoken_account(options, draft);
}

/// Converts the cache options. Glimpse has a cache even if Glance had none, and `glimpse cache` needs the cache API,
/// so that stays on. Only `cache.legacy_api` and `cache.size` are set.
fn convert_cache_options(options: &Options, pipeline: Pipeline, draft: &mut Draft) {
    let source = format_group_and_option(DEFAULT, "image_cache_dir");
    let is_enabled = options.get_non_empty(DEFAULT, "image_cache_dir").is_some();
    let has_legacy_api = is_enabled && pipeline.manages_cache;
    draft.set("cache.legacy_api", has_legacy_api, &source);
    if !is_enabled {
        return;
    }
    let why = "the cache is always `cache` in node.data_dir; mount a cache disk there";
    draft.report_dropped_option(source, why);
    let source = format_group_and_option(DEFAULT, "image_cache_max_size");
    let size = options.get_or(DEFAULT, "image_cache_max_size", "10737418240");
    draft.set_converted("cache.size", converters::bytes(&size), &source);
}

/// Converts the staging directory. Glance uses a reserved store for it in multi-store setups, and `node_staging_uri`
/// otherwise.
fn convert_staging_dir(options: &Options, draft: &mut Draft) {
    let group = "os_glance_staging_store";
    let name = "filesystem_store_datadir";
    if let Some(path) = options.get_non_empty(group, name) {
        draft.set(
            "import.staging_dir",
            path,
            &format_group_and_option(group, name),
        );
    } else if let Some(uri) = options.get_non_empty(DEFAULT, "node_staging_uri") {
        let source = format_group_and_option(DEFAULT, "node_staging_uri");
        draft.set_converted(
            "import.staging_dir",
            converters::path_from_file_uri(&uri),
            &source,
        );
    }
}

fn convert_logging(options: &Options, draft: &mut Draft) {
    for (name, key, value) in [
        ("debug", "log.level", toml::Value::from("debug")),
        ("use_json", "log.format", "json".into()),
        ("use_journal", "log.journal", true.into()),
    ] {
        if options.is_true(DEFAULT, name) {
            draft.set(key, value, &format_group_and_option(DEFAULT, name));
        }
    }

    let [directory, file] =
        ["log_dir", "log_file"].map(|name| options.get_non_empty(DEFAULT, name));
    let source = match (&directory, &file) {
        (None, None) => return,
        (Some(_), None) => format_group_and_option(DEFAULT, "log_dir"),
        (_, Some(_)) => format_group_and_option(DEFAULT, "log_file"),
    };
    if options.is_true(DEFAULT, "use_journal") {
        draft.report_dropped_option(
            source,
            "Glimpse logs to one destination, and use_journal is set",
        );
        return;
    }

    let path = PathBuf::from(directory.unwrap_or_default())
        .join(file.as_deref().unwrap_or("glance-api.log"));
    draft.set("log.file", path.display().to_string(), &source);
    draft.report_note(source, "the node must be able to write this file; under systemd, add its directory to ReadWritePaths=");
}

/// Converts the policy and property protection files, which are looked up next to the main file. As in Glance, a
/// missing policy file contributes no rules.
fn convert_policy_options(options: &Options, files: &FileLocator, draft: &mut Draft) {
    let group = "oslo_policy";
    let file = options.get_non_empty(group, "policy_file");
    let found = files.find_referenced_file(file.as_deref().unwrap_or("policy.yaml"));
    match &found {
        Some(path) => {
            let source = format_group_and_option(group, "policy_file");
            draft.set("auth.policy_file", &*path.to_string_lossy(), &source);
        }
        None if file.is_some() => {
            let why = "the file was not found, so the default rules apply";
            draft.report_note(format_group_and_option(group, "policy_file"), why);
        }
        None => {
            // Report an old `policy.json` but do not use it: such files often have empty rules, which allow everyone.
            if files.find_referenced_file("policy.json").is_some() {
                let why = "older releases of Glance read this file by default and Glance 33 does not; to keep its rules, \
                           set [oslo_policy] policy_file = policy.json";
                draft.report_lost_option("policy.json", why);
            }
        }
    }

    let mut folders = options.values(group, "policy_dirs");
    if folders
        .iter()
        .any(|folder| files.find_referenced_file(folder).is_none())
    {
        let why = "a directory was not found, so its rules do not apply";
        draft.report_note(format_group_and_option(group, "policy_dirs"), why);
    }
    if folders.is_empty() {
        folders.push("policy.d".to_owned());
    }
    let folders: Vec<String> = folders
        .iter()
        .filter_map(|folder| files.find_referenced_file(folder))
        .map(|folder| folder.to_string_lossy().into_owned())
        .collect();

    let sources = Sources {
        file: found,
        dirs: folders.iter().map(PathBuf::from).collect(),
        ..Sources::none()
    };
    // Policy files that cannot be loaded are left to `glimpse check`.
    if let Ok(rules) = Rules::load(&sources) {
        warn_about_location_rule(options, &rules, draft);
        if let Some((place, warning)) = rules.open_rules_warning() {
            draft.report_note(place.to_owned(), warning);
        }
    }
    if !folders.is_empty() {
        let source = format_group_and_option(group, "policy_dirs");
        draft.set("auth.policy_dirs", folders, &source);
    }

    let name = "property_protection_file";
    if let Some(file) = options.get_non_empty(DEFAULT, name) {
        let path = files.find_referenced_file(&file);
        let source = format_group_and_option(DEFAULT, name);
        if path.is_none() {
            draft.report_note(
                &source,
                "the file was not found, and the node does not start without it",
            );
        }
        let path = path.map_or(file, |path| path.to_string_lossy().into_owned());
        draft.set("auth.property_protection_file", path, &source);
    }
}

/// Warns in the conversion report if the API shows image locations and the policy files override `get_image_location`,
/// because Glimpse applies that rule where Glance does not.
fn warn_about_location_rule(options: &Options, rules: &Rules, draft: &mut Draft) {
    const RULE: &str = "get_image_location";
    let switches = ["show_image_direct_url", "show_multiple_locations"];
    if switches.iter().any(|name| options.is_true(DEFAULT, name))
        && let Some(rule) = rules.named(RULE).filter(|rule| !rule.is_default())
    {
        let why = format!(
            "Glimpse applies {RULE} when it shows or lists images, and Glance 33 does not; remove the rule if Nova \
             or Cinder must see the locations of other projects' images (docs/reference/auth.md)"
        );
        draft.report_note(rule.place.to_string(), why);
    }
}

/// Converts `[cors] allow_credentials`. In Glance, allowed origins may send credentials unless the option is false.
fn convert_cors(options: &Options, draft: &mut Draft) {
    let group = "cors";
    let name = "allow_credentials";
    if options.get_non_empty(group, "allowed_origin").is_some() {
        let allowed = options.get_non_empty(group, name).is_none() || options.is_true(group, name);
        let source = format_group_and_option(group, name);
        draft.set("api.cors.allow_credentials", allowed, &source);
    }
}

/// Caps the default page size at the maximum page size.
fn cap_default_page_size(options: &Options, draft: &mut Draft) {
    let number = |name| types::parse_integer(&options.get(DEFAULT, name)?);
    let max_page_size = number("api_limit_max").unwrap_or(1000);
    if max_page_size < number("limit_param_default").unwrap_or(25) {
        let source = format_group_and_option(DEFAULT, "api_limit_max");
        draft.set("limits.limit_param_default", max_page_size, &source);
    }
}

/// Picks up `schema-image.json`, which defines custom properties. Glance finds it next to the main file; no option
/// refers to it.
fn configure_image_schema_if_present(files: &FileLocator, draft: &mut Draft) {
    let name = "schema-image.json";
    if let Some(path) = files.find_referenced_file(name) {
        let path = path.to_string_lossy().into_owned();
        draft.set("image_format.schema_file", path, name);
    }
}

/// Reports key manager backends other than Barbican, which may be given by its name or its class.
fn report_unsupported_key_manager(options: &Options, draft: &mut Draft) {
    let group = "key_manager";
    for name in ["backend", "api_class"] {
        let backend = options.get_non_empty(group, name);
        if backend.is_some_and(|name| name != "barbican" && !name.ends_with("BarbicanKeyManager")) {
            let why = "Barbican is the only supported key manager";
            draft.report_lost_option(format_group_and_option(group, name), why);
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
    let source = |name: &str| format_group_and_option(group, name);
    let shipped = |value: &str| (!pipeline.is_from_file).then(|| value.to_owned());
    let list = |name: &str| types::parse_list(&options.get(group, name).unwrap_or_default());

    let backends = options
        .get(group, "backends")
        .or_else(|| shipped("disable_by_file"));
    for backend in types::parse_list(&backends.unwrap_or_default()) {
        match backend.as_str() {
            "disable_by_file" => {
                let name = "disable_by_file_path";
                let path = options.get_non_empty(group, name);
                if let Some(path) = path.or_else(|| shipped(DEFAULT_DISABLE_FILE)) {
                    draft.set("api.healthcheck_disable_file", path, &source(name));
                }
            }
            "disable_by_files_ports" => {
                let name = "disable_by_file_paths";
                let port = listen.map(|address| i64::from(address.port()));
                for item in list(name) {
                    if let Some((item_port, path)) = item.split_once(':')
                        && types::parse_integer(item_port) == port
                    {
                        draft.set("api.healthcheck_disable_file", path, &source(name));
                    }
                }
                if draft.get_string("api.healthcheck_disable_file").is_none() {
                    draft.report_note(source(name), "has no entry for the API's port");
                }
            }
            "enable_by_files" => {
                let name = "enable_by_file_paths";
                draft.set("api.healthcheck_enable_files", list(name), &source(name));
            }
            _ => {
                let why = "only disable_by_file, disable_by_files_ports and enable_by_files are supported";
                draft.report_lost_option(source("backends"), why);
            }
        }
    }
}
