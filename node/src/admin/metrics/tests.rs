//! Tests of the names, descriptions and initial series of all metrics, and the generator of their reference page.

use std::{collections::BTreeSet, fmt::Write as _};

use glimpse_base::metrics::Description;
use glimpse_data::metrics::DataMetrics;

use super::register_all;

/// Generates the content of `docs/reference/metrics.md`.
fn reference_page() -> String {
    let mut out = String::from(
        "# Metrics\n\n\
         The admin listener (`admin.listen`) serves these metrics at `/metrics`, in OpenMetrics text format.\n\
         [monitoring.md](../monitoring.md) describes the alerts and dashboards.\n\n\
         This page is generated. Do not edit it by hand.\n\n\
         | Name | Type | Meaning |\n| --- | --- | --- |\n",
    );
    let mut descriptions = register_all().descriptions();
    descriptions.sort_by_key(|description| description.name);
    for Description { name, kind, help } in descriptions {
        writeln!(out, "| `{name}` | {kind} | {help} |").unwrap();
    }
    out
}

#[test]
fn metrics_reference_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let wanted = reference_page();
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, &wanted).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap();
    assert_eq!(written, wanted, "run the test with UPDATE_REFERENCE=1");
}

#[test]
fn metric_names_follow_convention() {
    let mut seen = BTreeSet::new();
    for Description { name, kind, help } in register_all().descriptions() {
        assert!(seen.insert(name), "{name} twice");
        assert_eq!(name.ends_with("_total"), kind == "counter", "{name}");
        assert!(name.contains('_') && !help.ends_with('.'), "{name}");
        assert!(matches!(kind, "counter" | "gauge" | "histogram"), "{name}");
    }
}

#[test]
fn labelled_series_exist_before_first_event() {
    let metrics = register_all();
    let text = metrics.encode();
    let descriptions = metrics.descriptions();
    for (name, label, values) in [
        ("upload_refused_total", "reason", "slots"),
        (
            "download_refused_total",
            "reason",
            "slots overload unreadable cache manifest",
        ),
        (
            "http_waiting_transfers",
            "reason",
            "upload_limit download_limit overload",
        ),
        ("auth_validations_total", "outcome", "valid invalid failed"),
        ("task_ended_total", "outcome", "success failure cancelled"),
        (
            "edge_nova_affected_instances",
            "state",
            "waiting refused lost",
        ),
    ] {
        let description = descriptions.iter().find(|one| one.name == name).unwrap();
        for value in values.split(' ') {
            let line = format!("{name}{{{label}=\"{value}\"}} 0");
            assert!(
                text.lines().any(|have| have == line),
                "{line} not in\n{text}"
            );
            assert!(description.help.contains(value), "{value}");
        }
    }
}

#[test]
fn recorded_metrics_appear_in_scrape() {
    let metrics = register_all();
    metrics.group::<DataMetrics>().download_broken.inc();
    let text = metrics.encode();
    for line in ["download_broken_total 1", "download_transfers 0"] {
        assert!(
            text.lines().any(|have| have == line),
            "{line} not in\n{text}"
        );
    }
    assert!(text.ends_with("# EOF\n"));
}
