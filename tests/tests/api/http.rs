//! Tests for what all routes share: HTTP, TLS, proxies, discovery and limits.

mod cors;
mod disabled_features;
mod limits;
mod openapi;
mod outbound_proxies;
mod outbound_tls;
mod overload;
mod project_limits;
mod protocol;
mod proxy_protocol;
mod queues;
mod request_cost;
mod tls;
mod versions;
