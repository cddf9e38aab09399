//! Runs a real Keystone in a separate process, using `tests/keystone/serve_keystone.py`.
//!
//! The `keystone` test stage installs Keystone and sets two variables. `GLIMPSE_KEYSTONE` is a Python interpreter with
//! Keystone installed. `GLIMPSE_KEYSTONE_FOLDER` is a template directory that each instance copies at startup.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Mutex,
    time::{Duration, Instant},
};

use reqwest::{Method, header::HeaderMap};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{Client, Setup, eventually, free_port};

/// The password of every user except the administrator.
pub const PASSWORD: &str = "a password";

/// A running Keystone. It is killed when dropped, and exits on its own if the test process dies.
pub struct Keystone {
    dir: TempDir,
    port: u16,
    token_seconds: u32,
    process: Option<Child>,
    /// The administrator's cached token and the time it was issued.
    admin: Mutex<Option<(Instant, String)>>,
    http: reqwest::Client,
}

pub(crate) fn path_from_env(name: &str) -> PathBuf {
    match std::env::var_os(name) {
        Some(path) => PathBuf::from(path),
        None => panic!("{name} is not set: run `cargo xtask test --stage keystone`"),
    }
}

impl Keystone {
    /// Starts a Keystone whose tokens last an hour. It has the service user `glance` in the project `service`.
    pub async fn start() -> Self {
        Self::with_token_lifetime(3600).await
    }

    /// Starts a Keystone whose tokens expire after `token_seconds`.
    pub async fn with_token_lifetime(token_seconds: u32) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        copy_directory(&path_from_env("GLIMPSE_KEYSTONE_FOLDER"), dir.path());
        // Creating a test client installs the TLS crypto provider that reqwest needs.
        drop(Client::new(""));
        // Disable connection pooling. Tests may share a Keystone, and a connection must not outlive the runtime of the
        // test that opened it.
        let http = reqwest::Client::builder()
            .no_proxy()
            .pool_max_idle_per_host(0)
            .build();
        let mut keystone = Self {
            dir,
            port: free_port(),
            token_seconds,
            process: None,
            admin: Mutex::new(None),
            http: http.expect("an HTTP client"),
        };
        keystone.restart().await;
        keystone
    }

    /// Restarts Keystone on its existing data and waits until it responds.
    pub async fn restart(&mut self) {
        assert!(self.process.is_none(), "Keystone is still running");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("output"))
            .expect("a log");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("keystone/serve_keystone.py");
        let child = Command::new(path_from_env("GLIMPSE_KEYSTONE"))
            .arg(script)
            .arg("serve")
            .arg(self.dir.path())
            .arg(self.port.to_string())
            .env("TOKEN_SECONDS", self.token_seconds.to_string())
            .env("PYTHONWARNINGS", "ignore")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log)
            .spawn();
        self.process = Some(child.expect("Keystone starts"));
        eventually("Keystone answers", async || {
            self.http.get(self.url()).send().await.ok().map(drop)
        })
        .await;
    }

    /// Restarts Keystone with a new token lifetime. Tokens that were already issued keep their expiry time.
    pub async fn shorten_tokens(&mut self, token_seconds: u32) {
        self.kill();
        self.token_seconds = token_seconds;
        self.restart().await;
    }

    /// Kills Keystone with `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.process.take() {
            child.kill().ok();
            child.wait().ok();
        }
    }

    /// Sends a signal to the Keystone process.
    pub fn signal(&self, signal: Signal) {
        let id = self.process.as_ref().expect("a running Keystone").id();
        let pid = i32::try_from(id).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a pid"), signal).expect("kill");
    }

    /// Invalidates all issued tokens by changing the Fernet keys. Call this while Keystone is stopped.
    pub fn invalidate_tokens(&self) {
        *self.admin.lock().expect("a lock") = None;
        for key in std::fs::read_dir(self.dir.path().join("fernet")).expect("keys") {
            let path = key.expect("a key").path();
            let text = std::fs::read_to_string(&path).expect("a key");
            // Keys are Base64, so reversing the characters gives another valid key.
            let (body, padding) = text.split_at(text.trim_end_matches('=').len());
            let turned: String = body[..42].chars().rev().collect();
            std::fs::write(path, turned + &body[42..] + padding).expect("a key");
        }
    }

    /// Returns the base URL of Keystone's v3 API.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/v3", self.port)
    }

    /// Returns the configuration for a node that authenticates against this Keystone.
    pub fn setup(&self) -> Setup {
        Setup::new()
            .set("auth.mode", "keystone")
            .set("auth.keystone.auth_url", self.url())
            .set("auth.keystone.password", PASSWORD)
    }

    /// Sends a request with the given token and returns the response's headers and JSON body. Fails the test on an
    /// error status.
    pub async fn call(
        &self,
        token: &str,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Value,
    ) -> (HeaderMap, Value) {
        let asked = format!("{method} {path}");
        let mut request = self.http.request(method, format!("{}{path}", self.url()));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if !token.is_empty() {
            request = request.header("x-auth-token", token);
        }
        if !body.is_null() {
            request = request.json(&body);
        }
        let response = request.send().await.expect("an answer of Keystone");
        let (status, headers) = (response.status(), response.headers().clone());
        let text = response.text().await.expect("an answer of Keystone");
        assert!(status.is_success(), "{asked}: {status} {text}");
        (headers, serde_json::from_str(&text).unwrap_or_default())
    }

    async fn issue_token(&self, body: Value) -> String {
        let (headers, _) = self
            .call("", Method::POST, "/auth/tokens", &[], json!({"auth": body}))
            .await;
        let token = headers["x-subject-token"].to_str();
        token.expect("a token").to_owned()
    }

    /// Returns a token for the administrator, scoped to the `admin` project.
    pub async fn admin_token(&self) -> String {
        let age = Duration::from_secs(self.token_seconds.into()) / 3;
        if let Some((created, token)) = &*self.admin.lock().expect("a lock")
            && created.elapsed() < age
        {
            return token.clone();
        }
        let created = Instant::now();
        let user = json!({"name": "admin", "domain": {"id": "default"}, "password": "adminpw"});
        let project = json!({"name": "admin", "domain": {"id": "default"}});
        let request = json!({
            "identity": {"methods": ["password"], "password": {"user": user}},
            "scope": {"project": project},
        });
        let token = self.issue_token(request).await;
        *self.admin.lock().expect("a lock") = Some((created, token.clone()));
        token
    }

    /// Returns a token for the user with the given scope, or an unscoped token if `scope` is `null`.
    pub async fn token_for(&self, user: &str, scope: Value) -> String {
        let user = json!({"name": user, "domain": {"id": "default"}, "password": PASSWORD});
        let identity = json!({"methods": ["password"], "password": {"user": user}});
        let scope = if scope.is_null() {
            json!("unscoped")
        } else {
            scope
        };
        self.issue_token(json!({"identity": identity, "scope": scope}))
            .await
    }

    /// Returns a token for the user, scoped to the given project.
    pub async fn token(&self, user: &str, project: &str) -> String {
        let project = json!({"name": project, "domain": {"id": "default"}});
        self.token_for(user, json!({"project": project})).await
    }

    /// Returns a token obtained with an application credential.
    pub async fn token_of_credential(&self, id: &str, secret: &str) -> String {
        self.issue_token(json!({"identity": {
            "methods": ["application_credential"],
            "application_credential": {"id": id, "secret": secret},
        }}))
        .await
    }

    /// Revokes a token.
    pub async fn revoke(&self, token: &str) {
        let subject = [("x-subject-token", token)];
        self.call(token, Method::DELETE, "/auth/tokens", &subject, Value::Null)
            .await;
    }

    /// Returns the ID of the named resource in a collection such as `projects`, creating the resource if it does not
    /// exist.
    pub async fn find_or_create(&self, admin: &str, kind: &str, name: &str, more: Value) -> String {
        let path = format!("/{kind}?name={name}");
        let (_, found) = self.call(admin, Method::GET, &path, &[], Value::Null).await;
        if let Some(id) = found[kind][0]["id"].as_str() {
            return id.to_owned();
        }
        let mut body = more;
        body["name"] = json!(name);
        let one = kind.trim_end_matches('s');
        let created = json!({one: body});
        let path = format!("/{kind}");
        let (_, response) = self.call(admin, Method::POST, &path, &[], created).await;
        response[one]["id"].as_str().expect("an id").to_owned()
    }

    /// Creates a user and a project, grants the user the roles in that project, and returns both IDs.
    pub async fn create_user(&self, name: &str, project: &str, roles: &[&str]) -> (String, String) {
        let admin = self.admin_token().await;
        let domain = json!({"domain_id": "default"});
        let project = self
            .find_or_create(&admin, "projects", project, domain.clone())
            .await;
        let mut account = domain;
        account["password"] = json!(PASSWORD);
        let user = self.find_or_create(&admin, "users", name, account).await;
        self.grant(&format!("/projects/{project}"), &user, roles)
            .await;
        (user, project)
    }

    /// Registers the `image` service with default limits for all projects (`registered`) and overrides for one project
    /// (`own`).
    pub async fn set_limits(&self, registered: &[(&str, i64)], project: &str, own: &[(&str, i64)]) {
        // The catalog lists only services that have an endpoint.
        self.add_image_endpoint("public", "RegionOne", "http://127.0.0.1:1")
            .await;
        self.add_limits(None, registered, project, own).await;
    }

    /// Adds default limits and one project's overrides to the `image` service, in a region or without one.
    pub async fn add_limits(
        &self,
        region: Option<&str>,
        registered: &[(&str, i64)],
        project: &str,
        own: &[(&str, i64)],
    ) {
        let admin = self.system_token().await;
        let service = self.image_service(&admin).await;
        let list: Vec<Value> = registered
            .iter()
            .map(|(name, limit)| {
                json!({"service_id": service, "region_id": region, "resource_name": name, "default_limit": limit})
            })
            .collect();
        let body = json!({"registered_limits": list});
        self.call(&admin, Method::POST, "/registered_limits", &[], body)
            .await;
        let list: Vec<Value> = own
            .iter()
            .map(|(name, limit)| {
                json!({
                    "service_id": service, "region_id": region, "project_id": project,
                    "resource_name": name, "resource_limit": limit,
                })
            })
            .collect();
        let body = json!({"limits": list});
        self.call(&admin, Method::POST, "/limits", &[], body).await;
    }

    /// Returns the ID of the `image` service, creating the service if it does not exist.
    async fn image_service(&self, admin: &str) -> String {
        let image = json!({"type": "image"});
        self.find_or_create(admin, "services", "glance", image)
            .await
    }

    /// Adds a service of the given type to the catalog, with a public endpoint in `RegionOne`.
    pub async fn add_service(&self, kind: &str, url: &str) {
        self.add_service_endpoint(kind, "public", "RegionOne", url)
            .await;
    }

    /// Adds a service of the given type to the catalog, with an endpoint for the given interface and region.
    pub async fn add_service_endpoint(&self, kind: &str, interface: &str, region: &str, url: &str) {
        let admin = self.admin_token().await;
        let typed = json!({"type": kind});
        let service = self.find_or_create(&admin, "services", kind, typed).await;
        self.create_endpoint(&service, interface, region, url).await;
    }

    /// Adds an Image API endpoint to the catalog.
    pub async fn add_image_endpoint(&self, interface: &str, region: &str, url: &str) {
        let admin = self.admin_token().await;
        let service = self.image_service(&admin).await;
        self.create_endpoint(&service, interface, region, url).await;
    }

    async fn create_endpoint(&self, service: &str, interface: &str, region: &str, url: &str) {
        let admin = self.admin_token().await;
        let endpoint = json!({"endpoint": {
            "service_id": service, "interface": interface, "url": url, "region": region,
        }});
        self.call(&admin, Method::POST, "/endpoints", &[], endpoint)
            .await;
    }

    /// Returns a system-scoped token for the administrator.
    async fn system_token(&self) -> String {
        let user = json!({"name": "admin", "domain": {"id": "default"}, "password": "adminpw"});
        self.issue_token(json!({
            "identity": {"methods": ["password"], "password": {"user": user}},
            "scope": {"system": {"all": true}},
        }))
        .await
    }

    /// Grants a user roles on a target such as `/projects/{id}`, `/domains/default` or `/system`.
    pub async fn grant(&self, target: &str, user: &str, roles: &[&str]) {
        let admin = self.admin_token().await;
        for role in roles {
            let role = self.find_or_create(&admin, "roles", role, json!({})).await;
            let path = format!("{target}/users/{user}/roles/{role}");
            self.call(&admin, Method::PUT, &path, &[], Value::Null)
                .await;
        }
    }

    /// Returns everything that Keystone has printed.
    fn output(&self) -> String {
        let bytes = std::fs::read(self.dir.path().join("output")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Keystone {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- Keystone said\n{}\n---", self.output());
        }
    }
}

fn copy_directory(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("the folder of a Keystone") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            std::fs::create_dir(&target).expect("a folder");
            copy_directory(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("a copy");
        }
    }
}
