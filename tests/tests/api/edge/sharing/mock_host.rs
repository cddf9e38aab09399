//! A host of a sharing group that the test controls. Like a real one, it has a raw public key instead of a certificate.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use glimpse_tests::{Client, Node, crypto_provider, free_port};
use parking_lot::Mutex;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    ServerConnection, SignatureScheme, StreamOwned,
    client::{
        AlwaysResolvesClientRawPublicKeys,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{
        AlwaysResolvesServerRawPublicKeys,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    task::{JoinHandle, spawn_blocking},
};

use super::{CHUNKS, COMPUTE, Image, client_in};
use crate::edge::MIB;

/// The length of a frame's header, the position of its coding, and the codings of plain data and of referrals.
const HEADER_BYTES: usize = 9;
const CODING: usize = 4;
const PLAIN: u8 = 0;
const REFERRALS: u8 = 4;

const READ_TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

pub(super) struct MockHost {
    /// The value of its `Glimpse-Host` header.
    pub(super) announcement: Value,
    key: Arc<CertifiedKey>,
    /// The heads of the requests that it has received.
    requests: Arc<Mutex<Vec<String>>>,
    server: Option<JoinHandle<()>>,
}

impl MockHost {
    /// Returns a host on whose port nothing listens.
    pub(super) fn unreachable() -> Self {
        Self::new(([127, 0, 0, 1], free_port()).into())
    }

    /// Starts a host that answers each request with a chunk of wrong data.
    pub(super) fn with_wrong_data() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let mut host = Self::new(listener.local_addr().unwrap());

        let key = AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&host.key));
        let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_client_cert_verifier(Arc::new(AnyKey))
            .with_cert_resolver(Arc::new(key));
        let (config, requests) = (Arc::new(config), Arc::clone(&host.requests));
        host.server = Some(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let stream = stream.into_std().unwrap();
                let (config, requests) = (Arc::clone(&config), Arc::clone(&requests));
                std::thread::spawn(move || send_wrong_data(stream, config, &requests).ok());
            }
        }));
        host
    }

    fn new(address: SocketAddr) -> Self {
        let private = rcgen::KeyPair::generate().unwrap().serialize_der();
        let private = PrivateKeyDer::Pkcs8(private.into());
        let keys = crypto_provider().key_provider;
        let key = keys.load_private_key(private).unwrap();
        let public = key.public_key().unwrap().to_vec();
        let fingerprint = format!("k{}", &blake3::hash(&public).to_hex().as_str()[..32]);
        Self {
            announcement: json!({
                "host": {"address": address.to_string(), "key": fingerprint},
                "group": "",
                "secret": "secret",
                "uptime": 0,
            }),
            key: Arc::new(CertifiedKey::new(vec![public.into()], key)),
            requests: Arc::default(),
            server: None,
        }
    }

    pub(super) fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }

    fn client(&self, node: &Node, project: &str) -> Client {
        client_in(project, node).with_header("glimpse-host", &self.announcement.to_string())
    }

    /// Announces this host with a login in `project`, and returns what the node says about the group.
    pub(super) async fn announce(&self, node: &Node, project: &str) -> Value {
        let client = self.client(node, project);
        client.get_json("/v2/glimpse/v1/peers").await
    }

    /// Asks the node for a chunk, as a host that seeds the image does. Returns the referrals, or `None` if the node has
    /// sent the chunk itself.
    pub(super) async fn fetch(
        &self,
        node: &Node,
        project: &str,
        image: &Image,
        index: usize,
    ) -> Option<String> {
        let client = self.client(node, project).with_header("priority", "u=7");
        let path = format!("/v2/images/{}/glimpse/v1/chunks?at={index}", image.id);
        let frame = client.get(&path).await.expect(200).body;
        let (header, payload) = frame.split_at(HEADER_BYTES);
        if header[CODING] == REFERRALS {
            return Some(String::from_utf8(payload.to_vec()).unwrap());
        }
        assert!(payload == &image.data[index * MIB..][..MIB]);
        None
    }

    /// Asks the node for the first part of a chunk, as a booting host does. Returns false if the node tells this host to
    /// ask for the whole chunk instead.
    pub(super) async fn gets_parts(&self, node: &Node, image: &Image, index: usize) -> bool {
        let path = format!(
            "/v2/images/{}/glimpse/v1/chunks?at={index}&parts=1",
            image.id
        );
        let frame = self.client(node, COMPUTE).get(&path).await.expect(200).body;
        if frame[CODING] == REFERRALS {
            assert_eq!(frame.len(), HEADER_BYTES);
            return false;
        }
        assert!(frame.ends_with(&image.data[index * MIB..][..16 << 10]));
        true
    }

    /// Becomes the source of all chunks for the next host of the group.
    pub(super) async fn fetch_all(&self, node: &Node, image: &Image) {
        for index in 0..CHUNKS {
            self.fetch(node, COMPUTE, image, index).await;
        }
    }

    /// Asks the host at `address` for a chunk with these header lines, and returns the whole response.
    pub(super) async fn ask_peer(
        &self,
        address: &str,
        image: &Image,
        index: usize,
        headers: &str,
    ) -> Vec<u8> {
        // A stored chunk is found by its digest alone, so the tag of the image's data need not be right.
        let (id, tag) = (&image.id, "0".repeat(64));
        let digest = blake3::hash(&image.data[index * MIB..][..MIB]);
        let path = format!("/v1/chunks/{id}/{tag}/{index}/{digest}?{MIB}");
        self.get_from_peer(address, &path, headers).await
    }

    pub(super) async fn check_port(&self, address: &str) {
        let response = self.get_from_peer(address, "/", "").await;
        assert!(response.starts_with(b"HTTP/1.1 200"));
    }

    async fn get_from_peer(&self, address: &str, path: &str, headers: &str) -> Vec<u8> {
        let key = AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.key));
        let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyKey))
            .with_client_cert_resolver(Arc::new(key));
        let name = ServerName::try_from("peer").unwrap();
        let connection = ClientConnection::new(Arc::new(config), name).unwrap();
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(READ_TIMEOUT).unwrap();

        let request =
            format!("GET {path} HTTP/1.1\r\nhost: peer\r\nconnection: close\r\n{headers}\r\n");
        let exchange = spawn_blocking(move || {
            let mut stream = StreamOwned::new(connection, socket);
            stream.write_all(request.as_bytes()).unwrap();
            // The peer may close the connection without TLS's notice, which counts as an error.
            let mut response = Vec::new();
            stream.read_to_end(&mut response).ok();
            response
        });
        exchange.await.unwrap()
    }
}

impl Drop for MockHost {
    fn drop(&mut self) {
        if let Some(server) = &self.server {
            server.abort();
        }
    }
}

/// Answers the first request of a connection.
fn send_wrong_data(
    socket: TcpStream,
    config: Arc<ServerConfig>,
    requests: &Mutex<Vec<String>>,
) -> io::Result<()> {
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(READ_TIMEOUT)?;
    let connection = ServerConnection::new(config).unwrap();
    let mut stream = StreamOwned::new(connection, socket);

    let mut head = String::new();
    let mut reader = BufReader::new(&mut stream);
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    // The path of a chunk is `/v1/chunks/IMAGE/TAG/INDEX/DIGEST`. Any other request is a health check.
    let mut frame = Vec::new();
    if let Some((_, path)) = head.split_once(" /v1/chunks/") {
        let index: u32 = path.split('/').nth(2).unwrap().parse().unwrap();
        frame.extend(index.to_le_bytes());
        frame.push(PLAIN);
        frame.extend((MIB as u32).to_le_bytes());
        frame.resize(HEADER_BYTES + MIB, 1);
    }
    requests.lock().push(head);

    let head = format!(
        "HTTP/1.1 200 OK\r\nconnection: close\r\nglimpse-relay: stored\r\ncontent-length: {}\r\n\r\n",
        frame.len()
    );
    stream.write_all(head.as_bytes())?;
    stream.write_all(&frame)?;
    stream.conn.send_close_notify();
    stream.flush()
}

/// Accepts every raw public key.
#[derive(Debug)]
struct AnyKey;

/// Writes the methods that the verifiers of clients and of servers have in common.
macro_rules! accept_any_signature {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            let algorithms = crypto_provider().signature_verification_algorithms;
            algorithms.supported_schemes()
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    accept_any_signature!();

    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for AnyKey {
    accept_any_signature!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}
