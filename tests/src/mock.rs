//! An HTTP server whose responses a test computes.

use std::{
    collections::{BTreeMap, HashMap},
    future::ready,
    io,
    sync::{Arc, Mutex},
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// A response's status, header lines and body. Each header line ends with CRLF.
pub type MockReply = (u16, String, Vec<u8>);

/// A request that a mock has received.
#[derive(Debug, Clone)]
pub struct MockRequest {
    /// The method.
    pub method: String,
    /// The path, with the query.
    pub path: String,
    /// The request line and the headers, as they were sent.
    pub head: String,
    /// The headers, by their lower-case names.
    pub headers: BTreeMap<String, String>,
    /// The body, if it was sent with a `Content-Length`.
    pub body: Vec<u8>,
}

impl MockRequest {
    /// Reads one request.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let head = read_request_head(stream).await?;
        let fields = head.lines().filter_map(|line| line.split_once(": "));
        let headers: BTreeMap<_, _> = fields
            .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
            .collect();
        let length = headers.get("content-length");
        let mut body = vec![0; length.map_or(0, |text| text.parse().expect("a length"))];
        stream.read_exact(&mut body).await?;
        let word = |index| head.split(' ').nth(index).unwrap_or_default().to_owned();
        Ok(Self {
            method: word(0),
            path: word(1),
            head,
            headers,
            body,
        })
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Reads a request line and its headers, and nothing that follows them.
pub async fn read_request_head(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Serves requests until the test ends, and returns the server's URL. `respond` receives the method and the target, and
/// returns the status and the body. Every response has the line `header`.
pub async fn mock_server(
    header: &'static str,
    respond: impl Fn(&str, &str) -> (u16, String) + Send + Sync + 'static,
) -> String {
    mock_http(move |request| {
        let (status, body) = respond(&request.method, &request.path);
        (status, format!("{header}\r\n"), body.into_bytes())
    })
    .await
}

/// The metadata header and the content of each object, by path.
type Objects = Arc<Mutex<HashMap<String, (String, String)>>>;

/// Starts an S3 server with the bucket `b`, which stores small text objects. Returns its URL and the objects.
pub async fn mock_s3() -> (String, Objects) {
    mock_s3_with_filter(|_, _| true).await
}

/// Like [`mock_s3`], but responds with 503 unless `accepts` returns true for the request's method and access key.
pub async fn mock_s3_with_filter(
    accepts: impl Fn(&str, &str) -> bool + Send + Sync + 'static,
) -> (String, Objects) {
    let objects = Objects::default();
    let stored = Arc::clone(&objects);
    let url = mock_http(move |request| {
        let (method, target, head) = (&*request.method, &*request.path, &request.head);
        let empty = |status: u16| (status, "server: mock\r\n".to_owned(), Vec::new());
        let credential = head.split("Credential=").nth(1).unwrap_or_default();
        if !accepts(method, credential.split('/').next().unwrap_or_default()) {
            return empty(503);
        }
        if target.len() <= "/b/".len() || target.contains('?') {
            return empty(200);
        }
        let mut stored = stored.lock().expect("no panic");
        if method == "DELETE" {
            stored.remove(target);
            return empty(204);
        }
        if method == "PUT" {
            let metadata = head
                .lines()
                .find(|line| line.starts_with("x-amz-meta-"))
                .expect("metadata");
            stored.insert(target.to_owned(), (metadata.to_owned(), request.text()));
            return empty(200);
        }
        match stored.get(target) {
            Some((metadata, content)) => (200, format!("{metadata}\r\n"), content.clone().into()),
            None => empty(404),
        }
    });
    (url.await, objects)
}

/// Serves requests on a free port until the test ends, and returns the server's URL.
pub async fn mock_http(
    respond: impl Fn(MockRequest) -> MockReply + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    serve_mock(listener, move |request| ready(respond(request)));
    url
}

/// Answers one request on each connection to `listener`, until the test ends or the returned task is aborted.
pub fn serve_mock<F>(
    listener: TcpListener,
    respond: impl Fn(MockRequest) -> F + Send + Sync + 'static,
) -> JoinHandle<()>
where
    F: Future<Output = MockReply> + Send + 'static,
{
    let respond = Arc::new(respond);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // An error only means that the client has disconnected.
            tokio::spawn(answer(stream, Arc::clone(&respond)));
        }
    })
}

async fn answer<F: Future<Output = MockReply>>(
    stream: TcpStream,
    respond: Arc<impl Fn(MockRequest) -> F>,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = MockRequest::read(&mut stream).await?;
    let is_head = request.method == "HEAD";
    let (status, headers, body) = respond(request).await;
    let length = body.len();
    let mut response = format!(
        "HTTP/1.1 {status} Mock\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
    )
    .into_bytes();
    if !is_head {
        response.extend(body);
    }
    stream.write_all(&response).await?;
    stream.shutdown().await
}
