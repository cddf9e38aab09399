//! `GET /usage`. It names tenants' projects, so a request must come from the local machine or carry the admin token.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    response::Response,
};
use glimpse_data::usage::space;
use glimpse_http::admin::{console::has_token, error_response, json};
use http::StatusCode;

use super::{Admin, service_unavailable_response, workers::is_local_request};

pub(super) async fn show_storage_usage(
    State(admin): State<Arc<Admin>>,
    request: Request,
) -> Response {
    if !is_local_request(&admin, &request) && !has_token(&request) {
        let message = "usage is shown only on the node's own machine and in the console";
        return error_response(StatusCode::FORBIDDEN, message);
    }
    match space::refresh_usage_report(&admin.app).await {
        Ok(report) => json(StatusCode::OK, &report),
        Err(error) => service_unavailable_response(error),
    }
}
