//! Records metrics and panics for API requests, whether a handler or a prepared read serves them.

use std::{any::Any, time::Duration};

use glimpse_host::metrics::{Metrics, RouteMetrics};
use glimpse_http::admin::panic_message;

use crate::state::ApiState;

/// Records a request whose response was ready after `elapsed`, in the node's load and in the metrics of its route.
pub(crate) fn record_request_duration(app: &ApiState, route: &RouteMetrics, elapsed: Duration) {
    app.overload.record_request(elapsed);
    route.record(elapsed);
}

/// Records a handler's panic. A panic caused by corrupt data may recur, so the node reports itself as not ready for a
/// while.
pub(crate) fn record_panic(metrics: &Metrics, panic: &(dyn Any + Send)) {
    tracing::error!(panic = panic_message(panic), "a handler panicked");
    metrics.record_panic();
}
