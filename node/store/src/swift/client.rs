//! Requests to one account, with a token that is renewed before it ends and when it is refused.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;
use reqwest::Response;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use super::{
    Config,
    auth::{Login, login},
};
use crate::{
    Result, StoreError,
    remote::{
        Settings,
        web::{self, Request, Web},
    },
};

/// A token is used for this share of its time: the server looks at it again for each segment that it reads.
const USED_FOR: f64 = 0.8;

/// A password that was refused is not tried again for so long: Keystone may lock its user.
const REFUSED_FOR: Duration = Duration::from_secs(2);

pub(super) struct Client {
    config: Arc<Config>,
    web: Web,
    /// What came of the last login, and when. Held during the next one, so that one does it for all.
    last: Mutex<Option<(Result<Arc<Login>>, Instant)>>,
}

impl Client {
    pub(super) fn new(config: Arc<Config>, settings: &Settings) -> Result<Self> {
        let (web, last) = (Web::new(settings)?, Mutex::default());
        Ok(Self { config, web, last })
    }

    /// The answer, if it is one of success.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        let mut refused = None;
        loop {
            let login = self.login(refused.as_ref()).await?;
            let mut head = request.head(&login.account)?;
            head.headers.insert("x-auth-token", login.token.clone());
            let answer = self.web.send(head, request).await?;
            match answer.status() {
                StatusCode::UNAUTHORIZED if refused.is_none() => refused = Some(login),
                status if status.is_success() => return Ok(answer),
                status => return Err(web::refusal(status, None)),
            }
        }
    }

    /// The list that a request is answered with.
    pub(super) async fn list<T: DeserializeOwned>(&self, request: &Request) -> Result<Vec<T>> {
        let answer = self.send(request).await?;
        if answer.status() == StatusCode::NO_CONTENT || web::length(&answer) == Some(0) {
            return Ok(Vec::new());
        }
        serde_json::from_slice(&self.web.document(answer).await?).map_err(|_| web::unreadable())
    }

    /// One that is good, and not the one that was refused.
    async fn login(&self, refused: Option<&Arc<Login>>) -> Result<Arc<Login>> {
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((outcome, at)) = &*last {
            let holds = match outcome {
                Ok(login) if refused.is_some_and(|refused| Arc::ptr_eq(refused, login)) => false,
                Ok(login) => login
                    .lasts
                    .is_none_or(|lasts| at.elapsed() < lasts.mul_f64(USED_FOR)),
                Err(StoreError::Denied(_)) => at.elapsed() < REFUSED_FOR,
                Err(_) => *at > asked,
            };
            if holds {
                return outcome.clone();
            }
        }
        let outcome = login(&self.config, &self.web)
            .await
            .or_else(|error| match &*last {
                // While nobody gives a new token, the old one serves for what is left of its time.
                Some((Ok(old), at)) if refused.is_none() => {
                    let left = old.lasts.and_then(|lasts| lasts.checked_sub(at.elapsed()));
                    let lasts = Some(left.ok_or(error)?);
                    Ok(Login {
                        lasts,
                        ..Login::clone(old)
                    })
                }
                _ => Err(error),
            });
        let outcome = outcome.map(Arc::new);
        *last = Some((outcome.clone(), Instant::now()));
        outcome
    }
}
