//! Converts Glance's stores. Each entry of `enabled_backends` has its own option group; older configurations put all
//! stores in `[glance_store]`.

use std::path::Path;

use glimpse_sql::UnsupportedStores;
use toml::Value;

use super::{
    converters::add_scheme_if_missing,
    draft::{Draft, format_group_and_option},
    files::FileLocator,
    ini::{self, DEFAULT},
    options::Options,
    store_table, swift,
    table::{self, OptionRow},
    types::{self, ValueError},
};

/// Glance's default directory for a `file` store.
pub(super) const DATADIR: &str = "/var/lib/glance/images";

/// The marker file that allows the node to take over a directory that already contains files.
const MARKER: &str = ".glimpse-store";

/// The option group for general store settings.
pub(super) const STORE_GROUP: &str = "glance_store";

/// The option group that supplies defaults for all of `enabled_backends`.
const BACKEND_DEFAULTS_GROUP: &str = "backend_defaults";

/// The store types that Glimpse supports.
const TYPES: [&str; 5] = ["file", "http", "rbd", "s3", "swift"];

const MAX_STORES: usize = 256;

/// A store in Glance's configuration.
pub(super) struct GlanceStore {
    name: String,
    pub(super) kind: String,
    /// The group that holds the store's options.
    pub(super) group: String,
    pub(super) is_default: bool,
}

impl GlanceStore {
    pub(super) fn is_cinder_or_vmware(&self) -> bool {
        UnsupportedStores::TYPES.contains(&self.kind.as_str())
    }

    pub(super) fn is_multi_store_backend(&self) -> bool {
        self.group != STORE_GROUP
    }

    fn find_option_conversion(&self, name: &str) -> Option<&'static OptionRow> {
        let row = store_table::find_store_option_conversion(name);
        row.filter(|row| row.group == self.kind || row.group == "store")
    }

    /// Whether this store reads an option.
    pub(super) fn uses_option(&self, group: &str, name: &str) -> bool {
        match group {
            BACKEND_DEFAULTS_GROUP => {
                self.is_multi_store_backend()
                    && table::find_glance_option_conversion(&self.kind, name).is_some()
            }
            _ => group == self.group && self.find_option_conversion(name).is_some(),
        }
    }
}

/// Returns the stores of `enabled_backends`, or else those of `[glance_store] stores` and `default_store`.
pub(super) fn list_glance_stores(options: &Options) -> Result<Vec<GlanceStore>, ValueError> {
    let backends = options.get(DEFAULT, "enabled_backends");
    let mut pairs = types::parse_dictionary(&backends.unwrap_or_default())?;
    let has_backends = !pairs.is_empty();
    let mut default = options.get_or(STORE_GROUP, "default_backend", "");
    if !has_backends {
        let named = options.get_non_empty(STORE_GROUP, "default_store");
        default = normalize_store_type(named.as_deref().unwrap_or("file")).to_owned();
        let kinds = options.get(STORE_GROUP, "stores");
        // Old releases loaded the default store even if `stores` did not list it.
        let kinds = types::parse_list(kinds.as_deref().unwrap_or("file,http"));
        for kind in kinds.iter().chain(&named) {
            let pair = (
                normalize_store_type(kind).to_owned(),
                normalize_store_type(kind).to_owned(),
            );
            if pairs.len() <= MAX_STORES && !pairs.contains(&pair) {
                pairs.push(pair);
            }
        }
    }
    if pairs.len() > MAX_STORES {
        return Err(ValueError::Invalid("there are more than 256 stores"));
    }
    let stores = pairs.into_iter().map(|(name, kind)| GlanceStore {
        group: ini::normalize_group(if has_backends { &name } else { STORE_GROUP }),
        kind: normalize_store_type(&kind).to_owned(),
        is_default: name == default,
        name,
    });
    Ok(stores.collect())
}

/// Returns the store type for a URL scheme or a class name such as `glance.store.rbd.Store`.
fn normalize_store_type(name: &str) -> &str {
    let module = name.strip_suffix(".Store");
    let module = module.and_then(|path| path.rsplit('.').next());
    match module.unwrap_or(name) {
        "filesystem" => "file",
        "https" => "http",
        "s3+http" | "s3+https" => "s3",
        "swift+http" | "swift+https" | "swift+config" => "swift",
        "vsphere" | "vmware_datastore" => "vmware",
        name => name,
    }
}

/// Moves store options from `[DEFAULT]`, where old Glance releases had them, to `[glance_store]`. If `[glance_store]`
/// is not empty, they go to the conversion report instead. Does nothing if `enabled_backends` is set.
pub(super) fn move_legacy_store_options(options: &mut Options, draft: &mut Draft) {
    if options.get_non_empty(DEFAULT, "enabled_backends").is_some() {
        return;
    }
    let is_modern = !options.names_in_group(STORE_GROUP).is_empty();
    for old in options.names_in_group(DEFAULT) {
        let name = match old.as_str() {
            "known_stores" => "stores",
            name @ ("stores" | "default_store") => name,
            name if store_table::find_store_option_conversion(name)
                .is_some_and(|row| row.group != "store") =>
            {
                name
            }
            _ => continue,
        };
        if is_modern {
            options.remove(DEFAULT, &old);
            let why =
                "Glance 33 ignores it in this group; move it to [glance_store] if it should apply";
            draft.report_lost_option(format_group_and_option(DEFAULT, &old), why);
        } else if !options.is_set(STORE_GROUP, name) {
            options.rename((DEFAULT, &old), (STORE_GROUP, name));
            let why = "is read as in old releases of Glance; Glance 33 ignores it in this group";
            draft.report_note(format_group_and_option(DEFAULT, &old), why);
        }
    }
}

/// Reports a default backend that is not enabled, and enabled backends that have no group.
pub(super) fn report_missing_backends(
    options: &Options,
    stores: &[GlanceStore],
    draft: &mut Draft,
) {
    let backends = Vec::from_iter(stores.iter().filter(|store| store.is_multi_store_backend()));
    if options
        .get_non_empty(STORE_GROUP, "default_backend")
        .is_some()
    {
        let source = format_group_and_option(STORE_GROUP, "default_backend");
        if backends.is_empty() {
            draft.report_dropped_option(source, "has no effect without enabled_backends");
        } else if !backends.iter().any(|store| store.is_default) {
            draft.report_lost_option(source, "names none of enabled_backends");
        }
    }

    for store in backends {
        let needs_options = store.kind != "http" && TYPES.contains(&store.kind.as_str());
        if needs_options && options.names_in_group(&store.group).is_empty() {
            let why =
                "enabled_backends names this group, but it has no options, so the defaults apply";
            draft.report_note(format!("[{}]", store.group), why);
        }
    }
}

/// Adds the stores to the draft.
pub(super) fn convert_stores(
    options: &mut Options,
    stores: &[GlanceStore],
    files: &FileLocator,
    draft: &mut Draft,
) {
    let mut accounts = swift::Accounts::default();
    for store in stores.iter().filter(|store| !store.is_cinder_or_vmware()) {
        let source = match store.is_multi_store_backend() {
            true => format_group_and_option(DEFAULT, "enabled_backends"),
            false if store.is_default => format_group_and_option(STORE_GROUP, "default_store"),
            false => format_group_and_option(STORE_GROUP, "stores"),
        };
        if !TYPES.contains(&store.kind.as_str()) {
            let why = format!(
                "stores of type {:?} are not supported ({source})",
                store.kind
            );
            draft.report_lost_option(format!("[{}]", store.group), why);
            continue;
        }

        options.inherit_from_group(&store.group, BACKEND_DEFAULTS_GROUP, |name| {
            store.uses_option(BACKEND_DEFAULTS_GROUP, name)
        });
        draft.add_store(&store.group);
        draft.set_store_key("name", store.name.clone(), &source);
        draft.set_store_key("type", store.kind.clone(), &source);
        if store.is_default {
            draft.set_store_key("default", true, "[glance_store] default_backend");
        }

        match store.kind.as_str() {
            "file" => convert_store_directories(options, &store.group, draft),
            "http" => convert_http_store_options(options, &store.group, draft),
            "s3" => convert_s3_endpoint(options, &store.group, draft),
            "swift" => accounts.convert_swift_account(options, files, &store.group, draft),
            _ => {}
        }
        convert_store_options(options, store, draft);
    }
    accounts.report_unused(draft);
}

/// Converts `s3_store_host`. An AWS host name also implies the region; an explicit region option is applied later and
/// overrides it.
fn convert_s3_endpoint(options: &Options, group: &str, draft: &mut Draft) {
    let name = "s3_store_host";
    let Some(host) = options.get_non_empty(group, name) else {
        return;
    };
    let endpoint = add_scheme_if_missing("http", &host);
    if let Some(region) = aws_region_from_endpoint(&endpoint) {
        draft.set_store_key("s3.region", region, &format_group_and_option(group, name));
    }
    draft.set_store_key(
        "s3.endpoint",
        endpoint,
        &format_group_and_option(group, name),
    );
}

fn aws_region_from_endpoint(endpoint: &str) -> Option<&str> {
    let (_, host) = endpoint.split_once("://s3")?;
    let host = host.strip_prefix(['-', '.'])?;
    let (before, _) = host.split_once(".amazonaws.com")?;
    before.rsplit('.').next()
}

/// Converts a file store's directories: either a single path, or several in the form `path:priority`.
fn convert_store_directories(options: &Options, group: &str, draft: &mut Draft) {
    let name = "filesystem_store_datadirs";
    let several: Vec<Value> = options
        .values(group, name)
        .iter()
        .filter(|each| !each.trim().is_empty())
        .map(|each| {
            let (path, weight) = match each.rsplit_once(':') {
                Some((path, priority)) => (path.trim(), priority.trim().parse().unwrap_or(0)),
                None => (each.trim(), 0),
            };
            note_nonempty_store_dir(Path::new(path), group, draft);
            let directory = [("path", path.into()), ("weight", Value::Integer(weight))];
            let directory = directory.map(|(key, value)| (key.to_owned(), value));
            Value::Table(directory.into_iter().collect())
        })
        .collect();
    if !several.is_empty() {
        return draft.set_store_key(
            "directories",
            several,
            &format_group_and_option(group, name),
        );
    }
    let name = "filesystem_store_datadir";
    let path = options.get(group, name);
    let path = path.unwrap_or_else(|| DATADIR.to_owned());
    note_nonempty_store_dir(Path::new(&path), group, draft);
    draft.set_store_key("path", path, &format_group_and_option(group, name));
}

/// Converts an HTTP store's proxy settings, and notes the different default for certificate verification.
fn convert_http_store_options(options: &Options, group: &str, draft: &mut Draft) {
    // Glance accepts any certificate by default.
    let name = "https_insecure";
    if options.get(group, name).is_none() {
        let why = "is not set, so Glimpse verifies server certificates, unlike Glance";
        draft.report_note(format_group_and_option(group, name), why);
    }
    let name = "http_proxy_information";
    let source = format_group_and_option(group, name);
    let proxies = match types::parse_dictionary(&options.get_or(group, name, "")) {
        Ok(proxies) => proxies,
        Err(why) => return draft.report_lost_option(source, why),
    };
    for (scheme, proxy) in proxies {
        if matches!(scheme.as_str(), "http" | "https") {
            let key = format!("outbound.{scheme}_proxy");
            draft.set(&key, add_scheme_if_missing("http", &proxy), &source);
        } else {
            draft.report_lost_option(&source, "only http and https proxies are supported");
        }
    }
}

/// Adds a note if a store directory already contains files, presumably Glance's, and has no marker file.
fn note_nonempty_store_dir(path: &Path, group: &str, draft: &mut Draft) {
    if draft.is_for_start {
        return;
    }
    let has_files = std::fs::read_dir(path).is_ok_and(|mut files| files.next().is_some());
    if has_files && !path.join(MARKER).exists() {
        let why = format!(
            "the store's directory already contains files; create an empty file {MARKER} in it so that the node \
             can use it"
        );
        draft.report_note(format!("[{group}]"), why);
    }
}

fn convert_store_options(options: &Options, store: &GlanceStore, draft: &mut Draft) {
    for name in options.names_in_group(&store.group) {
        let source = format_group_and_option(&store.group, &name);
        if let (Some(row), Some(value)) = (
            store.find_option_conversion(&name),
            options.get(&store.group, &name),
        ) && let Some((key, value)) = row.convert_value(&value, &source, draft)
        {
            draft.set_store_key(key, value, &source);
        }
    }
}
