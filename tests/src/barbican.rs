//! Runs a real Barbican in a separate process and registers it in the catalog of a [`Keystone`].
//!
//! The `keystone` test stage installs Barbican, and `tests/keystone/serve_barbican.py` runs it.

use std::{
    fs::File,
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::json;
use tempfile::TempDir;

use crate::{Client, Keystone, TestResponse, eventually, free_port, keystone::path_from_env};

/// A running Barbican. It is killed when dropped, and exits on its own if the test process dies.
pub struct Barbican {
    dir: TempDir,
    process: Child,
    client: Client,
}

impl Barbican {
    /// Starts Barbican and waits until it responds.
    pub async fn start(keystone: &Keystone) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let url = format!("http://127.0.0.1:{}", free_port());
        keystone.add_service("key-manager", &url).await;
        // Barbican's token validation looks up the identity endpoint in the catalog.
        keystone.add_service("identity", &keystone.url()).await;
        let log = File::create(dir.path().join("output")).expect("a log");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("keystone/serve_barbican.py");
        let child = Command::new(path_from_env("GLIMPSE_KEYSTONE"))
            .arg(script)
            .arg(dir.path())
            .arg(url.rsplit(':').next().unwrap_or_default())
            .arg(keystone.url())
            .env("PYTHONWARNINGS", "ignore")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log)
            .spawn();
        let barbican = Self {
            dir,
            process: child.expect("Barbican starts"),
            client: Client::new(&url),
        };
        eventually("Barbican answers", async || {
            let request = barbican.client.call("GET", "/");
            request.try_send().await.ok().map(drop)
        })
        .await;
        barbican
    }

    /// Stores a secret of the given type and returns its ID.
    pub async fn store_secret(&self, token: &str, kind: &str, payload: &str) -> String {
        let body = json!({
            "secret_type": kind,
            "payload": payload,
            "payload_content_type": "text/plain",
        });
        let client = self.client.with_header("x-auth-token", token);
        let created = client.post("/v1/secrets", body).await.expect(201);
        let secret = created.field("secret_ref");
        let id = secret.rsplit('/').next().unwrap_or_default();
        id.to_owned()
    }

    /// Registers a volume as a consumer of a secret.
    pub async fn add_consumer(&self, token: &str, id: &str) {
        let client = self.client.with_header("x-auth-token", token);
        let client = client.with_header("openstack-api-version", "key-manager 1.1");
        let body = json!({"service": "volume", "resource_type": "volume", "resource_id": id});
        let path = format!("/v1/secrets/{id}/consumers");
        client.post(&path, body).await.expect(200);
    }

    /// Requests a secret's metadata and returns Barbican's response.
    pub async fn secret(&self, token: &str, id: &str) -> TestResponse {
        let client = self.client.with_header("x-auth-token", token);
        client.get(&format!("/v1/secrets/{id}")).await
    }
}

impl Drop for Barbican {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        if std::thread::panicking() {
            let bytes = std::fs::read(self.dir.path().join("output")).unwrap_or_default();
            eprintln!(
                "--- Barbican said\n{}\n---",
                String::from_utf8_lossy(&bytes)
            );
        }
    }
}
