//! The conversion for a node that starts directly from Glance's files. Nobody edits its result, so it also chooses the
//! node's name and data directory, and decides which losses prevent the start.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use glimpse_config::{Problem, glance::Report};

use super::{
    Arguments, UNKNOWN_OPTION, convert_glance_options,
    draft::{Draft, format_group_and_option},
    environment::apply_env_overrides,
    files::read_config_files,
    ini::DEFAULT,
    options::Options,
    stores, types,
};

/// The group that holds Glimpse's own keys.
pub(super) const OWN_GROUP: &str = "glimpse";

/// The two options of that group that are not configuration keys.
pub(super) const UWSGI_FILE: &str = "uwsgi_file";
const ACCEPT_LOST: &str = "accept_lost";

const ENCRYPTION_KEY: &str = "metadata_encryption_key";
const PROXY_HEADERS: &str = "enable_proxy_headers_parsing";
const SELF_URL: &str = "worker_self_reference_url";

/// Where the data directory is if Glance has no staging directory.
const GLANCE_HOME: &str = "/var/lib/glance";

/// The prefixes of the options whose loss gives nobody more access and makes no image unreadable, or with which a
/// release has started. Any other loss prevents the start, so that a new kind of loss is safe by default.
const HARMLESS_LOSSES: [&str; 27] = [
    "[DEFAULT] allow_additional_image_properties",
    "[DEFAULT] api_limit_max",
    "[DEFAULT] debug",
    "[DEFAULT] disabled_notifications",
    "[DEFAULT] image_cache_",
    "[DEFAULT] limit_param_default",
    "[DEFAULT] location_strategy",
    "[DEFAULT] transport_url",
    "[DEFAULT] use_journal",
    "[DEFAULT] use_json",
    "[DEFAULT] worker_self_reference_url",
    "[barbican]",
    "[cors.",
    "[database] connection_parameters",
    "[healthcheck] backends",
    "[key_manager]",
    "[oslo_messaging_notifications]",
    "[oslo_messaging_rabbit] heartbeat_",
    "[oslo_messaging_rabbit] ssl_enforce_hostname_verification",
    "[oslo_middleware_tracing]",
    "[oslo_policy] enforce_scope",
    "[taskflow_executor]",
    "[uwsgi] add-header",
    "[uwsgi] limit-post",
    "[uwsgi] mount",
    "[vault]",
    "variable ",
];

/// The result of a conversion.
#[derive(Default)]
pub(crate) struct Converted {
    /// The keys that follow from Glance's options.
    pub(crate) table: toml::Table,
    /// The dotted keys and the values in the section `[glimpse]`.
    pub(crate) own_keys: Vec<(String, String)>,
    /// What the conversion found.
    pub(crate) report: Report,
}

/// Converts the files, starting from the path of `glance-api.conf`. Changes nothing, and calls no server.
pub(crate) fn convert(
    file: &Path,
    environment: &[(OsString, OsString)],
) -> anyhow::Result<Converted> {
    let mut draft = Draft::for_start();
    let (mut options, files) = read_config_files(&[file.to_owned()], &mut draft)?;
    apply_env_overrides(&mut options, environment.iter().cloned(), &mut draft);
    for (name, value) in environment {
        if let Some((name, value)) = name.to_str().zip(value.to_str()) {
            draft.variables.insert(name.to_owned(), value.to_owned());
        }
    }

    if let Some(url) = options.get_non_empty(DEFAULT, SELF_URL) {
        draft.set(
            "registry.worker_self_reference_url",
            url,
            &format_group_and_option(DEFAULT, SELF_URL),
        );
        options.remove(DEFAULT, SELF_URL);
    }
    if options.get_non_empty(DEFAULT, ENCRYPTION_KEY).is_some() {
        let source = format_group_and_option(DEFAULT, ENCRYPTION_KEY);
        draft.set(
            "registry.encryption_key_file",
            file.display().to_string(),
            &source,
        );
        options.remove(DEFAULT, ENCRYPTION_KEY);
    }
    let arguments = Arguments {
        with_database: true,
        ..Arguments::default()
    };
    convert_glance_options(&mut options, &files, &arguments, &mut draft);
    if !draft.has_writable_store() {
        let why =
            "no supported store accepts uploads, so they would stay in this host's data directory";
        draft.report_lost_option(format_group_and_option(DEFAULT, "enabled_backends"), why);
    }

    // Behind a load balancer, all clients have one address.
    if options.is_true("oslo_middleware", PROXY_HEADERS) {
        let source = format_group_and_option("oslo_middleware", PROXY_HEADERS);
        draft.set("limits.connections_per_peer", 0_i64, &source);
    }

    let mut converted = Converted::default();
    converted.report.staging_dir = draft.get_string("import.staging_dir").map(PathBuf::from);
    converted.report.default_data_dir = choose_name_and_data_dir(&mut draft)?;
    fill_report(&mut converted.report, &options, &draft);
    converted.own_keys = own_keys(&options);
    converted.table = draft.to_table();
    Ok(converted)
}

/// Returns `metadata_encryption_key`, which thus needs no file of its own.
pub(crate) fn read_encryption_key(file: &Path) -> anyhow::Result<Option<String>> {
    let mut draft = Draft::default();
    let (mut options, _) = read_config_files(&[file.to_owned()], &mut draft)?;
    apply_env_overrides(&mut options, std::env::vars_os(), &mut draft);
    Ok(options.get_non_empty(DEFAULT, ENCRYPTION_KEY))
}

/// Returns the configuration keys in `[glimpse]`, with their values.
pub(super) fn own_keys(options: &Options) -> Vec<(String, String)> {
    let mut keys = Vec::new();
    for name in options.names_in_group(OWN_GROUP) {
        if name != UWSGI_FILE && name != ACCEPT_LOST {
            let value = options.get_or(OWN_GROUP, &name, "");
            keys.push((name, value));
        }
    }
    keys
}

/// Names the node after its host, and returns its data directory.
///
/// Glance's staging directory is writable even in a read-only container, and has room for images. Hosts may share it,
/// so each keeps everything, including its staged data, in a subdirectory.
fn choose_name_and_data_dir(draft: &mut Draft) -> anyhow::Result<PathBuf> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .context("cannot read the host name")?;
    let host = host.trim();
    ensure!(!host.is_empty(), "the host has no name");

    let parent = draft
        .get_string("import.staging_dir")
        .unwrap_or(GLANCE_HOME);
    let data_dir = Path::new(parent).join(format!("glimpse-{host}"));
    let source = "the host name";
    draft.set("node.name", host, source);
    draft.set("node.data_dir", data_dir.display().to_string(), source);
    draft.set("import.staging_dir", "", source);
    Ok(data_dir)
}

fn fill_report(report: &mut Report, options: &Options, draft: &Draft) {
    report.accepted = types::parse_list(&options.get_or(OWN_GROUP, ACCEPT_LOST, ""));
    let found = draft.report();
    for entry in found.lost {
        // Most unknown options are leftovers that Glance ignores too, so they do not prevent the start.
        if entry.message == UNKNOWN_OPTION
            || HARMLESS_LOSSES
                .iter()
                .any(|prefix| entry.source.starts_with(prefix))
        {
            report
                .warnings
                .push(Problem::new(entry.source, entry.message));
        } else {
            report.refuse_unless_accepted(entry.source, entry.message);
        }
    }
    for entry in found.note.iter().chain(&found.dropped) {
        report.notes.push(Problem::new(entry.source, entry.message));
    }

    for store in stores::list_glance_stores(options).unwrap_or_default() {
        report.is_single_store = !store.is_multi_store_backend();
        if store.is_cinder_or_vmware() {
            report.unsupported_stores.push((store.group, store.kind));
        }
    }
}
