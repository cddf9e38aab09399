//! How the store gets into the accounts of projects when none of their users is there: by the trusts that these have given
//! its user, or by that one's own rights. Keystone is the only record of them, so all nodes have the same.
//!
//! A trust ends with its trustor's place in the project. So each user gives one, and any that works is used.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::Method;
use parking_lot::Mutex;
use reqwest::Response;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OnceCell;

use crate::{
    Result, StoreError,
    projects::User,
    remote::{
        recent::Recent,
        web::{self, Request},
    },
    swift::client::Client,
};

const TRUSTS: [&str; 2] = ["OS-TRUST", "trusts"];

/// A token that has made no trust is not tried again for so long: those of application credentials never can.
const FAILED_FOR: Duration = Duration::from_secs(10);

/// By project and trustor: one token at most is held for each, and none for a trust that is gone.
type Known = BTreeMap<String, BTreeMap<String, Arc<Trust>>>;

pub(super) struct Trusts {
    own: Arc<Client>,
    known: Mutex<Known>,
    /// When the last listing began, and what came of it. Held during the next one.
    listed: tokio::sync::Mutex<Option<(Instant, Result<()>)>>,
    /// By token.
    making: Recent<OnceCell<Result<()>>>,
}

struct Trust {
    client: Client,
    /// When it was used last.
    was_denied: AtomicBool,
}

#[derive(Deserialize)]
struct Listing {
    trusts: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    project_id: Option<String>,
    trustor_user_id: String,
    impersonation: bool,
    expires_at: Option<String>,
}

impl Trusts {
    pub(super) fn new(own: Arc<Client>) -> Self {
        Self {
            own,
            known: Mutex::default(),
            listed: tokio::sync::Mutex::default(),
            making: Recent::new(FAILED_FOR),
        }
    }

    /// Those that have given one, as of now.
    pub(super) async fn projects(&self) -> Result<Vec<String>> {
        self.refresh().await?;
        Ok(self.known.lock().keys().cloned().collect())
    }

    fn of(&self, project: &str) -> BTreeMap<String, Arc<Trust>> {
        self.known.lock().get(project).cloned().unwrap_or_default()
    }

    /// One listing serves all who have asked before it began.
    async fn refresh(&self) -> Result<()> {
        let asked = Instant::now();
        let mut listed = self.listed.lock().await;
        match &*listed {
            _ if !self.own.config.use_trusts => Ok(()),
            Some((began, outcome)) if *began > asked => outcome.clone(),
            _ => listed.insert((Instant::now(), self.list().await)).1.clone(),
        }
    }

    async fn list(&self) -> Result<()> {
        let trustee = &self.own.login(None).await?.user;
        let request = Request::new(Method::GET, TRUSTS).query("trustee_user_id", trustee);
        let answer = self.own.send(Some(self.own.config.auth()), &request).await;
        // Never `NotFound`: that would be said of an object.
        let unlisted = |error| StoreError::unavailable(format!("listing its trusts: {error}"));
        let Listing { trusts } = self.own.json(answer.map_err(unlisted)?).await?;
        let mut known = self.known.lock();
        let before = std::mem::take(&mut *known);
        for listed in trusts {
            // Others are not meant for this, as those that the reference makes for one transfer.
            let is_ours = !listed.impersonation && listed.expires_at.is_none();
            let Some(project) = listed.project_id.filter(|_| is_ours) else {
                continue;
            };
            let trustor = listed.trustor_user_id;
            let trust = match before.get(&project).and_then(|all| all.get(&trustor)) {
                Some(old) if old.client.trust.as_ref() == Some(&listed.id) => Arc::clone(old),
                _ => Arc::new(Trust {
                    client: self.own.by_trust(listed.id),
                    was_denied: AtomicBool::new(false),
                }),
            };
            known.entry(project).or_default().insert(trustor, trust);
        }
        Ok(())
    }

    /// Makes that of a user, unless he has given it or has not the roles for it.
    pub(super) async fn take(&self, user: &User<'_>) -> Result<()> {
        let config = &self.own.config;
        let has = |role: &String| user.roles.contains(&role.to_lowercase());
        let is_given = || self.of(user.project).contains_key(user.id);
        if !config.use_trusts || !config.trust_roles.iter().all(has) || is_given() {
            return Ok(());
        }
        let make = || async {
            self.refresh().await?;
            if is_given() {
                return Ok(());
            }
            self.make(user).await?;
            self.refresh().await
        };
        let token = user.token.reveal();
        self.making.of(token).get_or_init(make).await.clone()?;
        self.making.forget(token);
        Ok(())
    }

    async fn make(&self, user: &User<'_>) -> Result<()> {
        let Client { config, web, .. } = &*self.own;
        let trustee = &self.own.login(None).await?.user;
        let roles = Vec::from_iter(config.trust_roles.iter().map(|name| json!({"name": name})));
        let trust = json!({"trust": {
            "trustor_user_id": user.id,
            "trustee_user_id": trustee,
            "project_id": user.project,
            "impersonation": false,
            "roles": roles,
        }});
        let request = Request::new(Method::POST, TRUSTS)
            .header("x-auth-token", user.token.reveal())
            .header("content-type", "application/json")
            .body(vec![trust.to_string().into()]);
        match web
            .send(request.head(config.auth())?, &request)
            .await?
            .status()
        {
            status if status.is_success() => Ok(()),
            status => Err(web::refusal(status, Some("to a new trust"))),
        }
    }
}

/// The way into the account of one project.
pub(in crate::swift) struct Project {
    pub(super) trusts: Arc<Trusts>,
    pub(super) id: String,
    pub(super) url: String,
}

impl Project {
    /// The answer, if it is one of success.
    pub(in crate::swift) async fn send(&self, request: &Request) -> Result<Response> {
        // Its users can make links to other accounts, which the server would follow by the store's rights.
        let request = &request.clone().query("symlink", "get");
        if let Some(answer) = self.by_trust(request, false).await {
            return answer;
        }
        let why = match self.trusts.own.send(Some(&self.url), request).await {
            Err(StoreError::Denied(why)) => why,
            answer => return answer,
        };
        // Another node may have been given one, or a trustor may be back.
        self.trusts.refresh().await?;
        for was_denied in [false, true] {
            if let Some(answer) = self.by_trust(request, was_denied).await {
                return answer;
            }
        }
        Err(StoreError::Denied(format!(
            "{why}, and no trust lets it into the project's account"
        )))
    }

    /// The first answer that is no denial.
    async fn by_trust(&self, request: &Request, was_denied: bool) -> Option<Result<Response>> {
        for trust in self.trusts.of(&self.id).into_values() {
            if trust.was_denied.load(Relaxed) == was_denied {
                let answer = trust.client.send(Some(&self.url), request).await;
                let is_denied = matches!(answer, Err(StoreError::Denied(_)));
                trust.was_denied.store(is_denied, Relaxed);
                if !is_denied {
                    return Some(answer);
                }
            }
        }
        None
    }
}
