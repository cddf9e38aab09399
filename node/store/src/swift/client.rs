//! Requests with a token that is renewed before it ends and when it is refused.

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
    pub(super) config: Arc<Config>,
    pub(super) web: Arc<Web>,
    /// The id of the one that it logs in by.
    pub(super) trust: Option<String>,
    /// What came of the last login, and when. Held during the next one, so that one does it for all.
    last: Mutex<Option<(Result<Arc<Login>>, Instant)>>,
}

impl Client {
    pub(super) fn new(config: Arc<Config>, settings: &Settings) -> Result<Self> {
        let (web, last) = (Arc::new(Web::new(settings)?), Mutex::default());
        Ok(Self {
            config,
            web,
            trust: None,
            last,
        })
    }

    /// One of the same user, over the same connections.
    pub(super) fn by_trust(&self, id: String) -> Self {
        Self {
            config: Arc::clone(&self.config),
            web: Arc::clone(&self.web),
            trust: Some(id),
            last: Mutex::default(),
        }
    }

    /// The answer, if it is one of success. Without `to` it is that of the account that the login names.
    pub(super) async fn send(&self, to: Option<&str>, request: &Request) -> Result<Response> {
        let mut refused = None;
        loop {
            let login = self.login(refused.as_ref()).await?;
            let mut head = request.head(to.unwrap_or(&login.account))?;
            head.headers.insert("x-auth-token", login.token.clone());
            let answer = self.web.send(head, request).await?;
            match answer.status() {
                StatusCode::UNAUTHORIZED if refused.is_none() => refused = Some(login),
                status if status.is_success() => return Ok(answer),
                status => return Err(web::refusal(status, None)),
            }
        }
    }

    pub(super) async fn json<T: DeserializeOwned>(&self, answer: Response) -> Result<T> {
        serde_json::from_slice(&self.web.document(answer).await?).map_err(|_| web::unreadable())
    }

    /// One that is good, and not the one that was refused.
    pub(super) async fn login(&self, refused: Option<&Arc<Login>>) -> Result<Arc<Login>> {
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
        let outcome = login(&self.config, &self.web, self.trust.as_deref())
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

#[cfg(test)]
mod tests {
    use super::*;

    /// One whose logins fail, with a token for 100 minutes that is so many old.
    async fn cut_off(minutes: u64) -> Client {
        let config = Config {
            auth_url: "http://127.0.0.1:1".to_owned(),
            ..Config::default()
        };
        let login = Login {
            token: http::HeaderValue::from_static("old"),
            lasts: Some(Duration::from_secs(100 * 60)),
            account: String::new(),
            user: String::new(),
            project: String::new(),
        };
        let client = Client::new(Arc::new(config), &Settings::default()).unwrap();
        let at = Instant::now() - Duration::from_secs(minutes * 60);
        *client.last.lock().await = Some((Ok(Arc::new(login)), at));
        client
    }

    #[tokio::test]
    async fn while_logins_fail_the_old_token_serves_until_it_ends_or_is_refused() {
        let client = cut_off(85).await;
        let old = client.login(None).await.unwrap();
        assert_eq!(old.token, "old");
        assert!(old.lasts.unwrap() <= Duration::from_secs(15 * 60));
        assert!(client.login(Some(&old)).await.is_err());
        assert!(cut_off(101).await.login(None).await.is_err());
    }
}
