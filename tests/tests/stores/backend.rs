//! An RBD pool, S3 bucket or Swift container private to one test, with helpers that inspect and change it without going
//! through the node.

use std::{io::Write as _, process::Stdio};

use bytes::Bytes;
use glimpse_tests::{Client, Fault, FaultProxy, eventually};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::process::Command;

/// Returns one of the environment variables that the scripts in `tests/servers` print.
pub fn server_variable(name: &str) -> String {
    let missing =
        |_| panic!("{name} is not set: run `cargo xtask test --stage stores --stage exchange`");
    std::env::var(name).unwrap_or_else(missing)
}

/// Runs a program that must succeed and returns its output.
pub async fn run(program: &str, args: &[&str]) -> String {
    let mut command = Command::new(program);
    command
        .args(args)
        .env("CEPH_CONF", server_variable("CEPH_ADMIN_CONF"));
    let output = command.output().await.expect(program);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {message}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs a command line that must succeed and returns its output. The line is split at spaces.
pub async fn run_tool(line: &str) -> String {
    let args: Vec<_> = line.split(' ').collect();
    run(args[0], &args[1..]).await
}

/// Sends an S3 request signed by curl.
async fn s3_request(args: &str, path: &str) -> String {
    let [url, user, key] = ["ENDPOINT", "ACCESS_KEY", "SECRET_KEY"]
        .map(|name| server_variable(&format!("RGW_S3_{name}")));
    let signed = "--aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD";
    run_tool(&format!(
        "curl -fsS {signed} -u {user}:{key} {args} {url}/{path}"
    ))
    .await
}

fn new_name() -> String {
    format!("node-{:016x}", rand::random::<u64>())
}

/// Starts a fault-injecting proxy to the server of `url`, with no faults scheduled.
async fn proxy_to(url: &str) -> FaultProxy {
    let address = url.split('/').nth(2).unwrap();
    FaultProxy::start(address.to_owned(), Fault::Cut, 0, 0).await
}

pub enum Server {
    Rbd,
    S3,
    /// Holds a client for the Swift account.
    Swift(Client),
}

pub struct TestBackend {
    pub server: Server,
    /// The store's type, which is also used as the store's name.
    pub kind: &'static str,
    /// The name of the pool, bucket or container on the server.
    pub name: String,
    /// The store's configuration.
    pub store: Value,
    /// The proxy between the node and the server. RBD has none, because Ceph clients connect wherever the monitors
    /// direct them.
    line: Option<FaultProxy>,
}

impl TestBackend {
    fn new(server: Server, name: String, keys: Value, line: Option<FaultProxy>) -> Self {
        let (kind, part_size) = match server {
            Server::Rbd => ("rbd", "4MiB"),
            Server::S3 => ("s3", "5MiB"),
            Server::Swift(_) => ("swift", "5MiB"),
        };
        // Disable hedged reads and probes, so that machine load does not affect which copy is read.
        let store = json!({
            "name": kind, "type": kind, kind: keys,
            "part_size": part_size, "retry_delay": "10ms", "hedge_after": "", "probe_interval": "1h",
        });
        Self {
            server,
            kind,
            name,
            store,
            line,
        }
    }

    /// Creates an RBD pool, an S3 bucket and a Swift container.
    pub async fn create_all() -> [Self; 3] {
        tokio::join!(Self::rbd(), Self::s3(), Self::swift()).into()
    }

    pub async fn rbd() -> Self {
        let name = new_name();
        run_tool(&format!("ceph osd pool create {name} 1")).await;
        run_tool(&format!("rbd pool init {name}")).await;
        let keys = json!({
            "ceph_conf": server_variable("RBD_STORE_CEPH_CONF"), "user": server_variable("RBD_STORE_USER"), "pool": name,
        });
        Self::new(Server::Rbd, name, keys, None)
    }

    pub async fn s3() -> Self {
        let name = new_name();
        let line = proxy_to(&server_variable("RGW_S3_ENDPOINT")).await;
        s3_request("-X PUT", &name).await;
        let keys = json!({
            "endpoint": line.url(), "bucket": name,
            "access_key": server_variable("RGW_S3_ACCESS_KEY"), "secret_key": server_variable("RGW_S3_SECRET_KEY"),
        });
        Self::new(Server::S3, name, keys, Some(line))
    }

    pub async fn swift() -> Self {
        let [url, user, key] = ["SWIFT_AUTH_URL", "SWIFT_USER", "SWIFT_KEY"].map(server_variable);
        let login = Client::new(&url).with_header("x-auth-user", &user);
        let login = login
            .with_header("x-auth-key", &key)
            .get("")
            .await
            .expect(200);
        let reported = |name| login.header(name).unwrap();
        let account = Client::new(reported("x-storage-url"))
            .with_header("x-auth-token", reported("x-auth-token"));
        let proxy = proxy_to(&url).await;
        let keys = json!({"auth_url": proxy.url() + "/auth/v1.0", "auth_version": 1, "user": user, "key": key});
        let mut backend = Self::create_container(account, keys).await;
        backend.line = Some(proxy);
        backend
    }

    /// Creates a container in the given Swift account. `keys` holds the login settings for the node.
    pub async fn create_container(account: Client, mut keys: Value) -> Self {
        let name = new_name();
        let make = account.call("PUT", &format!("/{name}"));
        make.send().await.expect(201);
        keys["container"] = json!(name);
        Self::new(Server::Swift(account), name, keys, None)
    }

    /// Sets a key in the store's configuration.
    pub fn with_setting(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.store[key] = value.into();
        self
    }

    /// Returns a key from the driver's section of the store configuration.
    pub fn key(&self, name: &str) -> &str {
        self.store[self.kind][name].as_str().unwrap()
    }

    /// Sets a key in the driver's section of the store configuration.
    pub fn set_key(&mut self, name: &str, value: &str) {
        self.store[self.kind][name] = json!(value);
    }

    /// Returns the proxy between the node and the server.
    pub fn proxy(&self) -> &FaultProxy {
        self.line.as_ref().unwrap()
    }

    /// Returns an object's location URL as a client may supply it, with embedded credentials for the store types whose
    /// legacy URLs have them.
    pub async fn url(&self, object: &str) -> String {
        let bare = |key| self.key(key).trim_start_matches("http://");
        let quoted = |key| utf8_percent_encode(self.key(key), NON_ALPHANUMERIC);
        let path = format!("{}/{object}", self.name);
        let (scheme, user, key, host) = match self.server {
            Server::Rbd => {
                return format!("rbd://{}/{path}/snap", run_tool("ceph-conf fsid").await);
            }
            Server::S3 => ("s3", "access_key", "secret_key", "endpoint"),
            Server::Swift(_) => ("swift+http", "user", "key", "auth_url"),
        };
        format!(
            "{scheme}://{}:{}@{}/{path}",
            quoted(user),
            quoted(key),
            bare(host)
        )
    }

    /// Writes an object the way another service would.
    pub async fn put(&self, object: &str, data: &Bytes) {
        let mut file = NamedTempFile::new().unwrap();
        file.write_all(data).unwrap();
        let source = file.path().display();
        let path = format!("{}/{object}", self.name);
        match &self.server {
            Server::Rbd => {
                run_tool(&format!("rbd import {source} {path}")).await;
                self.create_protected_snapshot(object).await;
            }
            Server::S3 => drop(s3_request(&format!("-T {source}"), &path).await),
            Server::Swift(account) => {
                let put = account.call("PUT", &format!("/{path}"));
                put.body(data.clone()).send().await.expect(201);
            }
        }
    }

    /// Copies a single-part object with its metadata, which includes the mark that identifies its writer.
    pub async fn copy(&self, from: &str, to: &str) {
        let [source, path] = [from, to].map(|object| format!("{}/{object}", self.name));
        match &self.server {
            Server::Rbd => {
                run_tool(&format!("rbd cp {source} {path}")).await;
                self.create_protected_snapshot(to).await;
            }
            Server::S3 => {
                s3_request(&format!("-X PUT -H x-amz-copy-source:{source}"), &path).await;
            }
            Server::Swift(account) => {
                let from = account.with_header("x-copy-from", &source);
                let put = from.call("PUT", &format!("/{path}"));
                put.header("content-length", "0").send().await.expect(201);
            }
        }
    }

    /// Removes a single-part object the way an operator would.
    pub async fn remove(&self, object: &str) {
        let path = format!("{}/{object}", self.name);
        match &self.server {
            Server::Rbd => {
                for step in ["unprotect", "rm"] {
                    run_tool(&format!("rbd snap {step} {path}@snap")).await;
                }
                run_tool(&format!("rbd rm {path}")).await;
            }
            Server::S3 => drop(s3_request("-X DELETE", &path).await),
            Server::Swift(account) => drop(account.delete(&format!("/{path}")).await.expect(204)),
        }
    }

    /// Creates and protects the snapshot that an RBD image's location refers to.
    pub async fn create_protected_snapshot(&self, image: &str) {
        for step in ["create", "protect"] {
            run_tool(&format!("rbd snap {step} {}/{image}@snap", self.name)).await;
        }
    }

    /// Lists everything that takes up space: objects, segments, unfinished multipart uploads and the objects of RBD
    /// images.
    pub async fn stored_objects(&self) -> Vec<String> {
        let name = &self.name;
        let mut names: Vec<String> = match &self.server {
            Server::Rbd => {
                let all = run_tool(&format!("rados -p {name} ls")).await;
                // Objects without a dot in their name are the pool's own metadata.
                let of_images = all.lines().filter(|object| object.contains('.'));
                of_images.map(str::to_owned).collect()
            }
            Server::S3 => {
                let uploads = s3_request("-G", &format!("{name}?uploads=")).await;
                let all = uploads + &s3_request("-G", name).await;
                let keys = all.split('<').filter_map(|tag| tag.strip_prefix("Key>"));
                keys.map(str::to_owned).collect()
            }
            Server::Swift(account) => {
                let all = account.get(&format!("/{name}")).await.expect(200).json();
                let named = |entry: &Value| entry["name"].as_str().unwrap().to_owned();
                all.as_array().unwrap().iter().map(named).collect()
            }
        };
        names.sort();
        names
    }

    /// Waits until the server holds some data of the image, or none if `something` is false.
    pub async fn wait_for_objects_of(&self, id: &str, something: bool) {
        let what = format!("{} has something of {id}: {something}", self.kind);
        eventually(&what, async || {
            let found = self
                .stored_objects()
                .await
                .iter()
                .any(|name| name.contains(id));
            (found == something).then_some(())
        })
        .await;
    }

    /// Waits until the pool, bucket or container is empty.
    pub async fn wait_until_empty(&self) {
        let what = format!("nothing is left in {} {}", self.kind, self.name);
        eventually(&what, async || {
            self.stored_objects().await.is_empty().then_some(())
        })
        .await;
    }
}

/// Removes an RBD pool, because every pool adds load to the Ceph cluster. Buckets and containers disappear with their
/// servers.
impl Drop for TestBackend {
    fn drop(&mut self) {
        if matches!(self.server, Server::Rbd) {
            let removed = std::process::Command::new("ceph")
                .args(["osd", "pool", "rm", &self.name, &self.name])
                .arg("--yes-i-really-really-mean-it")
                .env("CEPH_CONF", server_variable("CEPH_ADMIN_CONF"))
                .stderr(Stdio::null())
                .status();
            removed.ok();
        }
    }
}
