//! Counts and times the requests to the API listener.

use std::{collections::HashMap, sync::Arc, time::Duration};

use glimpse_base::metrics::{Counter, Family, Histogram, Metrics};
use parking_lot::RwLock;
use prometheus_client::encoding::EncodeLabelSet;

glimpse_base::metrics! {
    /// The metrics that a [`RequestRecorder`] updates.
    pub struct RequestMetrics {
        http_requests: Family<RequestLabels, Counter> = "http_requests_total",
            "Requests that got a response, by route template, method and status class";
        http_request_duration: Family<RouteLabel, Histogram> = "http_request_duration_seconds",
            "Time from receiving the request headers to sending the response headers, by route template";
    }
}

/// The labels of the metric that counts HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    /// The route template, never the actual path.
    pub route: &'static str,
    /// The HTTP method, or `other` for an uncommon one.
    pub method: &'static str,
    /// The status class, such as `2xx`.
    pub status: &'static str,
}

/// The label of the metric that measures the duration of HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RouteLabel {
    /// The route template.
    pub route: &'static str,
}

/// Records the requests of a node or an edge.
pub struct RequestRecorder {
    metrics: Arc<RequestMetrics>,
    /// The series of both metrics, so that a request needs one lookup. The library also cannot iterate over them.
    series: RwLock<HashMap<RequestLabels, (Counter, Histogram)>>,
}

impl RequestRecorder {
    /// Creates a recorder that counts into `metrics`.
    pub fn new(metrics: &Metrics) -> Self {
        Self {
            metrics: metrics.group(),
            series: RwLock::default(),
        }
    }

    /// Records a completed request. `route` must be the template (`/v2/images/{id}`), never the path, because each
    /// distinct value costs memory.
    pub fn record(
        &self,
        route: &'static str,
        method: &http::Method,
        status: http::StatusCode,
        duration: Duration,
    ) {
        let labels = RequestLabels {
            route,
            method: http_method_metric_label(method),
            status: status_class(status),
        };
        if let Some((requests, durations)) = self.series.read().get(&labels) {
            requests.inc();
            durations.observe(duration);
            return;
        }

        let requests = self.metrics.http_requests.get_or_create_owned(&labels);
        let durations = &self.metrics.http_request_duration;
        let durations = durations.get_or_create_owned(&RouteLabel { route });
        requests.inc();
        durations.observe(duration);
        self.series.write().insert(labels, (requests, durations));
    }

    /// Returns the number of requests below `/v2`, and how many of them got a 5xx status. Health checks and the edges'
    /// reports are left out, because their number would hide the errors.
    pub(crate) fn requests_and_errors(&self) -> (u64, u64) {
        let (mut requests, mut errors) = (0, 0);
        for (labels, (counter, _)) in self.series.read().iter() {
            if labels.route.starts_with("/v2/") && labels.route != "/v2/glimpse/v1/events" {
                let count = counter.get();
                requests += count;
                errors += if labels.status == "5xx" { count } else { 0 };
            }
        }
        (requests, errors)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_requests_appear_in_scrape() {
        let metrics = Metrics::default();
        let recorder = RequestRecorder::new(&metrics);
        for _ in 0..2 {
            recorder.record(
                "/v2/images/{id}",
                &http::Method::GET,
                http::StatusCode::NOT_FOUND,
                Duration::from_millis(3),
            );
        }
        let text = metrics.encode();
        for line in [
            r#"http_requests_total{route="/v2/images/{id}",method="GET",status="4xx"} 2"#,
            r#"http_request_duration_seconds_bucket{le="0.005",route="/v2/images/{id}"} 2"#,
            r#"http_request_duration_seconds_count{route="/v2/images/{id}"} 2"#,
        ] {
            assert!(
                text.lines().any(|have| have == line),
                "{line} not in\n{text}"
            );
        }
        assert_eq!(recorder.requests_and_errors(), (2, 0));
    }
}
