//! The identity service that both Glimpse and Glance use in the benchmarks: a real Keystone from PyPI, running as one
//! process on SQLite. It starts with only what its bootstrap creates: the user, project and role `admin`.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::{
    Options,
    api::Api,
    process::{self, Process},
};

const PACKAGES: [&str; 3] = ["keystone==30.0.0", "uwsgi", "setuptools"];
pub(crate) const PASSWORD: &str = "bench";

/// A running Keystone.
pub(crate) struct Keystone {
    _process: Process,
    pub(crate) api: Api,
}

impl Keystone {
    /// Installs Keystone if necessary and starts it with fresh state.
    pub(crate) fn start(options: &Options) -> Result<Self> {
        let venv =
            process::ensure_venv(&options.dir, "venv-keystone", "keystone-manage", &PACKAGES)?;
        let bin = venv.join("bin");
        let dir = options.dir.join("keystone");
        let _ = std::fs::remove_dir_all(&dir);
        for keys in ["fernet", "credential"] {
            std::fs::create_dir_all(dir.join(keys))?;
        }
        let port = process::free_port()?;
        let d = dir.display();
        let config = dir.join("keystone.conf");
        std::fs::write(
            &config,
            format!(
                "[DEFAULT]\nlog_file = {d}/keystone.log\npublic_endpoint = http://127.0.0.1:{port}
[database]\nconnection = sqlite:///{d}/keystone.db\n[token]\nprovider = fernet
[fernet_tokens]\nkey_repository = {d}/fernet\n[credential]\nkey_repository = {d}/credential
[identity]\npassword_hash_algorithm = bcrypt\npassword_hash_rounds = 4
[cache]\nenabled = true\nbackend = dogpile.cache.memory\n"
            ),
        )?;
        let base = format!("http://127.0.0.1:{port}/v3");
        let owner = ["--keystone-user", "root", "--keystone-group", "root"];
        for arguments in [
            [&["fernet_setup"], &owner[..]].concat(),
            [&["credential_setup"], &owner[..]].concat(),
            vec!["db_sync"],
            vec![
                "bootstrap",
                "--bootstrap-password",
                PASSWORD,
                "--bootstrap-public-url",
                &base,
                "--bootstrap-internal-url",
                &base,
            ],
        ] {
            process::run(
                Command::new(bin.join("keystone-manage"))
                    .arg("--config-file")
                    .arg(&config)
                    .args(arguments),
            )?;
        }
        let mut command = Command::new(bin.join("uwsgi"));
        command
            .env("OS_KEYSTONE_CONFIG_FILES", &config)
            .arg("--http-socket")
            .arg(format!("127.0.0.1:{port}"))
            .args(["--module", "keystone.wsgi.api:application", "--master"])
            .args(["--die-on-term", "--lazy-apps", "--need-app"])
            .args([
                "--processes",
                "1",
                "--enable-threads",
                "--buffer-size",
                "65535",
            ])
            .args(["--add-header", "Connection: close", "--disable-logging"])
            .arg("--virtualenv")
            .arg(&venv);
        let mut process = Process::start(command, &dir.join("uwsgi.log"))?;
        process.wait_port(port, Duration::from_secs(60))?;
        let keystone = Self {
            _process: process,
            api: Api::from_port(port),
        };
        keystone.token()?;
        Ok(keystone)
    }

    /// Issues a new token for the admin user.
    pub(crate) fn token(&self) -> Result<String> {
        let domain = json!({"id": "default"});
        let body = json!({"auth": {
            "identity": {"methods": ["password"], "password": {"user":
                {"name": "admin", "domain": domain, "password": PASSWORD}}},
            "scope": {"project": {"name": "admin", "domain": domain}},
        }});
        let (head, _) = self.api.exchange(
            "POST",
            "/v3/auth/tokens",
            "application/json",
            body.to_string().as_bytes(),
        )?;
        let mut lines = head.lines().filter_map(|line| line.split_once(": "));
        lines
            .find(|(name, _)| name.eq_ignore_ascii_case("x-subject-token"))
            .map(|(_, token)| token.to_owned())
            .context("an answer without a token")
    }

    /// Returns a copy of `api` that authenticates with a new admin token.
    pub(crate) fn with_admin_token(&self, api: Api) -> Result<Api> {
        Ok(api.with_headers(format!("X-Auth-Token: {}\r\n", self.token()?)))
    }

    /// Registers a service of type `kind` in the catalog, with `url` as its public endpoint.
    pub(crate) fn register_service(&self, kind: &str, url: &str) -> Result<()> {
        let api = self.with_admin_token(self.api)?;
        let post = |path, body: Value| {
            api.exchange(
                "POST",
                path,
                "application/json",
                body.to_string().as_bytes(),
            )
        };
        let (_, made) = post("/v3/services", json!({"service": {"type": kind}}))?;
        let id = &serde_json::from_slice::<Value>(&made)?["service"]["id"];
        let endpoint = json!({"service_id": id, "interface": "public", "url": url});
        post("/v3/endpoints", json!({"endpoint": endpoint})).map(drop)
    }

    /// Returns the Glimpse settings for authenticating against this Keystone.
    pub(crate) fn glimpse_settings(&self) -> String {
        format!(
            "[auth]\nmode = \"keystone\"\n[auth.keystone]\nauth_url = \"http://127.0.0.1:{}/v3\"
username = \"admin\"\npassword = \"{PASSWORD}\"\nproject_name = \"admin\"\n",
            self.api.port
        )
    }

    /// Returns the Glance settings for authenticating against this Keystone.
    pub(crate) fn glance_settings(&self) -> String {
        let url = format!("http://127.0.0.1:{}", self.api.port);
        format!(
            "[paste_deploy]\nflavor = keystone\n[keystone_authtoken]\nwww_authenticate_uri = {url}
auth_url = {url}\nauth_type = password\nusername = admin\npassword = {PASSWORD}\nproject_name = admin
user_domain_id = default\nproject_domain_id = default\nservice_type = image\n"
        )
    }
}
