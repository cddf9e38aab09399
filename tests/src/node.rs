//! Runs a node in a separate process and lets a test configure, start, kill and restart it.

use std::{
    fs::{File, OpenOptions},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::sleep;
use toml::{Table, Value};

use crate::{
    Client, Database, Persona, Raw,
    command::{Output, glimpse},
    free_port,
};

/// The timeout for anything that a test waits for. It is generous because only failing tests reach it.
const PATIENCE: Duration = Duration::from_secs(60);

/// The name of the marker file that a node writes into a store's directory alongside the objects.
pub const MARKER: &str = ".glimpse-store";

/// A builder for a node's configuration and environment.
pub struct Setup {
    dir: TempDir,
    config: Table,
    environment: Vec<(String, String)>,
    program: Vec<String>,
    binary: Option<PathBuf>,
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
        Self::below_folder(&std::env::temp_dir())
    }

    /// Like `new`, but keeps the node's files next to the test binary. The temporary directory may be a tmpfs, where
    /// the disk cache does not use `sendfile`.
    pub fn on_disk() -> Self {
        let program = std::env::current_exe().expect("a program");
        Self::below_folder(program.parent().expect("its folder"))
    }

    fn below_folder(folder: &Path) -> Self {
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
            // Tests know when they stop a node, so idle connections need no grace period.
            .set("limits.idle_grace", "1ms")
    }

    /// Uses the given TOML configuration, but overrides the listen address and the data directory.
    pub fn of_file(dir: TempDir, text: &str) -> Self {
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

    /// Sets a key by its dotted name.
    pub fn set(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.put(key, value.into());
        self
    }

    fn put(&mut self, key: &str, value: Value) {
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
    pub fn store(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.put_store(key, value.into());
        self
    }

    /// Removes a key from the first store, so that its default applies.
    pub fn without_store(mut self, key: &str) -> Self {
        self.first_store().remove(key);
        self
    }

    fn put_store(&mut self, key: &str, value: Value) {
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
    pub fn more_stores(self, name: &str) -> Self {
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
        let setup = self
            .set("import.uri_filter.allowed_hosts", vec!["127.0.0.1"])
            .set("import.uri_filter.allowed_ports", Vec::<Value>::new());
        let mut store = Table::new();
        store.insert("name".into(), name.into());
        store.insert("type".into(), "http".into());
        setup.with_store(store)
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
    pub fn on(self, database: &Database) -> Self {
        self.set("registry.type", database.kind())
            .set("registry.url", database.url())
    }

    /// Gives the node its own database if the test stage requests that through `GLIMPSE_TEST_REGISTRY`. Does nothing if
    /// the test chose a registry type, or if the node is an edge or a cluster member.
    fn at_home_of_the_stage(self) -> Self {
        let has = |section: &str, key: &str| {
            self.config
                .get(section)
                .is_some_and(|it| it.get(key).is_some())
        };
        let is_chosen =
            has("registry", "type") || has("cluster", "listen") || has("edge", "upstream");
        let database = match std::env::var("GLIMPSE_TEST_REGISTRY").as_deref() {
            Ok("sqlite") if !is_chosen => Database::sqlite(),
            Ok("mysql") if !is_chosen => Database::mysql(),
            _ => return self,
        };
        let database = database.migrated();
        let setup = self.on(&database);
        Self {
            _database: Some(database),
            ..setup
        }
    }

    /// Runs the node under a wrapper command, such as `prlimit --nofile=64`.
    pub fn below(mut self, program: &[&str]) -> Self {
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
            setup: self.at_home_of_the_stage(),
            process: None,
        };
        node.rewrite();
        node
    }

    /// Starts a node that is expected to refuse to run, and waits for it to exit.
    pub async fn refused(self) -> Refusal {
        let mut node = self.prepare();
        node.spawn();
        let status = node.wait_for_exit().await;
        Refusal {
            code: status.code(),
            output: node.log(),
            node,
        }
    }
}

/// The outcome of a node that refused to start.
pub struct Refusal {
    /// The exit code.
    pub code: Option<i32>,
    /// Everything that the node printed.
    pub output: String,
    /// The node, which can be configured and started again.
    pub node: Node,
}

/// A node process that can be stopped and restarted. It is killed when dropped, and its log is printed if the test
/// fails.
pub struct Node {
    api: u16,
    admin: u16,
    setup: Setup,
    process: Option<Child>,
}

impl Node {
    /// Starts a node with the default configuration: there is no authentication, and every caller is an admin of the
    /// project `default`.
    pub async fn start() -> Self {
        Setup::new().start().await
    }

    /// `host:port` of the Image API.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.api)
    }

    /// Returns an anonymous Image API client.
    pub fn client(&self) -> Client {
        Client::new(&format!("http://{}", self.address()))
    }

    /// Returns an Image API client that identifies itself as `persona`.
    pub fn client_of(&self, persona: &Persona) -> Client {
        self.client().as_persona(persona)
    }

    /// Starts an upload of `length` bytes that stalls after the first three, and waits until the image is `saving`.
    pub async fn standing_upload(&self, id: &str, length: usize) -> Raw {
        let mut connection = Raw::connect(&self.address()).await;
        connection
            .send(format!(
                "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\
                 content-type: application/octet-stream\r\ncontent-length: {length}\r\n\r\nabc"
            ))
            .await;
        self.client().reaches(id, "saving").await;
        connection
    }

    /// Starts a download and reads only the response headers. The download stalls if the image is larger than the
    /// socket buffers.
    pub async fn standing_download(&self, id: &str) -> Raw {
        let mut connection = Raw::connect(&self.address()).await;
        connection
            .send(format!(
                "GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\r\n"
            ))
            .await;
        let head = connection.head().await.unwrap_or_default();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        connection
    }

    /// A client of the admin listener.
    pub fn admin(&self) -> Client {
        Client::new(&format!("http://127.0.0.1:{}", self.admin))
    }

    /// Returns the sum of a metric over all its series, or 0 if the metric is absent.
    pub async fn metric(&self, name: &str) -> f64 {
        self.metric_of(name, &[]).await
    }

    /// Returns the sum of a metric over the series that have all the given label values.
    pub async fn metric_of(&self, name: &str, labels: &[&str]) -> f64 {
        let text = self.admin().get("/metrics").await.expect(200).text();
        let mut sum = 0.0;
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else {
                continue;
            };
            let has = |label| series.contains(&format!("\"{label}\""));
            if series.split('{').next() == Some(name) && labels.iter().all(has) {
                sum += value.parse::<f64>().unwrap_or(0.0);
            }
        }
        sum
    }

    /// Returns the directory that holds all of this node's files: `data`, `images`, `node.log` and `glimpse.toml`.
    pub fn folder(&self) -> &Path {
        self.setup.dir.path()
    }

    /// Returns the default store's directory.
    pub fn images(&self) -> PathBuf {
        self.folder().join("images")
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.folder().join("data")
    }

    /// Lists the files in the default store recursively, excluding quarantined objects.
    pub fn stored_files(&self) -> Vec<PathBuf> {
        files_below(&self.images(), false)
    }

    /// The quarantined objects in the default store and in staging.
    pub fn quarantined_files(&self) -> Vec<PathBuf> {
        [self.images(), self.data().join("staging")]
            .map(|folder| files_below(&folder, true))
            .concat()
    }

    /// Lists the files of a store that was added with [`Setup::more_stores`].
    pub fn files_of(&self, store: &str) -> Vec<PathBuf> {
        files_below(&self.folder().join(store), false)
    }

    /// Lists the files in staging, excluding the progress records of resumable uploads.
    pub fn staged_files(&self) -> Vec<PathBuf> {
        let mut files = files_below(&self.data().join("staging"), false);
        files.retain(|file| file.extension().is_none_or(|kind| kind != "json"));
        files
    }

    /// Waits until the default store holds exactly `files` files, including leftovers.
    pub async fn keeps(&self, files: usize) {
        eventually(&format!("{files} files in the store"), async || {
            (self.stored_files().len() == files).then_some(())
        })
        .await;
    }

    /// Returns the node's process ID.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("a running node").id()
    }

    /// Resident anonymous memory in bytes.
    pub fn anonymous_memory(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()));
        let status = status.expect("/proc");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kib.expect("RssAnon") * 1024
    }

    /// Changes a configuration key for the next start.
    pub fn configure(&mut self, key: &str, value: impl Into<Value>) {
        self.setup.put(key, value.into());
    }

    /// Selects the `glimpse` binary for later starts. `None` selects the binary under test.
    pub fn runs(&mut self, binary: Option<&Path>) {
        self.setup.binary = binary.map(Path::to_owned);
    }

    /// Writes the current configuration to the node's configuration file, so that a reload picks it up.
    pub fn rewrite(&self) {
        let path = self.folder().join("glimpse.toml");
        write_config(&path, &self.setup, self.api, self.admin);
    }

    /// Runs `glimpse` with the given arguments and this node's configuration.
    pub async fn command(&self, words: &[&str]) -> Output {
        self.rewrite();
        let config = ["--config", "glimpse.toml"];
        glimpse(self.folder(), &[words, &config].concat(), &[]).await
    }

    /// Changes a key of the first store for the next start.
    pub fn configure_store(&mut self, key: &str, value: impl Into<Value>) {
        self.setup.put_store(key, value.into());
    }

    /// Restarts the node on its existing data and waits until it is ready.
    pub async fn restart(&mut self) {
        self.restart_until(200).await;
    }

    /// Restarts the node on its existing data and waits until `/ready` returns the given status.
    pub async fn restart_until(&mut self, status: u16) {
        let deadline = Instant::now() + PATIENCE;
        self.spawn();
        let admin = self.admin();
        loop {
            if let Some(child) = &mut self.process
                && let Ok(Some(status)) = child.try_wait()
            {
                panic!("the node ended at start with {status}:\n{}", self.log());
            }
            let ready = admin.call("GET", "/ready").attempt().await;
            if ready.is_ok_and(|answer| answer.status == status) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "/ready did not become {status}:\n{}",
                self.log()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts the node and kills it after the given time, however far its startup has progressed.
    pub async fn restart_cut_short(&mut self, after: Duration) {
        self.spawn();
        sleep(after).await;
        self.kill();
    }

    /// Kills the node with `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.process.take() {
            child.kill().expect("kill");
            child.wait().expect("wait");
        }
    }

    /// Sends SIGTERM and does not wait.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends a signal to the node's process.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid())
            .ok()
            .and_then(Pid::from_raw)
            .expect("a pid");
        kill_process(pid, signal).expect("kill");
    }

    /// Sends `SIGTERM`, waits for the node to exit and returns its exit status.
    pub async fn stop(&mut self) -> ExitStatus {
        self.terminate();
        self.wait_for_exit().await
    }

    /// Waits for the process to exit on its own.
    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + PATIENCE;
        loop {
            // The child stays in `self` while it runs, so that `drop` kills it if this future is cancelled.
            let child = self.process.as_mut().expect("a started node");
            if let Some(status) = child.try_wait().expect("wait") {
                self.process = None;
                return status;
            }
            assert!(
                Instant::now() < deadline,
                "the node did not end:\n{}",
                self.log()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.process
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Returns the node's output, accumulated across restarts.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits until the log contains `text`. Log lines are written slightly after the events they describe.
    pub async fn logs(&self, text: &str) {
        crate::eventually(text, async || self.log().contains(text).then_some(())).await;
    }

    /// Runs a second node on the same data directory with different ports, and returns its exit code and output.
    pub async fn start_second(&self) -> (Option<i32>, String) {
        let path = self.folder().join("second.toml");
        let log = self.folder().join("second.log");
        write_config(&path, &self.setup, free_port(), free_port());
        let child = command(&self.setup, &path, &log)
            .spawn()
            .expect("the node starts");
        let mut second = ChildGuard(child);
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(status) = second.0.try_wait().expect("wait") {
                return (
                    status.code(),
                    std::fs::read_to_string(&log).unwrap_or_default(),
                );
            }
            assert!(
                Instant::now() < deadline,
                "a second node runs on the same data"
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts the node without waiting for it to become ready.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the node is still running");
        let path = self.folder().join("glimpse.toml");
        write_config(&path, &self.setup, self.api, self.admin);
        let child = command(&self.setup, &path, &self.log_path()).spawn();
        self.process = Some(child.expect("the node starts"));
    }

    fn log_path(&self) -> PathBuf {
        self.folder().join("node.log")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let ended = self.process.as_mut().map(Child::try_wait);
        self.kill();
        if std::thread::panicking() {
            match ended {
                Some(Ok(Some(status))) => eprintln!("--- the node had ended by itself: {status}"),
                Some(_) => eprintln!("--- the node was still running"),
                None => eprintln!("--- the node was stopped, or never started"),
            }
            let log = self.log();
            let from = log.len().saturating_sub(16 * 1024);
            let from = (from..log.len())
                .find(|at| log.is_char_boundary(*at))
                .unwrap_or(0);
            eprintln!("--- last lines of the node's log\n{}\n---", &log[from..]);
        }
    }
}

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Polls `check` until it returns `Some`. On timeout, fails the test with `what` in the message.
pub async fn eventually<T, F, C>(what: &str, mut check: C) -> T
where
    C: FnMut() -> F,
    F: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "did not come to pass within {PATIENCE:?}: {what}"
        );
        sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) fn binary() -> PathBuf {
    let Some(path) = std::env::var_os("GLIMPSE_BIN") else {
        panic!(
            "GLIMPSE_BIN is not set: it names the glimpse binary under test. \
             Run `cargo xtask test --stage api`, or build the node and set it."
        );
    };
    let path = PathBuf::from(path);
    assert!(
        path.is_file(),
        "GLIMPSE_BIN names {}, which is no file",
        path.display()
    );
    path
}

/// Builds the command that runs a node. The node stays in the test's process group, so that a Ctrl-C or timeout that
/// kills the test also kills the node.
fn command(setup: &Setup, config: &Path, log: &Path) -> Command {
    let output: File = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .expect("a log");
    let mut words = setup.program.clone();
    let program = setup.binary.clone().unwrap_or_else(binary);
    words.push(program.to_string_lossy().into_owned());
    let mut command = clean(Command::new(&words[0]));
    command
        .args(&words[1..])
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

/// Removes `GLIMPSE_*` and `OS_*` variables from a command's environment. `glimpse` would reject the harness's
/// variables as unknown configuration overrides, and would use OpenStack credentials to log in to a real cloud.
pub(crate) fn clean(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("GLIMPSE_") || text.starts_with("OS_") {
            command.env_remove(name);
        }
    }
    command
}

fn write_config(path: &Path, setup: &Setup, api: u16, admin: u16) {
    let mut config = setup.config.clone();
    let mut defaults = vec![
        ("api", "listen", format!("127.0.0.1:{api}")),
        ("admin", "listen", format!("127.0.0.1:{admin}")),
        // A long timeout keeps the node from closing an idle connection just as a client reuses it.
        ("limits", "header_timeout", "5m".to_owned()),
    ];
    // Disable load shedding, so that downloads are not rejected when other tests keep the machine busy. Older versions
    // lack this key.
    if setup.binary.is_none() {
        defaults.push(("limits", "max_lateness", "0s".to_owned()));
    }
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

fn files_below(folder: &Path, are_quarantined: bool) -> Vec<PathBuf> {
    let mut files = Vec::new();
    collect_files(folder, &mut files);
    files.retain(|file| file.to_string_lossy().contains("-quarantine-") == are_quarantined);
    files
}

fn collect_files(folder: &Path, files: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(folder) else {
        return;
    };
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect_files(&path, files)
        } else if entry.file_name() != MARKER {
            files.push(path)
        }
    }
}
