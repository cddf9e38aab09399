//! The baseline for the API benchmarks: Glance from PyPI, running under uWSGI (two processes with four threads each) on
//! MariaDB. By default it uses the pipeline without authentication.

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::Duration,
};

use anyhow::Result;

use crate::{
    api::Api,
    harness::wait_for_interrupt,
    mariadb::MariaDb,
    process::{self, Process},
};

const PACKAGES: [&str; 6] = [
    "glance==33.0.0",
    "glance_store==5.7.0",
    "uwsgi",
    "pymysql",
    "python-memcached",
    "setuptools",
];

/// The name of Glance's Python virtual environment.
pub(crate) const VENV: &str = "venv-reference";
/// A policy that treats every caller as an admin.
pub(crate) const ALL_ADMINS: &str = "\"context_is_admin\": \"@\"\n";

/// A running Glance service and its database.
pub(crate) struct Glance {
    pub(crate) process: Process,
    pub(crate) api: Api,
    pub(crate) database: MariaDb,
    /// The directory of the file store `local`.
    pub(crate) store_dir: PathBuf,
}

/// Runs a shell command while Glance is running, and returns the command's exit code.
#[tokio::main]
pub(crate) async fn run_with_glance(dir: &Path, command: &str) -> Result<ExitCode> {
    std::fs::create_dir_all(dir)?;
    let reference = Glance::start(&dir.canonicalize()?)?;
    let options = format!(
        "--endpoint http://127.0.0.1:{} --pid {} --pid {}",
        reference.api.port,
        reference.process.pid(),
        reference.database.process.pid()
    );
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", command]).env("REFERENCE", options);
    let code = tokio::select! {
        status = shell.kill_on_drop(true).status() => status?.code(),
        () = wait_for_interrupt() => None,
    };
    let code = code.and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(1)))
}

impl Glance {
    /// Installs Glance and its database if necessary, and starts them with fresh state and no authentication.
    pub(crate) fn start(dir: &Path) -> Result<Self> {
        Self::start_with(dir, "", ALL_ADMINS)
    }

    /// Starts Glance and its database with fresh state, the given policy, and `settings` appended to Glance's
    /// configuration file.
    pub(crate) fn start_with(dir: &Path, settings: &str, policy: &str) -> Result<Self> {
        MariaDb::install()?;
        let venv = process::ensure_venv(dir, VENV, "glance-manage", &PACKAGES)?;
        let bin = venv.join("bin");
        let dir = dir.join("reference");
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(dir.join("etc"))?;
        let database = MariaDb::start(&dir, "128M")?;
        let database_port = database.port;
        let port = process::free_port()?;
        let d = dir.display();
        std::fs::write(
            dir.join("etc/glance-api.conf"),
            format!(
                "[DEFAULT]\nlog_file = {d}/glance.log\nenabled_backends = local:file\n
[database]\nconnection = mysql+pymysql://glance:glance@127.0.0.1:{database_port}/glance?charset=utf8mb4
[glance_store]\ndefault_backend = local\n[local]\nfilesystem_store_datadir = {d}/images
[os_glance_staging_store]\nfilesystem_store_datadir = {d}/staging\n[os_glance_tasks_store]\nfilesystem_store_datadir = {d}/tasks\n
[wsgi]\npython_interpreter = {}\n[oslo_policy]\npolicy_file = {d}/etc/policy.yaml\n[oslo_concurrency]\nlock_path = {d}/lock\n{settings}",
                bin.join("python").display()
            ),
        )?;
        std::fs::write(dir.join("etc/policy.yaml"), policy)?;
        std::fs::copy(
            venv.join("etc/glance/glance-api-paste.ini"),
            dir.join("etc/glance-api-paste.ini"),
        )?;
        process::run(
            Command::new(bin.join("glance-manage"))
                .arg("--config-file")
                .arg(dir.join("etc/glance-api.conf"))
                .arg("db_sync"),
        )?;
        let mut command = Command::new(bin.join("uwsgi"));
        command
            .env("OS_GLANCE_CONFIG_DIR", dir.join("etc"))
            .arg("--http")
            .arg(format!("127.0.0.1:{port}"))
            .args([
                "--http-chunked-input",
                "--http-auto-chunked",
                "--http-raw-body",
                "--http-timeout",
                "600",
            ])
            .args([
                "--module",
                "glance.wsgi.api:application",
                "--master",
                "--die-on-term",
                "--processes",
                "2",
                "--threads",
                "4",
            ])
            .args([
                "--enable-threads",
                "--lazy-apps",
                "--need-app",
                "--thunder-lock",
                "--buffer-size",
                "65535",
            ])
            .args([
                "--add-header",
                "Connection: close",
                "--disable-logging",
                "--virtualenv",
            ])
            .arg(&venv);
        let mut process = Process::start(command, &dir.join("uwsgi.log"))?;
        process.wait_port(port, Duration::from_secs(60))?;
        let api = Api::from_port(port);
        let end = std::time::Instant::now() + Duration::from_secs(60);
        while api.get("/versions").is_err() && std::time::Instant::now() < end {
            std::thread::sleep(Duration::from_millis(200));
        }
        api.get("/versions")?;
        Ok(Self {
            process,
            api,
            database,
            store_dir: dir.join("images"),
        })
    }
}
