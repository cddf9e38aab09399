//! `POST /clock/reset`, with which the operator declares that this node's system clock is right.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    response::Response,
};
use glimpse_base::timestamp;
use glimpse_data::records::kind::redate;
use glimpse_http::admin::{error_response, json};
use glimpse_protocol::reports::operations::ClockReset;
use glimpse_workers::records::all_kinds;
use http::StatusCode;
use tokio::time::timeout;

use super::{Admin, service_unavailable_response, workers::is_local_request};
use crate::node::clocks;

/// How long one request may redate records. `glimpse clock reset` waits longer than this.
const MAX_REWIND_TIME: Duration = Duration::from_secs(240);

pub(super) async fn reset_clock(State(admin): State<Arc<Admin>>, request: Request) -> Response {
    if !is_local_request(&admin, &request) {
        let message = "the time can be reset only from the node's own machine";
        return error_response(StatusCode::FORBIDDEN, message);
    }
    let app = &admin.app;
    let Some(clock) = app.registry.trusted_clock() else {
        return service_unavailable_response("this node follows its system clock");
    };

    let peers = clocks::read_peer_clocks(app).await;
    let mut readings = Vec::new();
    for (name, reading) in &peers {
        let Some(reading) = reading.filter(|reading| reading.trusted.is_some()) else {
            let message =
                format!("node {name} is unreachable or still starting: start or remove it first");
            return error_response(StatusCode::CONFLICT, message);
        };
        readings.push(reading);
    }
    if clock.is_disputed(&readings, peers.len() + 1) {
        let message =
            "this node's clock disagrees with the other members' clocks: correct the clocks first";
        return error_response(StatusCode::CONFLICT, message);
    }

    let previous = timestamp::text(app.registry.time().max(app.registry.clock()));
    clock.accept_system_clock();
    drop(clocks::save(app, clock).await);
    let rewind = async {
        app.registry.rewind_time().await?;
        for kind in all_kinds() {
            redate(&app.registry, &app.config, kind).await?;
        }
        glimpse_registry::Result::<()>::Ok(())
    };
    match timeout(MAX_REWIND_TIME, rewind).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return service_unavailable_response(error),
        Err(_) => {
            return service_unavailable_response(
                "the reset is not finished: run the command again",
            );
        }
    }

    let peers = clocks::read_peer_clocks(app).await;
    clocks::report_faults(app, clock, &peers);
    let now = timestamp::text(app.registry.clock());
    tracing::warn!(from = previous, to = now, "an operator reset the time");
    json(
        StatusCode::OK,
        &ClockReset {
            from: previous,
            to: now,
        },
    )
}
