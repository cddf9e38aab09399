//! Admin endpoints for workers: `GET /workers`, `GET /workers/{name}`, and `POST /workers/{name}/` followed by `run`,
//! `pause`, `resume`, `confirm` or `set?key=value&…`.
//!
//! The admin listener may be exposed to a metrics collector, and its token can be turned off, so commands are accepted
//! only from the local machine.

pub(super) mod status;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use anyhow::{anyhow, bail};
use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use glimpse_base::values::parse_size;
use glimpse_http::{
    admin::{error_response, json},
    serve::Client,
};
use glimpse_workers::{
    Settings, Worker as _, WorkerControl, framework::notes, importer::Importer, reaper::Reaper,
    snapshotter,
};
use http::StatusCode;
use percent_encoding::percent_decode_str;

use super::{Admin, service_unavailable_response};

pub(super) async fn list_workers(State(admin): State<Arc<Admin>>) -> Response {
    worker_status_response(&admin, &admin.workers)
}

pub(super) async fn show_worker(
    State(admin): State<Arc<Admin>>,
    Path(name): Path<String>,
) -> Response {
    match workers_named(&admin, &name).as_slice() {
        [] => unknown_worker_response(&admin, &name),
        workers => worker_status_response(&admin, workers),
    }
}

pub(super) async fn handle_worker_command(
    State(admin): State<Arc<Admin>>,
    Path((name, order)): Path<(String, String)>,
    request: Request,
) -> Response {
    if !is_local_request(&admin, &request) {
        let message = "workers can be controlled only from the node's own machine";
        return error_response(StatusCode::FORBIDDEN, message);
    }

    let workers = workers_named(&admin, &name);
    let Some(worker) = workers.first() else {
        return unknown_worker_response(&admin, &name);
    };

    let registry = &admin.app.registry;
    let conflict = |message: &str| error_response(StatusCode::CONFLICT, message);
    let done = match order.as_str() {
        "run" if notes::is_paused(registry, &name) => {
            return conflict("the worker is paused: resume it first");
        }
        "run" => {
            workers.iter().for_each(|worker| worker.request_run());
            Ok(())
        }
        "confirm" if name == Reaper::NAME && admin.app.data.workers.confirm_orphans() => {
            workers.iter().for_each(|worker| worker.request_run());
            Ok(())
        }
        "confirm" => {
            return conflict(
                "the worker is not waiting for a confirmation on this node: to search for orphans now, run `glimpse \
                 worker run reaper` on each node",
            );
        }
        "pause" if !worker.can_pause => {
            return conflict("this worker cannot be paused, because its work must not be delayed");
        }
        "pause" => notes::set_paused(registry, &name, true).await,
        "resume" => notes::set_paused(registry, &name, false).await,
        "set" => {
            let query = request.uri().query().unwrap_or_default().to_owned();
            // Bring the local registry up to date first, so that a setting changed through another node is not
            // overwritten.
            if let Err(error) = registry.read().await {
                return service_unavailable_response(error);
            }
            match update_worker_settings_from_query(
                notes::settings(registry, &name),
                &query,
                worker,
            ) {
                Ok(settings) => notes::set_settings(registry, &name, &settings).await,
                Err(why) => return error_response(StatusCode::BAD_REQUEST, why),
            }
        }
        _ => {
            let message = "unknown command; the commands are run, pause, resume, set and confirm";
            return error_response(StatusCode::NOT_FOUND, message);
        }
    };

    match done {
        Ok(()) => {
            tracing::info!(worker = name, order, "a worker received a command");
            worker_status_response(&admin, &workers)
        }
        Err(error) => service_unavailable_response(error),
    }
}

/// Applies the `key=value` pairs of a query string to a worker's settings. An empty value removes the override.
fn update_worker_settings_from_query(
    mut settings: Settings,
    query: &str,
    worker: &WorkerControl,
) -> anyhow::Result<Settings> {
    let keys = [
        ("rate", worker.pace.rate.is_some()),
        ("items_per_second", worker.pace.items_per_second.is_some()),
        ("window", worker.can_pause),
        ("dry_run", worker.can_dry_run),
    ];
    let supported = Vec::from_iter(keys.iter().filter(|(_, is)| *is).map(|(key, _)| *key));

    // Decode each pair before splitting it, because `glimpse worker set` also escapes the `=`. `+` is not a space.
    for pair in query.split('&') {
        let pair = percent_decode_str(pair).decode_utf8_lossy();
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| anyhow!("{pair:?} is not key=value"))?;
        let value = Some(value).filter(|value| !value.is_empty());
        let invalid = |why: String| anyhow!("{key}: {why}");

        match supported.iter().copied().find(|name| *name == key) {
            Some("rate") => settings.rate = value.map(parse_size).transpose().map_err(invalid)?,
            Some("items_per_second") => {
                let count = value.map(str::parse).transpose();
                settings.items_per_second =
                    count.map_err(|_| invalid("must be a whole number".into()))?;
            }
            Some("window") => {
                let window = value.map(|value| value.to_owned().try_into());
                settings.window = window.transpose().map_err(invalid)?;
            }
            Some("dry_run") => {
                let is_dry = value.unwrap_or("false").parse();
                settings.dry_run = is_dry.map_err(|_| invalid("must be true or false".into()))?;
            }
            _ if key == "dry_run" && worker.name == Importer::NAME => {
                let why = "the importer has no dry run, because it only executes requests that clients are waiting \
                    for. `glimpse task list` shows them, and pausing the importer holds them back";
                return Err(invalid(why.into()));
            }
            _ if supported.is_empty() => bail!("{} has no settings", worker.name),
            _ => {
                let keys = supported.join(", ");
                return Err(invalid(format!("{} supports only {keys}", worker.name)));
            }
        }
    }
    Ok(settings)
}

/// Returns true if the request comes from the local machine.
pub(super) fn is_local_request(admin: &Admin, request: &Request) -> bool {
    let client = request.extensions().get::<Client>();
    client.is_some_and(|client| is_local_address(client.address(), &admin.app.config.admin.listen))
}

/// Returns true if the client address is local. A local client that connects to a non-loopback listen address has that
/// address as its source.
fn is_local_address(client: IpAddr, listen: &str) -> bool {
    client.is_loopback()
        || listen
            .parse()
            .is_ok_and(|own: SocketAddr| own.ip() == client)
}

/// Returns the workers with this name. There are several if the worker runs once per store.
fn workers_named(admin: &Admin, name: &str) -> Vec<Arc<WorkerControl>> {
    let named = admin.workers.iter().filter(|worker| worker.name == name);
    named.cloned().collect()
}

fn unknown_worker_response(admin: &Admin, name: &str) -> Response {
    if name == snapshotter::NAME {
        let why = "scheduled snapshots are off on this node; set workers.snapshotter.schedule to turn them on";
        return error_response(StatusCode::NOT_FOUND, why);
    }
    let mut names = Vec::from_iter(admin.workers.iter().map(|worker| worker.name));
    names.dedup();
    let why = format!(
        "there is no such worker; the workers are {}",
        names.join(", ")
    );
    error_response(StatusCode::NOT_FOUND, why)
}

fn worker_status_response(admin: &Admin, workers: &[Arc<WorkerControl>]) -> Response {
    let registry = &admin.app.registry;
    let statuses = workers
        .iter()
        .map(|worker| status::collect(registry, worker));
    json(StatusCode::OK, &Vec::from_iter(statuses))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_or_listen_address_counts_as_local() {
        for (client, listen, expected) in [
            ("127.0.0.1", "0.0.0.0:1", true),
            ("::1", "[::]:1", true),
            ("10.0.0.1", "10.0.0.1:1", true),
            ("10.0.0.2", "10.0.0.1:1", false),
            ("10.0.0.2", "0.0.0.0:1", false),
        ] {
            assert_eq!(
                is_local_address(client.parse().unwrap(), listen),
                expected,
                "{client}"
            );
        }
    }
}
