//! Tests of metric names, descriptions and scrape output.

use super::{recording::current_unix_seconds, *};

#[test]
fn metrics_reference_is_current() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/metrics.md"
    );
    let wanted = Metrics::document();
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, &wanted).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap();
    assert_eq!(written, wanted, "run the test with UPDATE_REFERENCE=1");
}

#[test]
fn metric_names_follow_convention() {
    let metrics = Metrics::default();
    let mut seen = std::collections::BTreeSet::new();
    for Description { name, kind, help } in metrics.descriptions() {
        assert!(seen.insert(name), "{name} twice");
        assert_eq!(name.ends_with("_total"), *kind == "counter", "{name}");
        assert!(name.contains('_') && !help.ends_with('.'), "{name}");
        assert!(matches!(*kind, "counter" | "gauge" | "histogram"), "{name}");
    }
}

#[test]
fn recent_panic_is_reported() {
    let metrics = Metrics::default();
    let minute = Duration::from_secs(60);
    assert!(!metrics.has_recent_panic(minute));
    metrics.record_panic();
    assert!(metrics.has_recent_panic(minute));
    metrics.http_last_panic.set(current_unix_seconds() - 60);
    assert!(!metrics.has_recent_panic(minute));
}

#[test]
fn reason_labels_exist_before_first_event() {
    let metrics = Metrics::new();
    let text = metrics.encode();
    let help = |name: &str| {
        let mut all = metrics.descriptions().iter();
        all.find(|one| one.name == name).unwrap().help
    };
    for (name, reasons) in [
        ("upload_refused_total", UPLOAD_REASONS),
        ("download_refused_total", DOWNLOAD_REASONS),
    ] {
        for reason in reasons {
            let line = format!("{name}{{reason=\"{reason}\"}} 0");
            assert!(
                text.lines().any(|have| have == line),
                "{line} not in\n{text}"
            );
            assert!(help(name).contains(reason), "{reason}");
        }
    }
}

#[test]
fn recorded_metrics_appear_in_scrape() {
    let metrics = Metrics::default();
    let route = "/v2/images/{id}";
    for _ in 0..2 {
        metrics.request(
            route,
            &http::Method::GET,
            http::StatusCode::NOT_FOUND,
            Duration::from_millis(3),
        );
    }
    metrics.refuse_upload("slots");
    metrics.download_broken.inc();
    let text = metrics.encode();
    for line in [
        r#"http_requests_total{route="/v2/images/{id}",method="GET",status="4xx"} 2"#,
        r#"http_request_duration_seconds_bucket{le="0.005",route="/v2/images/{id}"} 2"#,
        r#"http_request_duration_seconds_count{route="/v2/images/{id}"} 2"#,
        r#"upload_refused_total{reason="slots"} 1"#,
        "download_broken_total 1",
        "download_transfers 0",
    ] {
        assert!(
            text.lines().any(|have| have == line),
            "{line} not in\n{text}"
        );
    }
    assert!(text.ends_with("# EOF\n"));
}
