//! `glimpse check`: reports errors and warnings about a configuration, including those specific to this machine.

use std::process::ExitCode;

use glimpse_auth::{
    keystone::Keystone,
    policy::{Policy, Sources},
};
use glimpse_base::text::{messages::simplify_library_error_message, terminal::escape_inline};
use glimpse_cli::{
    arguments::{ConfigAndOutput, ConfigFile, EXIT_USAGE},
    packaged::{EDGE_FILE, NODE_FILE},
};
use glimpse_config::{AuthMode, Config, ConfigError, Override, Problem};
use glimpse_data::stores::server;
use glimpse_store::s3;
use glimpse_workers::notifier;
use serde::Serialize;

use super::{host_checks, running_node::RunningNode, service_user, stored_images, take_over};
use crate::{
    dropped_stores,
    node::{StartError, backend, first_start},
};

/// The output of `-o json`.
#[derive(Serialize)]
struct CheckReport<'a> {
    ok: bool,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    /// The notes from the conversion of Glance's files, and about clones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<Problem>,
    /// Keys that are set by environment variables.
    overrides: &'a [Override],
    /// The effective configuration, with secrets redacted. `None` if there are errors.
    config: Option<&'a Config>,
}

pub(super) fn run_config_check(common: &ConfigAndOutput) -> ExitCode {
    common.config.print_packaged_config_hint();
    let mut warnings = Vec::new();
    let (mut problems, mut config) = match load_as_service_user(&common.config, &mut warnings) {
        Ok(config) => (Vec::new(), Some(config)),
        Err(ConfigError::Invalid(problems)) => (problems, None),
        Err(error @ (ConfigError::Unreadable { .. } | ConfigError::Syntax { .. })) => {
            (vec![Problem::new("--config", error.to_string())], None)
        }
    };

    let mut notes = Vec::new();
    if let Some(config) = &mut config
        && let Some(mut report) = config.glance.clone()
    {
        if let Err(cause) = take_over::inspect(config, &mut report) {
            let why = format!("the stores were not compared with the database: {cause}");
            warnings.push(Problem::new("[database] connection", why));
        }
        // Unlike that comparison, this also works before the database is migrated.
        match stored_images::check_stored_images(config, &mut report) {
            Ok(found) => warnings.extend(found),
            Err(cause) => warnings.push(Problem::new("images", format!("none was tried: {cause}"))),
        }
        problems.append(&mut report.refusals);
        notes.append(&mut report.notes);
        config.glance = Some(report);
    }

    if let Some(config) = &config {
        notes.extend(hidden_locations_note(config));
        warnings.extend(config.warnings());
        // Policy problems show up only when the policy file is loaded.
        match Policy::load(Sources::from_config(&config.auth)) {
            Ok(policy) => warnings.extend(policy.warnings()),
            Err(error) => {
                problems.push(Problem::new(error.key(), escape_inline(&error.to_string())))
            }
        }
        warnings.extend(notifier::filter_warnings(&config.notifications));
        let mut cluster_id = None;
        if let Ok(runtime) = glimpse_cli::client::runtime() {
            let unusable = check_keystone_clients(config);
            if unusable.is_empty() {
                warnings.extend(runtime.block_on(glimpse_edge::logins::check_logins(config)));
            }
            problems.extend(unusable);
            if !config.edge.is_on() {
                match runtime.block_on(check_registry(config)) {
                    Ok(id) => {
                        cluster_id = id;
                        warnings.extend(runtime.block_on(check_trigger_definer(config)));
                    }
                    Err(problem) => problems.push(problem),
                }
                problems.extend(runtime.block_on(check_server_stores(config)));
            }
            // Do not wait for a DNS lookup that has outlasted its login.
            runtime.shutdown_background();
        }
        let running = RunningNode::find(&config.node.data_dir);
        let found = host_checks::check_config_against_machine(config, running.as_ref(), cluster_id);
        problems.extend(found.errors);
        warnings.extend(found.warnings);
        match dropped_stores::check_removed_stores_are_unused(config) {
            Ok(found) => problems.extend(found.into_values()),
            Err(error) => warnings.push(Problem::new(
                "stores",
                format!("a store is no longer configured, and it is unknown whether images need it: {error}"),
            )),
        }
    }

    let report = CheckReport {
        ok: problems.is_empty(),
        warnings,
        notes,
        overrides: config
            .as_ref()
            .map_or(&[][..], |config| &config.overrides[..]),
        config: if problems.is_empty() {
            config.as_ref()
        } else {
            None
        },
        problems,
    };
    let code = if report.ok { 0 } else { EXIT_USAGE };
    let text = || format_config_check_report(&report);
    common.output().print(&report, code, text)
}

/// Says what Nova needs in order to clone while the ordinary endpoint shows no locations. This is no warning, because the
/// node's configuration does not tell which URL Nova uses.
fn hidden_locations_note(config: &Config) -> Option<Problem> {
    let has_rbd = config.stores.iter().any(|store| store.kind == "rbd");
    let shows_locations = config.api.show_image_direct_url || config.api.show_multiple_locations;
    if !has_rbd || shows_locations || !config.admin.report_clones {
        return None;
    }
    Some(Problem::new(
        "api.show_image_direct_url",
        "is off, so services see RBD locations in image records only under /raw. If Nova or Cinder clones through the \
         ordinary endpoint, add /raw to its URL (docs/ceph.md) or turn this setting on",
    ))
}

/// Returns a problem for each Keystone client that cannot be created, as with a CA file that has no certificate.
fn check_keystone_clients(config: &Config) -> Vec<Problem> {
    let mut errors = Vec::from_iter(Keystone::for_limits(config).err());
    if config.auth.mode == AuthMode::Keystone {
        errors.extend(Keystone::new(&config.auth.keystone).err());
    }
    errors
        .into_iter()
        .map(|error| Problem::new(format!("{}.{}", error.section, error.key), error.cause))
        .collect()
}

/// Fails if a node would refuse its data directory, or could not use its database. Returns the ID of the database's
/// cluster, if there is one.
async fn check_registry(config: &Config) -> Result<Option<String>, Problem> {
    let refused = |refusal: StartError| Problem::new("node.data_dir", refusal.to_string());
    first_start::check(config).await.map_err(refused)?;

    let mut identified = None;
    if let Some(database) = glimpse_glance::database::configured(&config.registry)? {
        let id = glimpse_sql::identify(&database).await;
        match id {
            Ok(id) => identified = Some((database, id)),
            // Glance's files are checked before the switch too, whose `db_sync` prepares the database.
            Err(glimpse_sql::Error::Schema(_)) if config.glance.is_some() => return Ok(None),
            Err(cause) => {
                let message = format!("the node cannot use its database: {cause}");
                return Err(Problem::new("registry.url", message));
            }
        }
    }

    let cluster_id = identified.as_ref().map(|(_, id)| id.clone());
    backend::check_existing_data_dir(config, identified)
        .await
        .map_err(refused)?;
    Ok(cluster_id)
}

/// Returns a problem for each store on a server whose certificates or credentials cannot be loaded. Contacts no server.
async fn check_server_stores(config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, store) in config.stores.iter().enumerate() {
        if !matches!(store.kind.as_str(), "file" | "http")
            && let Err(cause) = server::open(store, "check")
        {
            problems.push(Problem::new(format!("stores[{index}]"), cause.to_string()));
        }
        if store.kind == "s3"
            && let Some(message) = s3::find_credentials_file_problem(&store.s3).await
        {
            let key = format!("stores[{index}].s3.credentials_file");
            problems.push(Problem::new(&key, message));
        }
    }
    problems
}

/// Returns a warning if the database depends on another user than the node's.
async fn check_trigger_definer(config: &Config) -> Option<Problem> {
    let database = glimpse_glance::database::configured(&config.registry).ok()??;
    let warning = glimpse_sql::trigger_definer_warning(&database).await;
    Some(Problem::new("registry.url", warning.ok()??))
}

/// Loads the configuration. Root loads it again as the service's user, who must be able to read every file in it.
fn load_as_service_user(
    file: &ConfigFile,
    warnings: &mut Vec<Problem>,
) -> Result<Config, ConfigError> {
    service_user::enter_working_directory(file.path().as_deref());
    let config = file.load()?;
    if !service_user::limit_access(&config) {
        return Ok(config);
    }

    let is_installed = file
        .path()
        .is_some_and(|path| path.ends_with(NODE_FILE) || path.ends_with(EDGE_FILE));
    match file.load() {
        // Tools such as Ansible validate a private copy before they install it.
        Err(error @ ConfigError::Unreadable { .. }) if !is_installed => {
            warnings.push(Problem::new(
                "--config",
                format!("the service's user cannot read {error}"),
            ));
            Ok(config)
        }
        result => result,
    }
}

fn format_config_check_report(report: &CheckReport<'_>) -> String {
    let mut text = String::new();
    for note in &report.notes {
        text += &format!("note     {}\n", escape_inline(&note.to_string()));
    }
    for Override { key, variable } in report.overrides {
        text += &format!("note     {key}: overridden by {variable}\n");
    }
    // The path may come from nova.conf, so the file alone does not show that the edge writes there.
    if let Some(config) = report.config
        && let Some(path) = &config.edge.nova.instances_path
    {
        text += &format!(
            "note     edge.nova.instances_path: the edge fills Nova's image cache in {}\n",
            path.display()
        );
    }
    if report
        .config
        .is_some_and(glimpse_data::inspection::waives_new_data_checks)
    {
        text +=
            "note     image_format: both waivers are set, so the node accepts truncated disks\n";
    }
    for problem in &report.problems {
        text += &format!("error    {problem}\n");
    }
    for warning in &report.warnings {
        text += &format!("warning  {}\n", escape_inline(&warning.to_string()));
    }
    if report.ok {
        text.push_str("ok\n");
    }
    simplify_library_error_message(&text)
}
