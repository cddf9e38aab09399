//! A minimal HTTP server, with one request per connection. It is written by hand because a library would refuse to send
//! malformed responses.

use std::{io, sync::Arc};

use bytes::Bytes;
use glimpse_tests::TestCertificate;
use reqwest::Client;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
        BufReader,
    },
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

pub(crate) type Request = http::Request<Bytes>;
pub(crate) type Response = http::Response<Bytes>;

/// The response to send verbatim, if any, and whether the connection then closes or stalls.
pub(crate) enum Reply {
    Close(Option<Response>),
    Stall(Option<Response>),
}

pub(crate) fn client() -> Client {
    glimpse_base::tls::install_provider();
    let client = Client::builder().no_proxy().pool_max_idle_per_host(0);
    client.tls_certs_only([]).build().unwrap()
}

pub(crate) fn response(status: u16, body: impl Into<Bytes>) -> Response {
    let head = http::Response::builder().status(status);
    let body = body.into();
    head.header("content-length", body.len())
        .body(body)
        .unwrap()
}

/// Forwards a request to `origin` and returns the response, if there is one. Keeps the `Host` header, which is part of
/// the signature.
pub(crate) async fn forward(origin: &str, request: Request) -> Option<Response> {
    let (head, body) = request.into_parts();
    let request = client().request(head.method, format!("{origin}{}", head.uri));
    let answer = request.headers(head.headers).body(body).send().await.ok()?;
    let (status, headers) = (answer.status(), answer.headers().clone());
    let mut whole = response(status.as_u16(), answer.bytes().await.ok()?);
    whole.headers_mut().extend(headers);
    whole.headers_mut().remove("transfer-encoding");
    whole.headers_mut().remove("connection");
    Some(whole)
}

/// Sends a request to `origin` with only half of its body, and waits until the server closes the connection. Does
/// nothing if the body is empty.
pub(crate) async fn send_half(origin: &str, request: &Request) {
    let body = request.body();
    if body.is_empty() {
        return;
    }
    let mut stream = TcpStream::connect(origin.trim_start_matches("http://"))
        .await
        .unwrap();
    let head = format_head(
        &format!("{} {} HTTP/1.1", request.method(), request.uri()),
        request.headers(),
    );
    // The server may close the connection at any time.
    let _ = stream
        .write_all(&[head.as_bytes(), &body[..body.len() / 2]].concat())
        .await;
    let _ = stream.shutdown().await;
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

fn format_head(first_line: &str, headers: &http::HeaderMap) -> String {
    let mut head = format!("{first_line}\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {}\r\n", value.to_str().unwrap());
    }
    head + "connection: close\r\n\r\n"
}

/// Starts a server that runs until the test ends, and returns its origin.
pub(crate) async fn serve<F: Future<Output = Reply> + Send + 'static>(
    certificate: Option<&TestCertificate>,
    reply: impl FnOnce(Request) -> F + Clone + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = certificate.map(tls_acceptor);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let reply = reply.clone();
            let tls = tls.clone();
            tokio::spawn(async move {
                stream.set_nodelay(true)?;
                match tls {
                    Some(tls) => serve_connection(tls.accept(stream).await?, reply).await,
                    None => serve_connection(stream, reply).await,
                }
            });
        }
    });
    format!("{}://{address}", certificate.map_or("http", |_| "https"))
}

fn tls_acceptor(TestCertificate { cert, key }: &TestCertificate) -> TlsAcceptor {
    let chain = vec![CertificateDer::from_pem_slice(cert.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let config = glimpse_base::tls::server_builder()
        .unwrap()
        .with_no_client_auth();
    Arc::new(config.with_single_cert(chain, key).unwrap()).into()
}

async fn serve_connection<F: Future<Output = Reply>>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    reply: impl FnOnce(Request) -> F,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let reply = reply(read_request(&mut stream).await?).await;
    if let Reply::Close(Some(response)) | Reply::Stall(Some(response)) = &reply {
        let head = format_head(
            &format!("HTTP/1.1 {}", response.status()),
            response.headers(),
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(response.body()).await?;
    }
    match reply {
        Reply::Close(_) => stream.shutdown().await,
        Reply::Stall(_) => stream.read_u8().await.map(drop),
    }
}

async fn read_request(stream: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<Request> {
    let mut lines = (&mut *stream).lines();
    let first = lines.next_line().await?.unwrap_or_default();
    let [method, target, _] = first.split(' ').collect::<Vec<_>>()[..] else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let mut head = http::Request::builder().method(method).uri(target);
    let mut body = Vec::new();
    while let Some(line) = lines.next_line().await?
        && let Some((name, value)) = line.split_once(": ")
    {
        if name == "content-length" {
            body = vec![0; value.parse().unwrap()];
        }
        head = head.header(name, value);
    }
    stream.read_exact(&mut body).await?;
    head.body(body.into()).map_err(io::Error::other)
}
