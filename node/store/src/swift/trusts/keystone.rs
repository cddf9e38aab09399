//! Keystone requests for trusts.
//!
//! Keystone lists trusts without pagination or limit. Any user can grant any number of trusts, with arbitrary text in
//! them, to the store's user. To bound memory, the list is parsed as it streams in, and only the IDs are kept.

use std::io::{self, BufReader, Read};

use bytes::{Buf as _, Bytes};
use glimpse_base::concurrency::spawn_blocking;
use http::Method;
use reqwest::Response;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;
use tokio::{sync::mpsc, time::timeout};

use crate::{
    Result, StoreError,
    projects::User,
    remote::http_client::{self, Request},
    swift::client::Client,
};

const TRUSTS_PATH: [&str; 2] = ["OS-TRUST", "trusts"];

#[derive(Deserialize)]
struct TrustList {
    trusts: Vec<TrustRecord>,
}

#[derive(Deserialize)]
struct CreatedTrust {
    trust: TrustRecord,
}

/// A trust, as Keystone returns it.
#[derive(Default, Deserialize)]
pub(super) struct TrustRecord {
    pub(super) id: String,
    pub(super) project_id: Option<String>,
    pub(super) trustor_user_id: String,
    trustee_user_id: String,
    impersonation: bool,
    expires_at: Option<String>,
}

impl TrustRecord {
    /// Returns true for a permanent trust to `trustee` without impersonation. Other trusts, such as those that Glance
    /// creates for a single transfer, are not meant for the store.
    fn is_usable_by(&self, trustee: &str) -> bool {
        self.trustee_user_id == trustee && !self.impersonation && self.expires_at.is_none()
    }
}

/// Lists all trusts that have been granted to the store.
pub(super) async fn list_trusts(client: &Client) -> Result<Vec<TrustRecord>> {
    let trustee = &client.get_or_renew_login().await?.details.user;
    let request = Request::new(Method::GET, TRUSTS_PATH).query("trustee_user_id", trustee);
    let response = client.send(Some(client.config.auth_url()), &request).await;
    // Never return `NotFound` here, because callers would take it to mean that an object is missing.
    let list_error =
        |error| StoreError::unavailable(format!("cannot list its Keystone trusts: {error}"));
    let parsing = parse_trusts(response.map_err(list_error)?);
    let mut all = timeout(client.http_client.timeout, parsing)
        .await
        .map_err(|_| StoreError::unavailable("listing its Keystone trusts timed out"))??;
    all.retain(|trust| trust.is_usable_by(trustee));
    Ok(all)
}

/// Returns the trust that `user` has granted to the store, creating it if there is none. Lists only that user's trusts,
/// so it works however many trusts other users have granted.
pub(super) async fn find_or_create_trust(client: &Client, user: &User<'_>) -> Result<TrustRecord> {
    let trustee = &client.get_or_renew_login().await?.details.user;
    let request = Request::new(Method::GET, TRUSTS_PATH).query("trustor_user_id", user.id);
    let TrustList { trusts } = send_as_user(client, user, request).await?;
    let is_match = |trust: &TrustRecord| {
        trust.is_usable_by(trustee) && trust.project_id.as_deref() == Some(user.project)
    };
    if let Some(trust) = trusts.into_iter().find(is_match) {
        return Ok(trust);
    }
    let roles = client.config.trust_roles.iter();
    let trust = json!({"trust": {
        "trustor_user_id": user.id,
        "trustee_user_id": trustee,
        "project_id": user.project,
        "impersonation": false,
        "roles": Vec::from_iter(roles.map(|name| json!({"name": name}))),
    }});
    let request = Request::new(Method::POST, TRUSTS_PATH).json(&trust);
    let CreatedTrust { trust } = send_as_user(client, user, request).await?;
    Ok(trust)
}

async fn send_as_user<T: DeserializeOwned>(
    client: &Client,
    user: &User<'_>,
    request: Request,
) -> Result<T> {
    let request = request.header("x-auth-token", user.token.reveal());
    let head = request.build_http_request_head(client.config.auth_url())?;
    let response = client.http_client.send(head, &request).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(http_client::error_for_status(
            status,
            Some("to a Keystone trust request"),
        ));
    }
    client.http_client.read_json(response).await
}

async fn parse_trusts(mut response: Response) -> Result<Vec<TrustRecord>> {
    let (sender, receiver) = mpsc::channel(1);
    let piece = Bytes::new();
    let body = BufReader::new(BlockingBodyReader { piece, receiver });
    let parsing = spawn_blocking(|| serde_json::from_reader(body));
    // Stop at a read error without reporting it. The parser then fails on the truncated JSON.
    while let Ok(Some(piece)) = response.chunk().await
        && sender.send(piece).await.is_ok()
    {}
    drop(sender);
    let parsed = parsing.await.map_err(StoreError::unavailable)?;
    let TrustList { trusts } = parsed.map_err(|_| http_client::malformed_response_error())?;
    Ok(trusts)
}

/// Adapts a streamed response body to `Read`, for use on a blocking thread.
struct BlockingBodyReader {
    piece: Bytes,
    receiver: mpsc::Receiver<Bytes>,
}

impl Read for BlockingBodyReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty()
            && let Some(next) = self.receiver.blocking_recv()
        {
            self.piece = next;
        }
        (&mut self.piece).reader().read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_trust_listing_parses_unless_truncated() {
        let ids = r#""id": "a", "trustor_user_id": "b", "trustee_user_id": "c""#;
        let text = "x".repeat(17 << 20);
        let long = format!(r#"{{"trusts": [{{{ids}, "impersonation": false, "x": "{text}"}}]}}"#);
        let all = parse_trusts(http::Response::new(long).into())
            .await
            .unwrap();
        assert!(all[0].is_usable_by("c") && !all[0].is_usable_by("b"));
        let cut = http::Response::new(r#"{"trusts": ["#);
        assert!(parse_trusts(cut.into()).await.is_err());
    }
}
