//! Tests of the outbound client against servers that run in the test process.

use std::{
    collections::VecDeque,
    io,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use glimpse_config::Config;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;

const CAP: u64 = 1 << 20;

/// A server that answers each request with the next canned response and closes the connection. It records the request
/// headers.
struct Server {
    port: u16,
    seen: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(answers: impl IntoIterator<Item = String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let heads = Arc::clone(&seen);
        let mut answers: VecDeque<String> = answers.into_iter().collect();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    let Ok(byte) = socket.read_u8().await else {
                        break;
                    };
                    head.push(byte);
                }
                heads.lock().unwrap().push(String::from_utf8(head).unwrap());
                let answer = answers.pop_front().unwrap_or_default();
                socket.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        Self { port, seen }
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}/data", self.port)
    }

    fn received_requests(&self) -> Vec<String> {
        self.seen.lock().unwrap().clone()
    }
}

fn config(allowed: &[&str]) -> Config {
    let mut config = Config::default();
    config.import.uri_filter.allowed_ports.clear();
    config.import.uri_filter.allowed_hosts = allowed.iter().map(|&host| host.to_owned()).collect();
    config.outbound.idle_timeout = Duration::from_millis(500);
    config.outbound.connect_timeout = Duration::from_secs(2);
    config.outbound.resumes = 2;
    config
}

fn outbound(allowed: &[&str]) -> Arc<Outbound> {
    Arc::new(Outbound::new(&config(allowed), TlsVerification::default()))
}

fn loopback_outbound() -> Arc<Outbound> {
    outbound(&["127.0.0.1"])
}

async fn fetch_all(outbound: &Arc<Outbound>, url: &str) -> Result<String, FetchError> {
    let fetch = outbound.get(url, None, RedirectPolicy::All, CAP).await?;
    read_remaining(fetch).await
}

async fn read_remaining(mut fetch: Fetch) -> Result<String, FetchError> {
    let mut data = Vec::new();
    while let Some(bytes) = fetch.next().await? {
        data.extend_from_slice(&bytes);
    }
    Ok(String::from_utf8(data).unwrap())
}

fn ok_response(headers: &str, body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nConnection: close\r\n{headers}\r\n{body}")
}

fn partial_response(range: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 206 Partial Content\r\nConnection: close\r\nContent-Range: bytes {range}\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
}

fn redirect_response(status: u16, to: &str) -> String {
    format!(
        "HTTP/1.1 {status} Moved\r\nConnection: close\r\nContent-Length: 0\r\nLocation: {to}\r\n\r\n"
    )
}

#[tokio::test]
async fn fetch_follows_redirects() {
    let target = Server::start([ok_response("Content-Length: 5\r\n", "hello")]).await;
    let first = Server::start([redirect_response(302, &target.url())]).await;
    assert_eq!(
        fetch_all(&loopback_outbound(), &first.url()).await.unwrap(),
        "hello"
    );
    let relative = Server::start([
        redirect_response(301, "/other"),
        ok_response("Content-Length: 2\r\n", "ok"),
    ])
    .await;
    assert_eq!(
        fetch_all(&loopback_outbound(), &relative.url())
            .await
            .unwrap(),
        "ok"
    );
    assert!(relative.received_requests()[1].starts_with("GET /other "));
    let asked = Server::start([ok_response("Content-Length: 77\r\n", "")]).await;
    let (size, _) = loopback_outbound()
        .stat(&asked.url(), RedirectPolicy::Found)
        .await
        .unwrap();
    assert_eq!(size, 77);
}

#[tokio::test]
async fn disallowed_redirect_is_not_followed() {
    let target = Server::start([]).await;
    let port = target.port;
    for to in [
        format!("http://2130706433:{port}/"),
        format!("http://0x7f000001:{port}/"),
        format!("http://017700000001:{port}/"),
        format!("http://127.1:{port}/"),
        format!("http://[::ffff:127.0.0.1]:{port}/"),
        format!("//0x7f.1:{port}/"),
        format!("http://127.0.0.2:{port}/"),
        format!("http:\\\\127.0.0.2:{port}/"),
        format!("\\\\127.0.0.2:{port}/"),
        "ftp://127.0.0.1/".to_owned(),
        "file:///etc/passwd".to_owned(),
    ] {
        let first = Server::start([redirect_response(302, &to)]).await;
        let error = fetch_all(&loopback_outbound(), &first.url())
            .await
            .unwrap_err();
        assert!(matches!(error, FetchError::Refused(_)), "{to}: {error:?}");
        assert_eq!(target.received_requests(), Vec::<String>::new(), "{to}");
    }
}

#[tokio::test]
async fn redirect_policy_is_enforced() {
    let server = Server::start((0..9).map(|_| redirect_response(302, "/again"))).await;
    let error = fetch_all(&loopback_outbound(), &server.url())
        .await
        .unwrap_err();
    assert!(matches!(error, FetchError::Redirects), "{error:?}");
    assert_eq!(server.received_requests().len(), 6);
    for (follow, status, follows) in [
        (RedirectPolicy::All, 307, true),
        (RedirectPolicy::Found, 307, false),
        (RedirectPolicy::All, 300, false),
    ] {
        let server = Server::start([
            redirect_response(status, "/b"),
            ok_response("Content-Length: 1\r\n", "b"),
        ])
        .await;
        let fetched = loopback_outbound()
            .get(&server.url(), None, follow, CAP)
            .await;
        assert_eq!(fetched.is_ok(), follows, "{status}");
    }
}

/// A resolver that returns the next address on each lookup, and nothing once they run out.
struct Rebinding(Mutex<VecDeque<IpAddr>>);

#[async_trait]
impl Dns for Rebinding {
    async fn lookup(&self, _: &str) -> io::Result<Vec<IpAddr>> {
        let mut answers = self.0.lock().unwrap();
        let next = answers.pop_front();
        Ok(next.into_iter().collect())
    }
}

#[tokio::test]
async fn dns_rebinding_is_rejected() {
    let server = Server::start([ok_response("Content-Length: 2\r\n", "no")]).await;
    let answers = ["192.0.2.1", "127.0.0.1"].map(|ip| ip.parse().unwrap());
    let dns = Arc::new(Rebinding(Mutex::new(answers.into())));
    let outbound = Outbound::with_dns(&config(&[]), TlsVerification::default(), dns);
    // The first answer must pass, whichever networks this machine is on.
    let outbound = Arc::new(outbound.with_filter(&config(&[]).import.uri_filter));
    let url = format!("http://rebind.example:{}/", server.port);
    outbound.check(&url).await.unwrap();
    let error = fetch_all(&outbound, &url).await.unwrap_err();
    assert!(matches!(error, FetchError::Refused(_)), "{error:?}");
    assert_eq!(server.received_requests(), Vec::<String>::new());
}

#[tokio::test]
async fn host_on_this_machines_network_must_be_listed() {
    let own = networks::own_networks().unwrap();
    let mut addresses = own.iter().map(ipnet::IpNet::addr);
    let is_ordinary = |address: &IpAddr| matches!(address, IpAddr::V4(v4) if !v4.is_loopback() && !v4.is_link_local());
    let Some(address) = addresses.find(is_ordinary) else {
        // A machine without a network has nothing to reject.
        return;
    };
    // The URL is only checked. Nothing connects to it.
    let url = format!("http://{address}/");

    assert!(outbound(&[]).check(&url).await.is_err());

    // A webhook's URL is the operator's own choice, and needs no entry.
    let mut settings = config(&[]);
    let webhook = Outbound::new(&settings, TlsVerification::default())
        .with_filter(&settings.import.uri_filter);
    webhook.check(&url).await.unwrap();

    settings.import.uri_filter.internal_hosts = vec![address.to_string()];
    let listed = Outbound::new(&settings, TlsVerification::default());
    listed.check(&url).await.unwrap();
}

#[tokio::test]
async fn name_of_a_forbidden_address_is_not_given_to_the_proxy() {
    let proxy = Server::start([ok_response("Content-Length: 2\r\n", "no")]).await;
    let mut settings = config(&[]);
    let proxy_url = format!("http://127.0.0.1:{}", proxy.port);
    settings.outbound.http_proxy = glimpse_base::Secret::new(proxy_url.as_str());
    let dns = Arc::new(Rebinding(Mutex::new(["127.0.0.1".parse().unwrap()].into())));
    let outbound = Arc::new(Outbound::with_dns(
        &settings,
        TlsVerification::default(),
        dns,
    ));

    let error = fetch_all(&outbound, "http://inside.example/")
        .await
        .unwrap_err();
    assert!(matches!(error, FetchError::Refused(_)), "{error:?}");
    assert_eq!(proxy.received_requests(), Vec::<String>::new());
}

#[tokio::test]
async fn fetch_connects_without_second_dns_lookup() {
    let server = Server::start([ok_response("Content-Length: 2\r\n", "ok")]).await;
    let dns = Arc::new(Rebinding(Mutex::new(["127.0.0.1".parse().unwrap()].into())));
    let outbound = Outbound::with_dns(
        &config(&["origin.example"]),
        TlsVerification::default(),
        dns,
    );
    let url = format!("http://origin.example:{}/", server.port);
    // A second lookup would return no address.
    assert_eq!(fetch_all(&Arc::new(outbound), &url).await.unwrap(), "ok");
    assert!(
        server.received_requests()[0].contains("host: origin.example:"),
        "{:?}",
        server.received_requests()
    );
}

#[tokio::test]
async fn interrupted_fetch_resumes_at_offset() {
    let tag = "ETag: \"a\"\r\nContent-Length: 10\r\n";
    let answers = [
        ok_response(tag, "0123"),
        "HTTP/1.1 503 Later\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".to_owned(),
        partial_response("4-9/10", "456789"),
    ];
    let server = Server::start(answers).await;
    assert_eq!(
        fetch_all(&loopback_outbound(), &server.url())
            .await
            .unwrap(),
        "0123456789"
    );
    let again = server.received_requests().pop().unwrap();
    assert!(again.contains("range: bytes=4-9\r\n"), "{again}");
    assert!(again.contains("if-range: \"a\"\r\n"), "{again}");
}

#[tokio::test]
async fn truncated_body_never_succeeds() {
    let tag = "ETag: \"a\"\r\nContent-Length: 10\r\n";
    let whole = ok_response("Content-Length: 10\r\n", "9876543210");
    for answers in [
        // There is no strong validator to show that the data is unchanged.
        vec![
            ok_response("Content-Length: 10\r\n", "0123"),
            partial_response("4-9/10", "456789"),
        ],
        vec![
            ok_response("ETag: W/\"a\"\r\nContent-Length: 10\r\n", "0123"),
            partial_response("4-9/10", "456789"),
        ],
        // The resumed response has different data, a different range, or a different size.
        vec![ok_response(tag, "0123"), whole],
        vec![
            ok_response(tag, "0123"),
            partial_response("3-8/10", "345678"),
        ],
        vec![
            ok_response(tag, "0123"),
            partial_response("4-9/11", "456789"),
        ],
        // Every attempt is interrupted.
        vec![ok_response(tag, "0123"); 9],
        vec![ok_response(
            "Transfer-Encoding: chunked\r\n",
            "4\r\n0123\r\n",
        )],
        // The body has no framing, so its end cannot be detected.
        vec![ok_response("", "0123456789")],
    ] {
        let server = Server::start(answers.clone()).await;
        let error = fetch_all(&loopback_outbound(), &server.url())
            .await
            .unwrap_err();
        let told = matches!(error, FetchError::Cut(_) | FetchError::BadAnswer(_));
        assert!(told, "{answers:?}: {error:?}");
    }
}

#[tokio::test]
async fn mismatched_range_response_is_rejected() {
    let whole = ok_response("Content-Length: 10\r\n", "0123456789");
    for (answer, expected) in [
        (partial_response("2-5/10", "2345"), Some("2345")),
        (partial_response("2-5/*", "2345"), Some("2345")),
        (whole, Some("2345")),
        (partial_response("0-3/10", "0123"), None),
        (partial_response("2-6/10", "23456"), None),
        (partial_response("2-4/10", "234"), None),
        (partial_response("2-5/4", "2345"), None),
        (partial_response("x", "2345"), None),
        (ok_response("Content-Length: 4\r\n", "2345"), None),
        (
            ok_response(
                "Content-Encoding: gzip\r\nContent-Length: 10\r\n",
                "0123456789",
            ),
            // A file that is stored compressed is returned without decoding.
            Some("2345"),
        ),
    ] {
        let server = Server::start([answer.clone()]).await;
        let got = match loopback_outbound()
            .get(&server.url(), Some(2..6), RedirectPolicy::Found, CAP)
            .await
        {
            Ok(fetch) => read_remaining(fetch).await.ok(),
            Err(_) => None,
        };
        assert_eq!(got.as_deref(), expected, "{answer}");
    }
}

#[tokio::test]
async fn fetch_size_is_capped() {
    let chunk = format!("{:x}\r\n{}\r\n", 2048, "x".repeat(2048));
    for answer in [
        ok_response("Content-Length: 2048\r\n", &"x".repeat(2048)),
        ok_response(
            "Transfer-Encoding: chunked\r\n",
            &format!("{chunk}0\r\n\r\n"),
        ),
    ] {
        let server = Server::start([answer]).await;
        let error = match loopback_outbound()
            .get(&server.url(), None, RedirectPolicy::All, 1024)
            .await
        {
            Ok(fetch) => read_remaining(fetch).await.unwrap_err(),
            Err(error) => error,
        };
        assert!(matches!(error, FetchError::TooLarge(1024)), "{error:?}");
    }
}

#[tokio::test]
async fn connection_failures_are_indistinguishable() {
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closed_url = format!("http://127.0.0.1:{}/", closed.local_addr().unwrap().port());
    drop(closed);
    // The kernel completes the connection in the backlog, but the server never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_url = format!("http://127.0.0.1:{}/", silent.local_addr().unwrap().port());
    let ssh = Server::start(["SSH-2.0-OpenSSH_9.9\r\n".to_owned()]).await;
    let mute = Server::start([]).await;
    let mut config = config(&["127.0.0.1"]);
    config.outbound.connect_timeout = Duration::from_millis(300);
    let outbound = Arc::new(Outbound::new(&config, TlsVerification::default()));
    let mut told = Vec::new();
    for url in [
        closed_url,
        silent_url,
        ssh.url(),
        mute.url(),
        mute.url().replace("http:", "https:"),
    ] {
        let error = fetch_all(&outbound, &url).await.unwrap_err();
        assert!(!error.to_string().contains("127."), "{error}");
        told.push((error.to_string(), url));
    }
    assert!(told.iter().all(|(text, _)| *text == told[0].0), "{told:?}");
}

#[tokio::test]
async fn url_secrets_are_redacted() {
    let url = "http://user:secret@127.0.0.1:1/a?sig=secret#secret";
    assert_eq!(redact_url(url), "http://127.0.0.1:1/a");
    let error = fetch_all(&loopback_outbound(), url).await.unwrap_err();
    assert!(!format!("{error} {error:?} {}", error.cause()).contains("secret"));
}
