//! Serves the console's page, scripts and styles, which are compiled into the binary from `node/http/console`.

use std::future::ready;

use axum::{Router, routing::get};
use http::header::CONTENT_TYPE;

/// Pairs each file's name with its content.
macro_rules! embed {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../../console/", $name))),)*]
    };
}

const FILES: &[(&str, &str)] = embed![
    "api.js",
    "attention.js",
    "chunk-map.js",
    "dom.js",
    "format.js",
    "icon.svg",
    "image-state.js",
    "index.html",
    "layout.css",
    "main.js",
    "offline.js",
    "pages/boots.js",
    "pages/cache.js",
    "pages/doctor.js",
    "pages/edges.js",
    "pages/image.js",
    "pages/images.js",
    "pages/link.js",
    "pages/overview.js",
    "pages/stores.js",
    "pages/tasks.js",
    "pages/usage.js",
    "pages/workers.js",
    "paging.js",
    "plot.js",
    "plots.css",
    "router.js",
    "theme.css",
    "theme.js",
    "traffic.js",
    "unlock.js",
    "widgets.css",
    "widgets.js",
];

pub(super) fn console_asset_router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES
        .iter()
        .fold(Router::new(), |router, &(name, content)| {
            let path = format!("/console/{}", name.trim_end_matches("index.html"));
            let headers = [(CONTENT_TYPE, media_type_for_file_name(name))];
            router.route(&path, get(move || ready((headers.clone(), content))))
        })
}

fn media_type_for_file_name(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}
