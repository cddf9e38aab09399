//! `GET /workers` and `/workers/{name}`; `POST /workers/{name}/run`, `/pause` and `/resume`.
//!
//! The listener asks for no password and may be open to who collects metrics, so orders are taken from this machine only.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use glimpse_registry::{Error, outcome::Rejection};
use http::{StatusCode, header};
use serde_json::{Value, json};

use super::{Admin, json as answer, refusal};
use crate::{
    serve::Client,
    workers::{Control, notes},
};

pub(super) async fn list(State(admin): State<Arc<Admin>>) -> Response {
    tell(&admin, admin.workers.iter())
}

pub(super) async fn show(State(admin): State<Arc<Admin>>, Path(name): Path<String>) -> Response {
    match named(&admin, &name).next() {
        Some(_) => tell(&admin, named(&admin, &name)),
        None => unknown(&admin),
    }
}

pub(super) async fn order(
    State(admin): State<Arc<Admin>>,
    Path((name, order)): Path<(String, String)>,
    request: Request,
) -> Response {
    let client = request.extensions().get::<Client>();
    let is_near =
        client.is_some_and(|client| is_near(client.address(), &admin.app.config.admin.listen));
    // What has an origin was sent by a page in a browser.
    if !is_near || request.headers().contains_key(header::ORIGIN) {
        return refusal(
            StatusCode::FORBIDDEN,
            "workers take orders from their own machine only",
        );
    }
    let Some(worker) = named(&admin, &name).next() else {
        return unknown(&admin);
    };
    let registry = &admin.app.registry;
    let done = match order.as_str() {
        "run" if notes::is_paused(registry, &name) => {
            return refusal(StatusCode::CONFLICT, "it is paused: resume it first");
        }
        "run" => {
            named(&admin, &name).for_each(|worker| worker.hurry());
            Ok(())
        }
        "pause" if !worker.can_pause => {
            let why = "it cannot be paused: rights that are taken away would stay";
            return refusal(StatusCode::CONFLICT, why);
        }
        "pause" => notes::set_paused(registry, &name, true).await,
        "resume" => notes::set_paused(registry, &name, false).await,
        _ => {
            return refusal(
                StatusCode::NOT_FOUND,
                "the orders are run, pause and resume",
            );
        }
    };
    match done {
        Ok(()) => {
            tracing::info!(worker = name, order, "a worker was given an order");
            tell(&admin, named(&admin, &name))
        }
        Err(Error::Rejected(Rejection::NodeTooOld)) => refusal(
            StatusCode::CONFLICT,
            "not before all nodes of the cluster are updated",
        ),
        Err(error) => refusal(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

/// Who connects to an address of his own machine comes from that address.
fn is_near(client: IpAddr, listen: &str) -> bool {
    client.is_loopback()
        || listen
            .parse()
            .is_ok_and(|own: SocketAddr| own.ip() == client)
}

/// Several, where each store has one.
fn named<'a>(admin: &'a Admin, name: &'a str) -> impl Iterator<Item = &'a Arc<Control>> {
    admin
        .workers
        .iter()
        .filter(move |worker| worker.name == name)
}

fn unknown(admin: &Admin) -> Response {
    let mut names = Vec::from_iter(admin.workers.iter().map(|worker| worker.name));
    names.dedup();
    let why = format!("there is no such worker; there are {}", names.join(", "));
    refusal(StatusCode::NOT_FOUND, why)
}

fn tell<'a>(admin: &Admin, workers: impl Iterator<Item = &'a Arc<Control>>) -> Response {
    let told = workers.map(|worker| {
        let mut told = json!(worker.status());
        told["name"] = json!(worker.name);
        told["store"] = json!(worker.store);
        told["paused"] = json!(notes::is_paused(&admin.app.registry, worker.name));
        told
    });
    answer(StatusCode::OK, &Value::from_iter(told))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_is_near() {
        for (client, listen, expected) in [
            ("127.0.0.1", "0.0.0.0:1", true),
            ("::1", "[::]:1", true),
            ("10.0.0.1", "10.0.0.1:1", true),
            ("10.0.0.2", "10.0.0.1:1", false),
            ("10.0.0.2", "0.0.0.0:1", false),
        ] {
            assert_eq!(
                is_near(client.parse().unwrap(), listen),
                expected,
                "{client}"
            );
        }
    }
}
