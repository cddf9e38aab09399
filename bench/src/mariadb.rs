//! Runs a MariaDB server from Debian's packages, configured for durable commits.

use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::Result;

use crate::process::{self, Process};

/// A running MariaDB server.
pub(crate) struct MariaDb {
    pub(crate) process: Process,
    pub(crate) port: u16,
}

impl MariaDb {
    pub(crate) fn install() -> Result<()> {
        process::install("mariadbd", &["mariadb-server"])
    }

    /// Starts a server with an empty database named `glance`. `pool` is the size of the InnoDB buffer pool.
    pub(crate) fn start(dir: &Path, pool: &str) -> Result<Self> {
        Self::install()?;
        let data = dir.join("database");
        let port = process::free_port()?;
        let socket = std::env::temp_dir().join(format!("glimpse-bench-{port}.sock"));
        process::run(
            Command::new("mariadb-install-db")
                .args([
                    "--no-defaults",
                    "--user=root",
                    "--auth-root-authentication-method=normal",
                    "--skip-test-db",
                ])
                .arg(format!("--datadir={}", data.display())),
        )?;
        let mut command = Command::new("mariadbd");
        command
            .args([
                "--no-defaults",
                "--user=root",
                "--bind-address=127.0.0.1",
                "--max-connections=300",
            ])
            .arg("--innodb-flush-log-at-trx-commit=1")
            .arg(format!("--innodb-buffer-pool-size={pool}"))
            .arg(format!("--port={port}"))
            .arg(format!("--datadir={}", data.display()))
            .arg(format!("--socket={}", socket.display()))
            .arg(format!("--pid-file={}", dir.join("database.pid").display()));
        let mut process = Process::start(command, &dir.join("database.log"))?;
        process.wait_port(port, Duration::from_secs(30))?;
        let sql = "create database glance character set utf8mb4; create user 'glance'@'%' identified by 'glance'; create user 'glance'@'localhost' identified by 'glance'; grant all on glance.* to 'glance'@'%'; grant all on glance.* to 'glance'@'localhost';";
        process::run(
            Command::new("mariadb")
                .args(["--no-defaults", "-u", "root", "-S"])
                .arg(&socket)
                .args(["-e", sql]),
        )?;
        Ok(Self { process, port })
    }

    pub(crate) fn url(&self) -> String {
        format!("mysql://glance:glance@127.0.0.1:{}/glance", self.port)
    }

    /// Runs SQL statements and returns their output.
    pub(crate) fn sql(&self, statements: &str) -> Result<String> {
        process::output(self.client("mariadb").args(["-N", "-e", statements]))
    }

    /// Dumps the whole database and discards the output, so that every row is read.
    pub(crate) fn dump(&self) -> Result<()> {
        process::run(
            self.client("mariadb-dump")
                .arg("--single-transaction")
                .stdout(Stdio::null()),
        )
    }

    fn client(&self, program: &str) -> Command {
        let mut client = Command::new(program);
        client.args(["--no-defaults", "-uglance", "-pglance", "-h127.0.0.1"]);
        client.arg(format!("-P{}", self.port)).arg("glance");
        client
    }
}
