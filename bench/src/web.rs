//! The peers for serving: servers of the files of a folder, and caches before an origin. Each has one worker,
//! for the one CPU of a pinned run.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::{
    api::Api,
    process::{self, Process},
};

/// Bytes a second.
const SLOW: u32 = 200_000_000;

/// The size of nginx's slices, and that which has it keep objects whole.
pub(crate) const SLICE: &str = "4m";
pub(crate) const NO_SLICES: &str = "0";

/// Has nginx ask the upstream `o` over connections that it keeps.
const PASS: &str = "proxy_http_version 1.1; proxy_set_header Connection ''; proxy_pass http://o;";

/// A running server of the web.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) api: Api,
    /// One line for each answer: the bytes of its body.
    log: PathBuf,
}

impl Server {
    /// nginx over the files of a folder, which the kernel sends.
    pub(crate) fn nginx(dir: &Path, root: &Path) -> Result<Self> {
        let server = format!("sendfile on; root {};", root.display());
        start_nginx(dir, "nginx", &server, "")
    }

    /// The same, which reads them into buffers.
    pub(crate) fn nginx_buffered(dir: &Path, root: &Path) -> Result<Self> {
        let root = root.display();
        let server = format!("sendfile off; output_buffers 2 256k; root {root};");
        start_nginx(dir, "nginx-buffered", &server, "")
    }

    /// nginx that counts what is read from it. Below `/slow/` a connection gets [`SLOW`] at most.
    pub(crate) fn origin(dir: &Path, root: &Path) -> Result<Self> {
        let (log, root) = (log_of(dir, "origin"), root.display());
        let server = format!(
            "sendfile on; root {root}; access_log {} bytes;
  location /slow/ {{ limit_rate {SLOW}; alias {root}/; }}",
            log.display()
        );
        start_nginx(dir, "origin", &server, "")
    }

    /// nginx as a cache that fetches slices of that size, each once at a time, and keeps all whatever the origin says.
    pub(crate) fn nginx_slices(dir: &Path, origin: SocketAddr, slice: &str) -> Result<Self> {
        let name = format!("nginx-slices-{slice}");
        let http = format!(
            "proxy_cache_path {} levels=1:2 keys_zone=c:64m max_size=8g inactive=1d use_temp_path=off;
  upstream o {{ server {origin}; keepalive 64; }}",
            dir.join(&name).join("kept").display(),
        );
        // With `tcp_nopush` each range of 64 KiB from its cache waits 40 ms for an acknowledgement.
        let server = format!(
            "sendfile on; tcp_nopush off; location / {{ slice {slice}; proxy_cache c; proxy_cache_key $uri$is_args$args$slice_range;
    proxy_set_header Range $slice_range; proxy_cache_valid 200 206 1h; proxy_ignore_headers Cache-Control Vary;
    proxy_cache_lock on; proxy_cache_lock_timeout 120s; proxy_cache_lock_age 120s; {PASS} }}"
        );
        start_nginx(dir, &name, &server, &http)
    }

    /// nginx that passes all on, and keeps nothing but its connections.
    pub(crate) fn nginx_proxy(dir: &Path, origin: SocketAddr) -> Result<Self> {
        let http = format!(
            "upstream o {{ server {origin}; keepalive 64; keepalive_requests 1000000000; }}"
        );
        start_nginx(
            dir,
            "nginx-proxy",
            &format!("location / {{ {PASS} }}"),
            &http,
        )
    }

    /// Varnish, which keeps all in memory and streams what it fetches.
    pub(crate) fn varnish(dir: &Path, origin: SocketAddr) -> Result<Self> {
        install_varnish()?;
        let (port, rules) = (process::free_port()?, dir.join("varnish.vcl"));
        let text = format!(
            "vcl 4.1; backend o {{ .host=\"{}\"; .port=\"{}\"; .first_byte_timeout=120s; .between_bytes_timeout=120s; }}
sub vcl_backend_response {{ set beresp.ttl = 1d; set beresp.do_stream = true; return (deliver); }}\n",
            origin.ip(), origin.port()
        );
        fs::write(&rules, text)?;
        let mut command = Command::new("varnishd");
        command.args(["-F", "-j", "none", "-s", "malloc,3G"]);
        command.args(["-p", "workspace_client=128k"]);
        command.args(["-a", &format!("127.0.0.1:{port}")]);
        command.arg("-n").arg(dir.join("varnish"));
        command.arg("-f").arg(&rules);
        start(dir, "varnish", command, port)
    }

    /// lighttpd over the files of a folder.
    pub(crate) fn lighttpd(dir: &Path, root: &Path) -> Result<Self> {
        process::install("lighttpd", &["lighttpd"])?;
        let (port, config) = (process::free_port()?, dir.join("lighttpd.conf"));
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

    /// Bytes of bodies that it has sent since it started; of an origin.
    pub(crate) fn sent(&self) -> Result<u64> {
        let log = fs::read_to_string(&self.log).context("only an origin counts")?;
        let bytes = log.lines().map(str::parse::<u64>);
        Ok(bytes.sum::<Result<u64, _>>()?)
    }
}

fn log_of(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("sent")
}

/// Installs it where it is missing.
pub(crate) fn install_nginx() -> Result<()> {
    process::install("nginx", &["nginx-light"])
}

/// The same.
pub(crate) fn install_varnish() -> Result<()> {
    process::install("varnishd", &["varnish"])
}

/// `server` and `http` are what stands in those blocks besides.
fn start_nginx(dir: &Path, name: &str, server: &str, http: &str) -> Result<Server> {
    install_nginx()?;
    let own = dir.join(name);
    let _ = fs::remove_dir_all(&own);
    fs::create_dir_all(&own)?;
    let (port, d) = (process::free_port()?, own.display());
    let config = format!(
        "user root; worker_processes 1; daemon off; pid {d}/pid; error_log {d}/error.log;
events {{ worker_connections 4096; }}
http {{ access_log off; tcp_nopush on; default_type application/octet-stream; keepalive_requests 1000000000;
  log_format bytes '$body_bytes_sent'; {http}
  client_body_temp_path {d}/t1; proxy_temp_path {d}/t2; fastcgi_temp_path {d}/t3; uwsgi_temp_path {d}/t4; scgi_temp_path {d}/t5;
  server {{ listen 127.0.0.1:{port}; {server} }} }}\n"
    );
    let file = own.join("nginx.conf");
    fs::write(&file, config)?;
    let mut command = Command::new("nginx");
    command.arg("-e").arg(own.join("error.log"));
    command.arg("-c").arg(&file);
    start(dir, name, command, port)
}

fn start(dir: &Path, name: &str, command: Command, port: u16) -> Result<Server> {
    let mut process = Process::start(command, &dir.join(format!("{name}.log")))?;
    process.wait_port(port, Duration::from_secs(10))?;
    Ok(Server {
        process,
        api: Api::at(port),
        log: log_of(dir, name),
    })
}
