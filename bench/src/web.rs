//! The baseline HTTP servers for the serving benchmarks: static file servers, and caches in front of an origin. Each
//! has one worker, since a pinned run has one CPU.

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

/// Per-connection rate limit of the origin's `/slow/` path, in bytes per second.
const SLOW_BYTES_PER_SECOND: u32 = 200_000_000;

/// The nginx slice size. `NO_SLICES` makes nginx cache whole objects instead.
pub(crate) const SLICE: &str = "4m";
pub(crate) const NO_SLICES: &str = "0";

/// The nginx directives that proxy requests to the upstream `o` over keep-alive connections.
const PROXY_PASS: &str =
    "proxy_http_version 1.1; proxy_set_header Connection ''; proxy_pass http://o;";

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
        start_nginx(dir, "nginx", &server, "")
    }

    /// Starts nginx serving the files in `root` over TLS 1.3, with the certificate and key in the given PEM files.
    pub(crate) fn nginx_tls(dir: &Path, root: &Path, cert: &Path, key: &Path) -> Result<Self> {
        let server = format!(
            "sendfile on; root {root:?}; ssl_certificate {cert:?}; ssl_certificate_key {key:?}; ssl_protocols TLSv1.3;"
        );
        start_nginx_listening(dir, "nginx-tls", "ssl", &server, "")
    }

    /// Starts nginx serving the files in `root` through buffers, without `sendfile`.
    pub(crate) fn nginx_buffered(dir: &Path, root: &Path) -> Result<Self> {
        let root = root.display();
        let server = format!("sendfile off; output_buffers 2 256k; root {root};");
        start_nginx(dir, "nginx-buffered", &server, "")
    }

    /// Starts nginx as an origin that logs the bytes it sends. Under `/slow/`, each connection is limited to [`SLOW_BYTES_PER_SECOND`]
    /// bytes per second.
    pub(crate) fn origin(dir: &Path, root: &Path) -> Result<Self> {
        let log = sent_bytes_log(dir, "origin");
        let root = root.display();
        let server = format!(
            "sendfile on; root {root}; access_log {} bytes;
  location /slow/ {{ limit_rate {SLOW_BYTES_PER_SECOND}; alias {root}/; }}",
            log.display()
        );
        start_nginx(dir, "origin", &server, "")
    }

    /// Starts nginx as a cache that fetches slices of the given size. It coalesces concurrent fetches of a slice, and
    /// caches everything regardless of the origin's `Cache-Control` and `Vary` headers.
    pub(crate) fn nginx_slices(dir: &Path, origin: SocketAddr, slice: &str) -> Result<Self> {
        let name = format!("nginx-slices-{slice}");
        let http = format!(
            "proxy_cache_path {} levels=1:2 keys_zone=c:64m max_size=8g inactive=1d use_temp_path=off;
  upstream o {{ server {origin}; keepalive 64; }}",
            dir.join(&name).join("kept").display(),
        );
        // With `tcp_nopush`, every cached 64 KiB range would wait 40 ms for an ACK.
        let server = format!(
            "sendfile on; tcp_nopush off; location / {{ slice {slice}; proxy_cache c; proxy_cache_key $uri$is_args$args$slice_range;
    proxy_set_header Range $slice_range; proxy_cache_valid 200 206 1h; proxy_ignore_headers Cache-Control Vary;
    proxy_cache_lock on; proxy_cache_lock_timeout 120s; proxy_cache_lock_age 120s; {PROXY_PASS} }}"
        );
        start_nginx(dir, &name, &server, &http)
    }

    /// Starts nginx as a non-caching proxy with keep-alive connections to the origin.
    pub(crate) fn nginx_proxy(dir: &Path, origin: SocketAddr) -> Result<Self> {
        let http = format!(
            "upstream o {{ server {origin}; keepalive 64; keepalive_requests 1000000000; }}"
        );
        start_nginx(
            dir,
            "nginx-proxy",
            &format!("location / {{ {PROXY_PASS} }}"),
            &http,
        )
    }

    /// Starts Varnish, which caches everything in memory and streams responses while it fetches them.
    pub(crate) fn varnish(dir: &Path, origin: SocketAddr) -> Result<Self> {
        install_varnish()?;
        let port = process::free_port()?;
        let rules = dir.join("varnish.vcl");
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

/// Installs Varnish if it is missing.
pub(crate) fn install_varnish() -> Result<()> {
    process::install("varnishd", &["varnish"])
}

/// Starts nginx with `server` and `http` as extra directives in the blocks of those names.
fn start_nginx(dir: &Path, name: &str, server: &str, http: &str) -> Result<HttpServer> {
    start_nginx_listening(dir, name, "", server, http)
}

/// Starts nginx with `listen` as extra parameters of that directive, and `server` and `http` as extra directives.
fn start_nginx_listening(
    dir: &Path,
    name: &str,
    listen: &str,
    server: &str,
    http: &str,
) -> Result<HttpServer> {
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
  log_format bytes '$body_bytes_sent'; {http}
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
