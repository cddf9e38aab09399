//! Databases for nodes: files of SQLite, and a real MariaDB. What a test says to them goes through their own clients.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    node::{binary, clean},
    ports::free_ports,
};

/// An empty database; gone when dropped.
pub struct Database(Place);

enum Place {
    Sqlite(TempDir),
    /// Its name, on the servers at these ports.
    MySql(String, Vec<u16>),
}

impl Database {
    /// A file that is not there yet.
    pub fn sqlite() -> Self {
        Self::sqlite_in(&std::env::temp_dir())
    }

    /// The same below that folder.
    pub fn sqlite_in(folder: &Path) -> Self {
        Self(Place::Sqlite(TempDir::new_in(folder).expect("a folder")))
    }

    /// One on the servers of the stage, which `MARIADB_PORTS` names.
    pub fn mysql() -> Self {
        let ports = std::env::var("MARIADB_PORTS").expect("MARIADB_PORTS is set");
        Self::at(
            ports
                .split(' ')
                .map(|port| port.parse().expect("a port"))
                .collect(),
        )
    }

    fn at(ports: Vec<u16>) -> Self {
        Self::named(format!("image_{:016x}", rand::random::<u64>()), ports)
    }

    fn named(name: String, ports: Vec<u16>) -> Self {
        run(
            &mut client("mariadb", ports[0]),
            &format!("CREATE DATABASE {name}"),
        );
        // The other servers of a Galera have it a moment later.
        for port in &ports[1..] {
            run(
                &mut client("mariadb", *port),
                "SET wsrep_sync_wait = 1; SELECT 1",
            );
        }
        Self(Place::MySql(name, ports))
    }

    /// `registry.type`
    pub fn kind(&self) -> &'static str {
        match self.0 {
            Place::Sqlite(_) => "sqlite",
            Place::MySql(..) => "mysql",
        }
    }

    /// As Glance and a node take it; of any of its servers.
    pub fn url(&self) -> String {
        match &self.0 {
            Place::Sqlite(_) => format!("sqlite:///{}", self.file().display()),
            Place::MySql(_, ports) => self.url_at(ports[rand::random_range(0..ports.len())]),
        }
    }

    /// The same of what listens at that port.
    pub fn url_at(&self, port: u16) -> String {
        format!(
            "mysql+pymysql://image:imagepass@127.0.0.1:{port}/{}",
            self.server().0
        )
    }

    /// Of its servers.
    pub fn ports(&self) -> &[u16] {
        self.server().1
    }

    fn server(&self) -> (&str, &[u16]) {
        match &self.0 {
            Place::MySql(name, ports) => (name, ports),
            Place::Sqlite(_) => panic!("SQLite has no server"),
        }
    }

    fn file(&self) -> PathBuf {
        match &self.0 {
            Place::Sqlite(folder) => folder.path().join("glance.db"),
            Place::MySql(..) => panic!("MySQL has no file"),
        }
    }

    /// After `glimpse registry migrate`.
    pub fn migrated(self) -> Self {
        let mut migrate = clean(Command::new(binary()));
        migrate
            .args(["registry", "migrate"])
            .env("GLIMPSE_REGISTRY__TYPE", self.kind())
            .env("GLIMPSE_REGISTRY__URL", self.url());
        run(&mut migrate, "");
        self
    }

    /// Runs statements as somebody else, with all rights. Gives rows as lines, with `|` between their values.
    pub fn sql(&self, statements: &str) -> String {
        let said = run(&mut self.shell(), statements);
        said.trim_end().replace('\t', "|")
    }

    /// The same of statements that have to fail; why they have.
    pub fn refusal(&self, statements: &str) -> String {
        let refusal = self.refusal_if_any(statements);
        refusal.unwrap_or_else(|| panic!("not refused: {statements}"))
    }

    /// The same of statements that may fail.
    pub fn refusal_if_any(&self, statements: &str) -> Option<String> {
        let output = output(&mut self.shell(), statements);
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    fn shell(&self) -> Command {
        match &self.0 {
            Place::Sqlite(_) => {
                let mut sqlite = Command::new("sqlite3");
                sqlite.args(["-bail", "-nullvalue", "NULL", "-cmd", ".timeout 60000"]);
                sqlite.arg(self.file());
                sqlite
            }
            Place::MySql(name, ports) => {
                let mut mariadb = client("mariadb", ports[0]);
                mariadb.args([
                    "-N",
                    "-B",
                    "--binary-mode",
                    "--init-command=SET wsrep_sync_wait = IF(@@wsrep_on, 1, 0)",
                    name,
                ]);
                mariadb
            }
        }
    }

    /// kill -9 of the server at a port, for good.
    pub fn kill_server(port: u16) {
        let file = run(client("mariadb", port).arg("-N"), "SELECT @@pid_file");
        let pid = std::fs::read_to_string(file.trim())
            .ok()
            .and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?));
        kill_process(pid.expect("its pid"), Signal::KILL).expect("kill");
    }

    /// Statements that make a database on a server what this one is now.
    pub fn dump(&self) -> String {
        let (name, ports) = self.server();
        let mut dump = client("mariadb-dump", ports[0]);
        run(dump.args(["--single-transaction", "--hex-blob", name]), "")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let Place::MySql(name, ports) = &self.0 {
            let mut drop = client("mariadb", ports[0]);
            drop.args(["-e", &format!("DROP DATABASE {name}")]);
            // Its server may be gone.
            drop.output().ok();
        }
    }
}

fn client(program: &str, port: u16) -> Command {
    let mut command = Command::new(program);
    command.args([
        "--no-defaults",
        "--default-character-set=utf8mb4",
        "-uroot",
        "-h127.0.0.1",
        &format!("-P{port}"),
    ]);
    command
}

/// What it prints, given that input.
fn run(command: &mut Command, input: &str) -> String {
    let output = output(command, input);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {said}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn output(command: &mut Command, input: &str) -> std::process::Output {
    let pipe = Stdio::piped;
    let started = command.stdin(pipe()).stdout(pipe()).stderr(pipe()).spawn();
    let mut child = started.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // One that has failed says why.
    (child
        .stdin
        .take()
        .expect("a pipe")
        .write_all(input.as_bytes()))
    .ok();
    child.wait_with_output().expect("its end")
}

/// A MariaDB of one test's own, by `tests/servers/mariadb.sh`; gone when dropped, and with the test's process.
pub struct MariaDb {
    script: Child,
    folder: TempDir,
    port: u16,
    more: String,
}

impl MariaDb {
    /// With these further lines of `[mysqld]`.
    pub fn start(more: &str) -> Self {
        Self::start_in(&std::env::temp_dir(), more)
    }

    /// The same with its data below that folder.
    pub fn start_in(folder: &Path, more: &str) -> Self {
        let (folder, port) = (TempDir::new_in(folder).expect("a folder"), free_ports(1));
        let mut serve = script("serve", folder.path(), port, more);
        let mut script = serve
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("bash");
        let told = std::io::read_to_string(script.stdout.take().expect("a pipe"));
        assert!(
            told.is_ok_and(|told| !told.is_empty()),
            "MariaDB has not started"
        );
        Self {
            script,
            folder,
            port,
            more: more.to_owned(),
        }
    }

    /// An empty one there.
    pub fn database(&self) -> Database {
        Database::at(vec![self.port])
    }

    /// The same with the name of one on another server.
    pub fn namesake_of(&self, other: &Database) -> Database {
        Database::named(other.server().0.to_owned(), vec![self.port])
    }

    /// kill -9, and waits until it listens no more.
    pub async fn kill(&self) {
        let told = std::fs::read_to_string(self.folder.path().join("mariadb/run/node0.pid"));
        let pid = told
            .ok()
            .and_then(|told| Pid::from_raw(told.split(' ').next()?.parse().ok()?));
        kill_process(pid.expect("its pid"), Signal::KILL).expect("kill");
        let is_gone = || std::net::TcpStream::connect(("127.0.0.1", self.port)).is_err();
        crate::eventually("the end of MariaDB", async || is_gone().then_some(())).await;
    }

    /// Starts it again on its data, and waits until it answers.
    pub async fn restart(&self) {
        let up = script("up", self.folder.path(), self.port, &self.more);
        let status = tokio::process::Command::from(up).status().await;
        assert!(status.expect("bash").success(), "MariaDB has not started");
    }
}

fn script(action: &str, folder: &Path, port: u16, more: &str) -> Command {
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("servers/mariadb.sh"));
    script
        .arg(action)
        .env("SERVERS_DIR", folder)
        .env("MARIADB_PORT", port.to_string())
        .env("MARIADB_NODES", "1")
        .env("MARIADB_MORE", more);
    script
}

impl Drop for MariaDb {
    fn drop(&mut self) {
        // Waiting ends its input.
        self.script.wait().ok();
    }
}
