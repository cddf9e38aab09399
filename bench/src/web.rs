//! The baseline HTTP servers for the serving benchmarks. Each has one worker, since a pinned run has one CPU.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::{
    api::Api,
    process::{self, Process},
};

/// A running HTTP server.
pub(crate) struct HttpServer {
    pub(crate) process: Process,
    pub(crate) api: Api,
    /// The access log, which has one line per response with the size of its body. Only an origin writes it.
    log: PathBuf,
}

impl HttpServer {
    /// Starts nginx serving the files in `root` with `sendfile`.
    pub(crate) fn nginx(dir: &Path, root: &Path) -> Result<Self> {
        let server = format!("sendfile on; root {};", root.display());
        start_nginx(dir, "nginx", "", &server)
    }

    /// Starts nginx serving the files in `root` over TLS 1.3, with the certificate and key in the given PEM files.
    pub(crate) fn nginx_tls(dir: &Path, root: &Path, cert: &Path, key: &Path) -> Result<Self> {
        let server = format!(
            "sendfile on; root {root:?}; ssl_certificate {cert:?}; ssl_certificate_key {key:?}; ssl_protocols TLSv1.3;"
        );
        start_nginx(dir, "nginx-tls", "ssl", &server)
    }

    /// Starts nginx as an origin that logs the bytes it sends.
    pub(crate) fn origin(dir: &Path, root: &Path) -> Result<Self> {
        let log = sent_bytes_log(dir, "origin");
        let server = format!("sendfile on; root {root:?}; access_log {log:?} bytes;");
        start_nginx(dir, "origin", "", &server)
    }

    /// Starts lighttpd serving the files in `root`.
    pub(crate) fn lighttpd(dir: &Path, root: &Path) -> Result<Self> {
        process::install("lighttpd", &["lighttpd"])?;
        let port = process::free_port()?;
        let config = dir.join("lighttpd.conf");
        let text = format!(
            "server.port = {port}\nserver.bind = \"127.0.0.1\"\nserver.document-root = {root:?}
server.network-backend = \"sendfile\"\nserver.max-keep-alive-requests = 1000000000
server.feature-flags = (\"server.h2proto\" => \"disable\")\nmimetype.assign = (\"\" => \"application/octet-stream\")\n"
        );
        fs::write(&config, text)?;
        let mut command = Command::new("lighttpd");
        command.arg("-D").arg("-f").arg(&config);
        start(dir, "lighttpd", command, port)
    }

    /// Returns the body bytes that the server has sent since it started. Fails unless the server is an origin.
    pub(crate) fn bytes_sent(&self) -> Result<u64> {
        let log = fs::read_to_string(&self.log).context("only an origin counts")?;
        let bytes = log.lines().map(str::parse::<u64>);
        Ok(bytes.sum::<Result<u64, _>>()?)
    }
}

fn sent_bytes_log(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("sent")
}

/// Installs nginx if it is missing.
pub(crate) fn install_nginx() -> Result<()> {
    process::install("nginx", &["nginx-light"])
}

/// Starts nginx with `listen` as extra parameters of that directive, and `server` as extra directives.
fn start_nginx(dir: &Path, name: &str, listen: &str, server: &str) -> Result<HttpServer> {
    install_nginx()?;
    let own = dir.join(name);
    let _ = fs::remove_dir_all(&own);
    fs::create_dir_all(&own)?;
    let port = process::free_port()?;
    let d = own.display();
    let config = format!(
        "user root; worker_processes 1; daemon off; pid {d}/pid; error_log {d}/error.log;
events {{ worker_connections 4096; }}
http {{ access_log off; tcp_nopush on; default_type application/octet-stream; keepalive_requests 1000000000;
  log_format bytes '$body_bytes_sent';
  client_body_temp_path {d}/t1; proxy_temp_path {d}/t2; fastcgi_temp_path {d}/t3; uwsgi_temp_path {d}/t4; scgi_temp_path {d}/t5;
  server {{ listen 127.0.0.1:{port} {listen}; {server} }} }}\n"
    );
    let file = own.join("nginx.conf");
    fs::write(&file, config)?;
    let mut command = Command::new("nginx");
    command.arg("-e").arg(own.join("error.log"));
    command.arg("-c").arg(&file);
    start(dir, name, command, port)
}

fn start(dir: &Path, name: &str, command: Command, port: u16) -> Result<HttpServer> {
    let mut process = Process::start(command, &dir.join(format!("{name}.log")))?;
    process.wait_port(port, Duration::from_secs(10))?;
    Ok(HttpServer {
        process,
        api: Api::from_port(port),
        log: sent_bytes_log(dir, name),
    })
}
