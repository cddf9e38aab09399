//! Test databases for nodes: SQLite files and real MariaDB servers.
//!
//! Tests run their own SQL through the `sqlite3` and `mariadb` command-line clients.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    executable::{binary, clean_environment},
    ports::free_ports,
};

/// An initially empty database that is deleted when dropped.
pub struct Database(DatabaseBackend);

enum DatabaseBackend {
    Sqlite(TempDir),
    /// The database name and the ports of the servers that host it.
    MySql(String, Vec<u16>),
}

impl Database {
    /// Returns a SQLite database in a temporary directory. The file does not exist yet.
    pub fn sqlite() -> Self {
        Self::sqlite_in(&std::env::temp_dir())
    }

    /// Returns a SQLite database in a temporary directory under `folder`. The file does not exist yet.
    pub fn sqlite_in(folder: &Path) -> Self {
        Self(DatabaseBackend::Sqlite(
            TempDir::new_in(folder).expect("a folder"),
        ))
    }

    /// Creates a database on the test stage's MariaDB servers, whose ports are listed in `MARIADB_PORTS`.
    pub fn mysql() -> Self {
        let ports = std::env::var("MARIADB_PORTS").expect("MARIADB_PORTS is set");
        Self::from_ports(
            ports
                .split(' ')
                .map(|port| port.parse().expect("a port"))
                .collect(),
        )
    }

    fn from_ports(ports: Vec<u16>) -> Self {
        Self::from_name(format!("image_{:016x}", rand::random::<u64>()), ports)
    }

    fn from_name(name: String, ports: Vec<u16>) -> Self {
        run(
            &mut mysql_client_command("mariadb", ports[0]),
            &format!("CREATE DATABASE {name}"),
        );
        // Wait until the other Galera nodes have replicated the new database.
        for port in &ports[1..] {
            run(
                &mut mysql_client_command("mariadb", *port),
                "SET wsrep_sync_wait = 1; SELECT 1",
            );
        }
        Self(DatabaseBackend::MySql(name, ports))
    }

    /// Returns the value of `registry.type` for this database.
    pub fn kind(&self) -> &'static str {
        match self.0 {
            DatabaseBackend::Sqlite(_) => "sqlite",
            DatabaseBackend::MySql(..) => "mysql",
        }
    }

    /// Returns a connection URL that both Glance and a node accept. If there are several servers, picks one at random.
    pub fn url(&self) -> String {
        match &self.0 {
            DatabaseBackend::Sqlite(_) => format!("sqlite:///{}", self.file().display()),
            DatabaseBackend::MySql(_, ports) => {
                self.url_at(ports[rand::random_range(0..ports.len())])
            }
        }
    }

    /// Returns the URL for connecting to this MySQL database through the given port.
    pub fn url_at(&self, port: u16) -> String {
        format!(
            "mysql+pymysql://image:imagepass@127.0.0.1:{port}/{}",
            self.server().0
        )
    }

    /// Returns the ports of the servers that host this database.
    pub fn ports(&self) -> &[u16] {
        self.server().1
    }

    fn server(&self) -> (&str, &[u16]) {
        match &self.0 {
            DatabaseBackend::MySql(name, ports) => (name, ports),
            DatabaseBackend::Sqlite(_) => panic!("SQLite has no server"),
        }
    }

    fn file(&self) -> PathBuf {
        match &self.0 {
            DatabaseBackend::Sqlite(folder) => folder.path().join("glance.db"),
            DatabaseBackend::MySql(..) => panic!("MySQL has no file"),
        }
    }

    /// Runs `glimpse registry migrate` on the database and returns it.
    pub fn migrated(self) -> Self {
        let mut migrate = clean_environment(Command::new(binary()));
        migrate
            .args(["registry", "migrate"])
            .env("GLIMPSE_REGISTRY__TYPE", self.kind())
            .env("GLIMPSE_REGISTRY__URL", self.url());
        run(&mut migrate, "");
        self
    }

    /// Runs SQL statements as an external client with full privileges. Returns one line per row, with `|` between
    /// values.
    pub fn sql(&self, statements: &str) -> String {
        let output = run(&mut self.sql_shell_command(), statements);
        output.trim_end().replace('\t', "|")
    }

    /// Runs SQL statements that are expected to fail and returns the error message.
    pub fn sql_error(&self, statements: &str) -> String {
        let refusal = self.try_sql_error(statements);
        refusal.unwrap_or_else(|| panic!("not refused: {statements}"))
    }

    /// Runs SQL statements and returns the error message if they fail.
    pub fn try_sql_error(&self, statements: &str) -> Option<String> {
        let output = output(&mut self.sql_shell_command(), statements);
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Returns the command of a client with full privileges that reads statements from its standard input.
    pub fn sql_shell_command(&self) -> Command {
        match &self.0 {
            DatabaseBackend::Sqlite(_) => {
                let mut sqlite = Command::new("sqlite3");
                sqlite.args(["-bail", "-nullvalue", "NULL", "-cmd", ".timeout 60000"]);
                sqlite.arg(self.file());
                sqlite
            }
            DatabaseBackend::MySql(name, ports) => {
                let mut mariadb = mysql_client_command("mariadb", ports[0]);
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

    /// Kills the server on the given port with `SIGKILL`. The server is not restarted.
    pub fn kill_server(port: u16) {
        let file = run(
            mysql_client_command("mariadb", port).arg("-N"),
            "SELECT @@pid_file",
        );
        let pid = std::fs::read_to_string(file.trim())
            .ok()
            .and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?));
        kill_process(pid.expect("its pid"), Signal::KILL).expect("kill");
    }

    /// Returns an SQL dump of this MySQL database.
    pub fn dump(&self) -> String {
        self.dump_with(&[])
    }

    /// Returns an SQL dump of this MySQL database. `args` are further options of `mariadb-dump`, or the tables to dump.
    pub fn dump_with(&self, args: &[&str]) -> String {
        let (name, ports) = self.server();
        let mut dump = mysql_client_command("mariadb-dump", ports[0]);
        dump.args(["--single-transaction", "--hex-blob", name]);
        run(dump.args(args), "")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if let DatabaseBackend::MySql(name, ports) = &self.0 {
            let mut drop = mysql_client_command("mariadb", ports[0]);
            drop.args(["-e", &format!("DROP DATABASE {name}")]);
            // Ignore errors, because the server may have been killed.
            drop.output().ok();
        }
    }
}

fn mysql_client_command(program: &str, port: u16) -> Command {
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

/// Runs a command with the given input and returns its standard output. Panics if the command fails.
fn run(command: &mut Command, input: &str) -> String {
    let output = output(command, input);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {message}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn output(command: &mut Command, input: &str) -> std::process::Output {
    let pipe = Stdio::piped;
    let started = command.stdin(pipe()).stdout(pipe()).stderr(pipe()).spawn();
    let mut child = started.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // Ignore write errors. If the command has already failed, its output says why.
    (child
        .stdin
        .take()
        .expect("a pipe")
        .write_all(input.as_bytes()))
    .ok();
    child.wait_with_output().expect("its end")
}

/// A MariaDB server private to one test, run by `tests/servers/mariadb.sh`. It stops when dropped or when the test
/// process exits.
pub struct MariaDb {
    script: Child,
    folder: TempDir,
    port: u16,
    extra_config: String,
}

impl MariaDb {
    /// Starts a server with the given extra lines in its `[mysqld]` section.
    pub fn start(more: &str) -> Self {
        Self::start_in(&std::env::temp_dir(), more)
    }

    /// Starts a server with its data under `folder` and the given extra lines in its `[mysqld]` section.
    pub fn start_in(folder: &Path, more: &str) -> Self {
        let folder = TempDir::new_in(folder).expect("a folder");
        let port = free_ports(1);
        let mut serve = server_script_command("serve", folder.path(), port, more);
        let mut script = serve
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("bash");
        let reported = std::io::read_to_string(script.stdout.take().expect("a pipe"));
        assert!(
            reported.is_ok_and(|reported| !reported.is_empty()),
            "MariaDB has not started"
        );
        Self {
            script,
            folder,
            port,
            extra_config: more.to_owned(),
        }
    }

    /// Creates an empty database on this server.
    pub fn create_database(&self) -> Database {
        Database::from_ports(vec![self.port])
    }

    /// Creates an empty database on this server with the same name as `other`, which is on another server.
    pub fn database_named_like(&self, other: &Database) -> Database {
        Database::from_name(other.server().0.to_owned(), vec![self.port])
    }

    fn pid(&self) -> Pid {
        let reported = std::fs::read_to_string(self.folder.path().join("mariadb/run/node0.pid"));
        let pid = reported
            .ok()
            .and_then(|reported| Pid::from_raw(reported.split(' ').next()?.parse().ok()?));
        pid.expect("its pid")
    }

    fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("kill");
    }

    /// Copies the files of the running server, as a power cut would leave them now.
    pub fn save_files(&self) {
        self.signal(Signal::STOP);
        let mut copy = Command::new("cp");
        copy.args(["-a", "mariadb/node0", "saved"]);
        run(copy.current_dir(self.folder.path()), "");
        self.signal(Signal::CONT);
    }

    /// Kills the server, and drops all that it has written since [`Self::save_files`].
    pub async fn kill_and_lose_later_writes(&self) {
        self.kill().await;
        let (folder, data) = (self.folder.path(), "mariadb/node0");
        std::fs::rename(folder.join(data), folder.join("lost")).expect("the server's files");
        std::fs::rename(folder.join("saved"), folder.join(data)).expect("the saved files");
    }

    /// Kills the server with `SIGKILL` and waits until it has exited and its port is closed.
    pub async fn kill(&self) {
        self.signal(Signal::KILL);
        // The port closes first, and the script would not restart a server that it still finds running.
        let status_file = format!("/proc/{}/status", self.pid().as_raw_nonzero());
        let is_gone = || {
            let status = std::fs::read_to_string(&status_file).ok();
            status.is_none_or(|status| status.contains("(zombie)"))
                && std::net::TcpStream::connect(("127.0.0.1", self.port)).is_err()
        };
        crate::eventually("the end of MariaDB", async || is_gone().then_some(())).await;
    }

    /// Restarts the server on its existing data and waits until it responds.
    pub async fn restart(&self) {
        let up = server_script_command("up", self.folder.path(), self.port, &self.extra_config);
        let status = tokio::process::Command::from(up).status().await;
        assert!(status.expect("bash").success(), "MariaDB has not started");
    }
}

fn server_script_command(action: &str, folder: &Path, port: u16, more: &str) -> Command {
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
        // `wait` closes the script's standard input, which tells the script to stop.
        self.script.wait().ok();
    }
}
