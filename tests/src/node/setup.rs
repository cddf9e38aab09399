//! Builds the configuration file, the environment and the command line of a node under test.

use std::{
    fs::{File, OpenOptions},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use tempfile::TempDir;
use toml::{Table, Value};

use super::Node;
use crate::{
    Database, TestCertificate,
    executable::{binary, clean_environment},
    free_port,
};

/// A builder for a node's configuration and environment.
pub struct Setup {
    pub(super) dir: TempDir,
    config: Table,
    environment: Vec<(String, String)>,
    program: Vec<String>,
    pub(super) binary: Option<PathBuf>,
    /// A database private to this node, deleted when the node is dropped.
    _database: Option<Database>,
}

impl Default for Setup {
    fn default() -> Self {
        Self::new()
    }
}

impl Setup {
    /// Returns the default configuration, with a temporary data directory and a small disk cache.
    pub fn new() -> Self {
        Self::in_folder(&std::env::temp_dir())
    }

    /// Like `new`, but keeps the node's files next to the test binary. The temporary directory may be a tmpfs, where
    /// the disk cache does not use `sendfile`.
    pub fn on_disk() -> Self {
        let program = std::env::current_exe().expect("a program");
        Self::in_folder(program.parent().expect("its folder"))
    }

    fn in_folder(folder: &Path) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("glimpse-test-")
            .tempdir_in(folder)
            .expect("a folder");
        let mut store = Table::new();
        store.insert("name".into(), "local".into());
        store.insert("type".into(), "file".into());
        store.insert("path".into(), path_value(&dir.path().join("images")));
        store.insert("default".into(), true.into());
        // Cache this store as if it were remote. Local stores bypass the disk cache, which would leave it untested.
        store.insert("cache".into(), "pool".into());
        let mut config = Table::new();
        config.insert("stores".into(), Value::Array(vec![Value::Table(store)]));
        let setup = Self {
            dir,
            config,
            environment: Vec::new(),
            program: Vec::new(),
            binary: None,
            _database: None,
        };
        let data = path_value(&setup.dir.path().join("data"));
        setup
            .set("node.data_dir", data)
            .set("cache.size", "64MiB")
            // A node fills a segment with zeros at its first start, and reads them all at each later one.
            .set("registry.segment_size", "2MiB")
            // Tests know when they stop a node, so idle connections need no grace period.
            .set("limits.idle_grace", "1ms")
    }

    /// Uses the given TOML configuration, but overrides the listen address and the data directory.
    pub fn from_toml(dir: TempDir, text: &str) -> Self {
        let mut config: Table = text.parse().expect("TOML");
        if let Some(Value::Table(api)) = config.get_mut("api") {
            api.remove("listen");
        }
        let setup = Self {
            dir,
            config,
            environment: Vec::new(),
            program: Vec::new(),
            binary: None,
            _database: None,
        };
        let data = path_value(&setup.dir.path().join("data"));
        setup.set("node.data_dir", data)
    }

    /// Returns the configuration for a node that trusts identity headers.
    pub fn trusted() -> Self {
        Self::new().set("auth.mode", "trusted-headers")
    }

    /// Sets the two waivers of the format inspection.
    pub fn with_both_waivers(self) -> Self {
        self.set("image_format.require_image_format_match", false)
            .set("image_format.gpt_safety_checks_nonfatal", vec!["mbr"])
    }

    /// Lets imports and locations use any port of 127.0.0.1.
    pub fn allowing_loopback(self) -> Self {
        self.set("import.uri_filter.allowed_hosts", vec!["127.0.0.1"])
            .set("import.uri_filter.allowed_ports", Vec::<Value>::new())
    }

    /// Writes `rules` to `policy.yaml` in the node's folder, and makes that the policy file.
    pub fn with_policy(self, rules: &str) -> Self {
        let path = self.folder().join("policy.yaml");
        std::fs::write(&path, rules).expect("the policy is written");
        self.set("auth.policy_file", path_value(&path))
    }

    /// Writes the certificate and its key to the node's folder, and serves the Image API with them.
    pub fn with_tls(self, certificate: &TestCertificate) -> Self {
        let (cert, key) = certificate.write(self.folder());
        self.set("api.tls.cert", path_value(&cert))
            .set("api.tls.key", path_value(&key))
    }

    /// Sets a key by its dotted name.
    pub fn set(mut self, key: &str, value: impl Into<Value>) -> Self {
        if matches!(key, "cluster.listen" | "edge.site.listen") {
            crate::cluster_limit::wait_for_permit();
        }
        self.put(key, value.into());
        self
    }

    pub(super) fn put(&mut self, key: &str, value: Value) {
        let mut parts: Vec<&str> = key.split('.').collect();
        let last = parts.pop().expect("a key");
        let mut table = &mut self.config;
        for part in parts {
            table = table
                .entry(part)
                .or_insert_with(|| Value::Table(Table::new()))
                .as_table_mut()
                .expect("a table");
        }
        table.insert(last.to_owned(), value);
    }

    /// Sets a key of the first store.
    pub fn set_store_key(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.put_store(key, value.into());
        self
    }

    /// Removes a key from the first store, so that its default applies.
    pub fn unset_store_key(mut self, key: &str) -> Self {
        self.first_store().remove(key);
        self
    }

    pub(super) fn put_store(&mut self, key: &str, value: Value) {
        self.first_store().insert(key.to_owned(), value);
    }

    fn first_store(&mut self) -> &mut Table {
        let stores = self.config.get_mut("stores").and_then(Value::as_array_mut);
        let first = stores
            .and_then(|all| all.first_mut())
            .and_then(Value::as_table_mut);
        first.expect("a store")
    }

    /// Adds a file store with the given name.
    pub fn add_file_store(self, name: &str) -> Self {
        let mut store = Table::new();
        store.insert("name".into(), name.into());
        store.insert("type".into(), "file".into());
        store.insert("path".into(), path_value(&self.dir.path().join(name)));
        store.insert("cache".into(), "pool".into());
        self.with_store(store)
    }

    /// Adds a store with these keys.
    pub fn with_store(mut self, store: Table) -> Self {
        let stores = self.config.get_mut("stores").and_then(Value::as_array_mut);
        stores.expect("stores").push(Value::Table(store));
        self
    }

    /// Adds an HTTP store with the given name and allows loopback URLs in the URI filter.
    pub fn http_store(self, name: &str) -> Self {
        let mut store = Table::new();
        store.insert("name".into(), name.into());
        store.insert("type".into(), "http".into());
        self.allowing_loopback().with_store(store)
    }

    /// Sets a key of the store that was added last.
    pub fn last_store(mut self, key: &str, value: impl Into<Value>) -> Self {
        let stores = self.config.get_mut("stores").and_then(Value::as_array_mut);
        let last = stores
            .and_then(|all| all.last_mut())
            .and_then(Value::as_table_mut);
        last.expect("a store").insert(key.to_owned(), value.into());
        self
    }

    /// Sets an environment variable for the node.
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Makes the node bootstrap member `number` of a cluster whose nodes listen for peers on `ports`.
    pub fn member(self, ports: &[u16], number: usize) -> Self {
        let name = |number: usize| format!("node-{number}");
        let address = |number: usize| format!("127.0.0.1:{}", ports[number]);
        let members = 0..ports.len();
        let members: Vec<String> = members
            .map(|number| format!("{}@{}", name(number), address(number)))
            .collect();
        self.set("node.name", name(number))
            .set("cluster.listen", address(number))
            .set("cluster.bootstrap", members)
    }

    /// Stores the registry in the given database.
    pub fn with_database(self, database: &Database) -> Self {
        self.set("registry.type", database.kind())
            .set("registry.url", database.url())
    }

    /// Gives the node its own database if the test stage requests that through `GLIMPSE_TEST_REGISTRY`. Does nothing if
    /// the test chose a registry type, or if the node is an edge or a cluster member.
    fn with_stage_database(self) -> Self {
        let has = |section: &str, key: &str| {
            self.config
                .get(section)
                .is_some_and(|table| table.get(key).is_some())
        };
        let is_chosen =
            has("registry", "type") || has("cluster", "listen") || has("edge", "upstream");
        let database = match std::env::var("GLIMPSE_TEST_REGISTRY").as_deref() {
            Ok("sqlite") if !is_chosen => Database::sqlite(),
            Ok("mysql") if !is_chosen => Database::mysql(),
            _ => return self,
        };
        let database = database.migrated();
        let setup = self.with_database(&database);
        Self {
            _database: Some(database),
            ..setup
        }
    }

    /// Runs the node under a wrapper command, such as `prlimit --nofile=64`.
    pub fn wrapped_in(mut self, program: &[&str]) -> Self {
        self.program = program.iter().map(|word| (*word).to_owned()).collect();
        self
    }

    /// Runs the given `glimpse` binary instead of the binary under test.
    pub fn binary(mut self, path: &Path) -> Self {
        self.binary = Some(path.to_owned());
        self
    }

    /// Returns the directory that holds all of this node's files.
    pub fn folder(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the configured `node.data_dir`.
    pub(super) fn data_dir(&self) -> PathBuf {
        let node = self.config.get("node");
        let configured = node.and_then(|node| node.get("data_dir")?.as_str());
        self.folder().join(configured.expect("node.data_dir"))
    }

    /// Starts the node and waits until it is ready.
    pub async fn start(self) -> Node {
        let mut node = self.prepare();
        node.restart().await;
        node
    }

    /// Writes the node's configuration file without starting the node.
    pub fn prepare(self) -> Node {
        let node = Node {
            api: free_port(),
            admin: free_port(),
            setup: self.with_stage_database(),
            process: None,
        };
        node.write_config_file();
        node
    }

    /// Starts a node that is expected to refuse to run, and waits for it to exit.
    pub async fn start_expecting_failure(self) -> StartFailure {
        let mut node = self.prepare();
        node.spawn();
        let status = node.wait_for_exit().await;
        StartFailure {
            code: status.code(),
            output: node.log(),
            node,
        }
    }
}

/// The outcome of a node that refused to start.
pub struct StartFailure {
    /// The exit code.
    pub code: Option<i32>,
    /// Everything that the node printed.
    pub output: String,
    /// The node, which can be configured and started again.
    pub node: Node,
}

/// Builds the command that runs a node. The node stays in the test's process group, so that a Ctrl-C or timeout that
/// kills the test also kills the node.
pub(super) fn command(setup: &Setup, config: &Path, log: &Path) -> Command {
    let output: File = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .expect("a log");
    let mut args = setup.program.clone();
    let program = setup.binary.clone().unwrap_or_else(binary);
    args.push(program.to_string_lossy().into_owned());
    let mut command = clean_environment(Command::new(&args[0]));
    command
        .args(&args[1..])
        .args(["serve", "--config"])
        .arg(config)
        .current_dir(setup.dir.path())
        .envs(
            setup
                .environment
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        )
        .stdin(Stdio::null())
        .stdout(output.try_clone().expect("a handle"))
        .stderr(output);
    command
}

pub(super) fn write_config(path: &Path, setup: &Setup, api: u16, admin: u16) {
    let mut config = setup.config.clone();
    let defaults = [
        ("api", "listen", format!("127.0.0.1:{api}")),
        ("admin", "listen", format!("127.0.0.1:{admin}")),
        // A long timeout keeps the node from closing an idle connection just as a client reuses it.
        ("limits", "header_timeout", "5m".to_owned()),
        // Without load shedding, downloads are not rejected when other tests keep the machine busy.
        ("limits", "max_scheduling_delay", "0s".to_owned()),
    ];
    for (section, key, value) in defaults {
        let table = config
            .entry(section)
            .or_insert_with(|| Value::Table(Table::new()));
        let table = table.as_table_mut().expect("a table");
        table.entry(key).or_insert_with(|| value.into());
    }
    std::fs::write(path, toml::to_string(&config).expect("TOML")).expect("the config is written");
}

fn path_value(path: &Path) -> Value {
    path.to_string_lossy().into_owned().into()
}
