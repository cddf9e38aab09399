//! Tests an edge against a plain HTTP upstream: nginx, serving static metadata and data at the URLs of one image.

use std::{
    fs,
    net::TcpStream,
    path::Path,
    process::{Child, Command},
};

use bytes::Bytes;
use glimpse_tests::{
    Client, Node, Setup, TestAuthority, eventually, free_port, md5_hex, sha512_hex,
};
use serde_json::json;
use tempfile::TempDir;

use crate::{SIZE, edge_setup, fresh_data, is_hit, status, warm_cache};

const ID: &str = "0b0e8f6c-5a43-4c0e-9a55-3f1d1c7a9e21";

/// A running nginx. It is killed when dropped.
struct Nginx {
    process: Child,
    dir: TempDir,
    port: u16,
    data: Bytes,
    /// The path of the CA certificate that signed the server's certificate.
    authority: String,
}

/// Extra settings for the nginx configuration.
#[derive(Default)]
struct Options {
    listen: &'static str,
    server: &'static str,
    prefix: &'static str,
    /// The name in the server's certificate. The default is 127.0.0.1.
    name: Option<&'static str>,
}

fn certificates(folder: &Path, name: &str) -> [String; 3] {
    let files = TestAuthority::generate().write(folder, name);
    ["cert", "key", "ca"].map(|kind| files[kind].as_str().unwrap().to_owned())
}

impl Nginx {
    async fn start(options: Options) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let data = fresh_data();
        let record = json!({
            "id": ID, "status": "active", "size": SIZE, "checksum": md5_hex(&data),
            "os_hash_algo": "sha512", "os_hash_value": sha512_hex(&data),
        });
        let [cert, key, authority] = certificates(dir.path(), options.name.unwrap_or("127.0.0.1"));
        let (listen, server, prefix) = (options.listen, options.server, options.prefix);
        let configuration = format!(
            "daemon off; master_process off; pid pid; events {{}}
             http {{
               client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
               log_format answers '$server_protocol $body_bytes_sent'; access_log answers answers;
               ssl_certificate {cert}; ssl_certificate_key {key};
               server {{
                 listen 127.0.0.1:{port} {listen}; {server}
                 location = {prefix}/v2/images/{ID} {{ default_type application/json; alias record; }}
                 location = {prefix}/v2/images/{ID}/file {{ default_type application/octet-stream; alias data; }}
                 location / {{ return 404; }}
               }}
             }}"
        );
        fs::write(dir.path().join("record"), record.to_string()).unwrap();
        fs::write(dir.path().join("data"), &data).unwrap();
        fs::write(dir.path().join("nginx.conf"), configuration).unwrap();
        let process = Command::new("nginx")
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(dir.path())
            .spawn();
        let nginx = Self {
            process: process.expect("nginx starts"),
            dir,
            port,
            data,
            authority,
        };
        eventually("nginx listens", async || {
            TcpStream::connect(("127.0.0.1", port)).ok()
        })
        .await;
        nginx
    }

    fn edge(&self, scheme: &str, prefix: &str) -> Setup {
        let url = format!("{scheme}://127.0.0.1:{}{prefix}", self.port);
        edge_setup(Setup::new(), &url)
    }

    /// Returns the protocol and body size of each response that nginx has sent.
    fn logged_responses(&self) -> Vec<(String, usize)> {
        let log = fs::read_to_string(self.dir.path().join("answers")).unwrap();
        let lines = log.lines().filter_map(|line| line.split_once(' '));
        lines
            .map(|(protocol, bytes)| (protocol.to_owned(), bytes.parse().unwrap()))
            .collect()
    }

    /// Reads a range of the uncached image through the edge, then downloads the whole image until it is
    /// verified by its hash.
    async fn assert_read_through(&self, edge: &Node) {
        let client = client_with_token(edge);
        let part = client.range(ID, "bytes=3145000-3146999").await.expect(206);
        assert!(part.body == self.data[3_145_000..3_147_000]);
        assert_eq!(warm_cache(&client, ID, &self.data).await, "hash");
        assert_eq!(client.show(ID).await.expect(200).json()["size"], SIZE);
        let unknown = uuid::Uuid::new_v4().to_string();
        client.download(&unknown).await.expect(404);
    }

    /// Reads the image through the edge, and asserts that nginx sent the data only once and over the given protocol.
    async fn assert_fetched_once(&self, edge: &Node, protocol: &str) {
        self.assert_read_through(edge).await;
        let responses = self.logged_responses();
        assert!(
            responses.iter().all(|one| one.0 == protocol),
            "{responses:?}"
        );
        let sent: usize = responses.iter().map(|(_, bytes)| bytes).sum();
        assert!((SIZE..SIZE + SIZE / 10).contains(&sent), "{responses:?}");
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn client_with_token(edge: &Node) -> Client {
    edge.client().with_header("x-auth-token", "any")
}

#[tokio::test]
#[ignore = "needs nginx: cargo xtask test --stage edge"]
async fn edge_fetches_image_from_nginx_only_once() {
    for prefix in ["", "/cloud/image"] {
        let options = Options {
            prefix,
            ..Options::default()
        };
        let nginx = Nginx::start(options).await;
        let edge = nginx.edge("http", prefix).start().await;
        nginx.assert_fetched_once(&edge, "HTTP/1.1").await;
    }
}

#[tokio::test]
#[ignore = "needs nginx: cargo xtask test --stage edge"]
async fn http2_is_negotiated_with_private_ca() {
    for (listen, protocol) in [("ssl http2", "HTTP/2.0"), ("ssl", "HTTP/1.1")] {
        let options = Options {
            listen,
            ..Options::default()
        };
        let nginx = Nginx::start(options).await;
        let edge = nginx.edge("https", "");
        let edge = edge.set("edge.ca_file", &*nginx.authority).start().await;
        nginx.assert_fetched_once(&edge, protocol).await;
    }
}

#[tokio::test]
#[ignore = "needs nginx: cargo xtask test --stage edge"]
async fn cleartext_http2_can_be_enabled() {
    let options = Options {
        listen: "http2",
        ..Options::default()
    };
    let nginx = Nginx::start(options).await;
    let edge = nginx.edge("http", "").set("edge.http2_only", true);
    (nginx.assert_fetched_once(&edge.start().await, "HTTP/2.0")).await;
}

#[tokio::test]
#[ignore = "needs nginx: cargo xtask test --stage edge"]
async fn stalled_http2_streams_block_no_others() {
    let options = Options {
        listen: "http2",
        ..Options::default()
    };
    let nginx = Nginx::start(options).await;
    let edge = nginx.edge("http", "").set("edge.http2_only", true);
    let edge = edge.set("limits.slow_client_timeout", "10m").start().await;
    // A request with a query string is proxied instead of being served from the cache.
    let path = format!("/v2/images/{ID}/file?passed");
    let mut standing = Vec::new();
    for _ in 0..32 {
        let download = client_with_token(&edge).call("GET", &path).open().await;
        assert_eq!(download.status(), 200);
        standing.push(download);
    }
    assert!(client_with_token(&edge).get(&path).await.expect(200).body == nginx.data);
    nginx.assert_read_through(&edge).await;
}

#[tokio::test]
#[ignore = "needs nginx: cargo xtask test --stage edge"]
async fn edge_serves_ranges_without_upstream_support() {
    let options = Options {
        server: "max_ranges 0;",
        ..Options::default()
    };
    let nginx = Nginx::start(options).await;
    let directly = Client::new(&format!("http://127.0.0.1:{}", nginx.port));
    directly.range(ID, "bytes=1-9").await.expect(200);
    let edge = nginx.edge("http", "").start().await;
    nginx.assert_read_through(&edge).await;
    let another = edge.client().with_header("x-auth-token", "another");
    assert!(is_hit(&edge, &another, ID, &nginx.data).await);
}

#[tokio::test]
#[ignore = "needs nginx: cargo xtask test --stage edge"]
async fn untrusted_upstream_certificate_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let [_, _, another] = certificates(folder.path(), "127.0.0.1");
    for (name, trusted) in [
        (None, Some("")),
        (None, Some(another.as_str())),
        (Some("elsewhere.example.org"), None),
    ] {
        let options = Options {
            listen: "ssl http2",
            name,
            ..Options::default()
        };
        let nginx = Nginx::start(options).await;
        let trusted = trusted.unwrap_or(&nginx.authority);
        let edge = nginx.edge("https", "").set("edge.ca_file", trusted);
        let edge = edge.start().await;
        let cause = eventually("the edge says why", async || {
            let upstream = status(&edge).await["upstream"][0].take();
            let cause = upstream["cause"].as_str()?;
            (upstream["up"] == false).then(|| cause.to_owned())
        })
        .await;
        assert!(cause.contains("certificate"), "{cause}");
        client_with_token(&edge).download(ID).await.expect(503);
        client_with_token(&edge).list("").await;
        assert_eq!(nginx.logged_responses(), []);
    }
}
