//! HTTP origin servers that serve a temporary directory: nginx, if it is installed, and a server that fails on purpose.

mod faulty;

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;

use self::faulty::{Counters, FaultyServer};
use crate::free_port;

/// The origin servers for one directory. They stop when this value is dropped.
pub struct Origin {
    folder: TempDir,
    faulty: FaultyServer,
    nginx: Option<(Child, u16)>,
}

impl Origin {
    /// Starts the servers.
    pub async fn start() -> Self {
        let folder = tempfile::Builder::new().prefix("glimpse-origin-").tempdir();
        let folder = folder.expect("a folder");
        let files = folder.path().join("www");
        std::fs::create_dir(&files).expect("a folder");
        let faulty = FaultyServer::start(files);
        let nginx = start_nginx(folder.path()).await;
        Self {
            folder,
            faulty,
            nginx,
        }
    }

    /// Writes a file into the served directory.
    pub fn put(&self, name: &str, data: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), data).expect("a file");
    }

    /// Removes a file from the served directory.
    pub fn remove(&self, name: &str) {
        std::fs::remove_file(self.path(name)).expect("a file");
    }

    /// Returns the local path of a served file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("www").join(name)
    }

    /// Returns a URL that serves the file without faults.
    pub fn url(&self, name: &str) -> String {
        match &self.nginx {
            Some((_, port)) => format!("http://127.0.0.1:{port}/{name}"),
            None => self.faulty_url("ok", name),
        }
    }

    /// The file's URL at the faulty server. `faulty.rs` lists the faults.
    pub fn faulty_url(&self, fault: &str, name: &str) -> String {
        format!("http://127.0.0.1:{}/{fault}/{name}", self.faulty.port)
    }

    /// Returns the number of body bytes that the faulty server has sent.
    pub fn bytes_sent(&self) -> usize {
        self.faulty.counters().sent_bytes
    }

    /// Makes the faulty server forget all requests so far, such as those that inspected a new location.
    pub fn reset_counters(&self) {
        *self.faulty.counters() = Counters::default();
    }

    /// The highest number of downloads that were in a `delay` at once.
    pub fn max_concurrent_delayed(&self) -> usize {
        self.faulty.counters().max_delayed
    }

    /// The target of each request to the faulty server.
    pub fn request_targets(&self) -> Vec<String> {
        self.faulty.counters().targets.clone()
    }
}

impl Drop for Origin {
    fn drop(&mut self) {
        if let Some((nginx, _)) = &mut self.nginx {
            nginx.kill().ok();
            nginx.wait().ok();
        }
    }
}

/// Starts nginx and returns its process and port, or `None` if nginx is not installed.
async fn start_nginx(folder: &Path) -> Option<(Child, u16)> {
    let port = free_port();
    let root = folder.display();
    let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {root}/tmp;"))
        .concat();
    // Run nginx as a single process, so that killing it leaves no workers behind.
    let config = format!(
        "daemon off; master_process off; pid {root}/nginx.pid; error_log {root}/error.log;
         events {{ worker_connections 256; }}
         http {{ access_log off; default_type application/octet-stream; {temporary}
           server {{ listen 127.0.0.1:{port}; root {root}/www; }} }}"
    );
    let path = folder.join("nginx.conf");
    std::fs::write(&path, config).expect("a file");
    let mut child = Command::new("nginx")
        .arg("-c")
        .arg(&path)
        .args(["-e", "/dev/null"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    let deadline = Instant::now() + Duration::from_secs(10);
    while tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .is_err()
    {
        let ended = child.try_wait().expect("its status");
        assert!(
            ended.is_none() && Instant::now() < deadline,
            "nginx does not start"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Some((child, port))
}
