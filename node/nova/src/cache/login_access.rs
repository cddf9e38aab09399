//! Finds out what the login of `[edge.nova]` may do with the images of other projects.

use std::{sync::Arc, time::Duration};

use glimpse_base::Finding;
use glimpse_client::Login;
use glimpse_edge::{account::AccountError, caller::Caller, error::EdgeError};
use glimpse_protocol::{
    access::{Access, HEADER},
    tickets::boolean_header_value,
};
use http::{HeaderMap, Method};
use tokio::{runtime::Handle, time::timeout};

use super::{LOCALHOST, Nova};

/// A list without images. Every usable login may request it, also one with access rules.
const EMPTY_LIST_PATH: &str = "/v2/images?limit=0";
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The time limit for the login and the request of `glimpse doctor`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if the upstream lets the login read and hold every image, because it has the role `image-host`.
pub(super) async fn is_image_host(nova: &Nova) -> Result<bool, AccountError> {
    if nova.config.credentials.is_none() {
        return Ok(false);
    }
    let fetch = |caller: Arc<Caller>| fetch_access(nova, caller);
    Ok(nova.with_login(fetch).await?.is_image_host)
}

/// Returns a finding if the login can change other projects' images. It logs in anew, because the credentials may have
/// been replaced since the edge got its token. Another check reports a login that fails. It blocks.
pub(super) fn find_excess_rights(nova: &Nova) -> Option<Finding> {
    nova.config.credentials.as_ref()?;
    let login = Login::from_cloud(&nova.config.cloud().ok()?).ok()?;
    let check = async { timeout(CHECK_TIMEOUT, check_login(nova, login)).await };
    Handle::current().block_on(check).ok()?
}

async fn check_login(nova: &Nova, login: Login) -> Option<Finding> {
    let finding = |cause: &str, remedy: &str| {
        let problem = format!("can change other projects' images, because {cause}");
        Some(Finding::new("edge.nova.credentials", problem, remedy))
    };
    let replace_login = "give the hosts a login with only the role image-host or member";

    let (token, roles) = login.token_and_roles().await.ok()?;
    for name in ["admin", "service"] {
        if roles.iter().any(|role| role.eq_ignore_ascii_case(name)) {
            return finding(&format!("it has the role {name}"), replace_login);
        }
    }

    let mut headers = HeaderMap::new();
    headers.insert("x-auth-token", token?);
    let caller = nova.plane.identify_caller(&headers, LOCALHOST);
    let access = fetch_access(nova, caller).await.ok()?;
    if !access.is_admin {
        return None;
    }
    let remedy = if access.is_image_host {
        "remove image-host from context_is_admin and service_api in the nodes' policy file; the role is built in"
    } else {
        replace_login
    };
    finding("the upstream's policy makes it an admin", remedy)
}

async fn fetch_access(nova: &Nova, caller: Arc<Caller>) -> Result<Access, EdgeError> {
    let make = || {
        let mut request = caller.build_authenticated_request(Method::GET, EMPTY_LIST_PATH);
        let headers = request.headers_mut();
        headers.insert(HEADER, boolean_header_value(true));
        request
    };
    let response = nova.plane.upstream.request_ok(make).await?;
    let access = Access::from_headers(response.headers());

    // The connection can be used again only after the body has been read.
    response.into_body().read_all(MAX_RESPONSE_BYTES).await?;
    Ok(access)
}
