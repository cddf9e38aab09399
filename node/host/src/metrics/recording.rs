//! Methods that record an event in a labelled metric, or in several metrics at once.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

use super::{
    Metrics,
    labels::{OutcomeLabel, ReasonLabel, RequestLabels, RouteLabel},
};

/// The counters of `http_requests_total`, which the library cannot iterate over.
pub(super) type RequestSeries = Mutex<HashMap<RequestLabels, Counter>>;

/// The request metrics of one route, method and status class, for recording many requests without looking them up.
pub struct RouteMetrics {
    requests: Counter,
    duration: Histogram,
}

impl RouteMetrics {
    /// Records a completed request, like [`Metrics::request`].
    pub fn record(&self, duration: Duration) {
        self.requests.inc();
        self.duration.observe(duration.as_secs_f64());
    }
}

impl Metrics {
    /// Counts a token validation with the given outcome.
    pub fn count_validation(&self, outcome: &'static str) {
        self.auth_validations
            .get_or_create(&OutcomeLabel { outcome })
            .inc();
    }

    /// Counts a finished task with the given outcome.
    pub fn count_task(&self, outcome: &'static str) {
        self.task_ended
            .get_or_create(&OutcomeLabel { outcome })
            .inc();
    }

    /// Records a completed request. `route` must be the template (`/v2/images/{id}`), never the path, because each
    /// distinct value costs memory.
    pub fn request(
        &self,
        route: &'static str,
        method: &http::Method,
        status: http::StatusCode,
        duration: Duration,
    ) {
        self.route(route, method, status).record(duration);
    }

    /// Looks up the metrics that [`Metrics::request`] updates for these arguments.
    pub fn route(
        &self,
        route: &'static str,
        method: &http::Method,
        status: http::StatusCode,
    ) -> RouteMetrics {
        let labels = RequestLabels {
            route,
            method: http_method_metric_label(method),
            status: status_class(status),
        };
        let requests = self.http_requests.get_or_create_owned(&labels);
        if requests.get() == 0 {
            self.request_series.lock().insert(labels, requests.clone());
        }
        RouteMetrics {
            requests,
            duration: self
                .http_request_duration
                .get_or_create_owned(&RouteLabel { route }),
        }
    }

    /// Returns the number of requests below `/v2`, and how many of them got a 5xx status. Health checks and the edges'
    /// reports are left out, because their number would hide the errors.
    #[doc(hidden)]
    pub fn requests_and_errors(&self) -> (u64, u64) {
        let (mut requests, mut errors) = (0, 0);
        for (labels, counter) in self.request_series.lock().iter() {
            if labels.route.starts_with("/v2/") && labels.route != "/v2/glimpse/v1/events" {
                let count = counter.get();
                requests += count;
                errors += if labels.status == "5xx" { count } else { 0 };
            }
        }
        (requests, errors)
    }

    /// Counts one request whose handler panicked.
    pub fn record_panic(&self) {
        self.http_panics.inc();
        self.http_last_panic.set(current_unix_seconds());
    }

    /// Returns true if a handler panicked less than `within` ago.
    pub fn has_recent_panic(&self, within: Duration) -> bool {
        let within = i64::try_from(within.as_secs()).unwrap_or(i64::MAX);
        self.http_panics.get() > 0 && current_unix_seconds() - self.http_last_panic.get() < within
    }

    /// Counts an upload that was refused because of one of this node's limits.
    pub fn refuse_upload(&self, reason: &'static str) {
        self.upload_refused
            .get_or_create(&ReasonLabel { reason })
            .inc();
    }

    /// Sets the number of transfers that wait for an upload slot, for a download slot, and because of overload.
    #[doc(hidden)]
    pub fn set_waiting_transfers(&self, uploads: usize, downloads: usize, overload: usize) {
        for (reason, count) in [
            ("upload_limit", uploads),
            ("download_limit", downloads),
            ("overload", overload),
        ] {
            self.http_waiting_transfers
                .get_or_create(&ReasonLabel { reason })
                .set(count as i64);
        }
    }

    /// Counts one refused download.
    pub fn refuse_download(&self, reason: &'static str) {
        self.download_refused
            .get_or_create(&ReasonLabel { reason })
            .inc();
    }
}

pub(super) fn current_unix_seconds() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(now.unwrap_or_default().as_secs()).unwrap_or(i64::MAX)
}

fn http_method_metric_label(method: &http::Method) -> &'static str {
    match method.as_str() {
        "GET" => "GET",
        "HEAD" => "HEAD",
        "POST" => "POST",
        "PUT" => "PUT",
        "PATCH" => "PATCH",
        "DELETE" => "DELETE",
        "OPTIONS" => "OPTIONS",
        _ => "other",
    }
}

fn status_class(status: http::StatusCode) -> &'static str {
    match status.as_u16() / 100 {
        1 => "1xx",
        2 => "2xx",
        3 => "3xx",
        4 => "4xx",
        _ => "5xx",
    }
}
