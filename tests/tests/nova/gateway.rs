//! A host whose edge reaches its upstream through a gateway. The gateway is also the edge's Keystone, and can fail or
//! act like Glance.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    sync::Arc,
};

use bytes::Bytes;
use glimpse_tests::{Client, Persona, Random, eventually};
use parking_lot::Mutex;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{
    host::{Host, MIB},
    lazy::open,
    qcow2::to_qcow2,
};

pub(crate) const CHUNKS: usize = 6;

/// What the gateway does, and what it has seen.
#[derive(Default)]
pub(crate) struct Gateway {
    /// The status of all responses to requests for the Image API.
    pub(crate) failure: Option<u16>,
    pub(crate) is_glance: bool,
    /// The version of the edge's password. The token is the password, so a new one revokes it.
    pub(crate) password: usize,
    pub(crate) refused_logins: usize,
    /// Who the edge is for the upstream. By default it is a member of the project `hosts`.
    pub(crate) persona: Option<Persona>,
    /// The images for which holds are refused, and those for which one was granted.
    pub(crate) without_hold: HashSet<String>,
    pub(crate) held: HashSet<String>,
}

impl Gateway {
    fn secret(&self) -> String {
        format!("secret-{}.", self.password)
    }

    /// Returns the status with which the gateway answers a request itself.
    fn own_status(&mut self, request: &str) -> Option<u16> {
        let has_secret = request.contains(&self.secret());
        if request.starts_with("POST /v3/auth/tokens") {
            self.refused_logins += usize::from(!has_secret);
            Some(if has_secret { 201 } else { 401 })
        } else if self.failure.is_some() {
            self.failure
        } else if self.is_glance && request.contains("/glimpse/v1/") {
            Some(404)
        } else if self.is_glance && request.starts_with("HEAD") {
            Some(405)
        } else if image_to_hold(request).is_some_and(|id| self.without_hold.contains(id)) {
            Some(403)
        } else {
            None
        }
    }
}

fn image_to_hold(request: &str) -> Option<&str> {
    let path = request.strip_prefix("POST /v2/images/")?;
    Some(path.split_once("/glimpse/v1/hold ")?.0)
}

/// Reads the head of a request or a response, without its empty line.
async fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    head.truncate(head.len() - 2);
    Ok(head)
}

/// Serves one request.
async fn serve(
    client: TcpStream,
    upstream: String,
    gateway: Arc<Mutex<Gateway>>,
) -> io::Result<()> {
    let mut client = BufReader::new(client);
    let mut head = read_head(&mut client).await?;
    let length: Option<usize> = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0_u8; length.unwrap_or(0)];
    client.read_exact(&mut body).await?;
    let body = String::from_utf8_lossy(&body).into_owned();

    let secret = gateway.lock().secret();
    let status = gateway.lock().own_status(&format!("{head}{body}"));
    if let Some(status) = status {
        let response = format!(
            "HTTP/1.1 {status} -\r\nx-subject-token: {secret}\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{{}}"
        );
        return client.write_all(response.as_bytes()).await;
    }

    if head.contains(&secret) {
        let persona = gateway.lock().persona.clone();
        let persona = persona.unwrap_or_else(|| Persona::member("hosts"));
        for (name, value) in persona.headers() {
            head += &format!("{name}: {value}\r\n");
        }
    }
    let mut server = BufReader::new(TcpStream::connect(upstream).await?);
    let request = format!("{head}connection: close\r\n\r\n{body}");
    server.write_all(request.as_bytes()).await?;

    let response = read_head(&mut server).await?;
    if let Some(id) = image_to_hold(&head)
        && response.starts_with("HTTP/1.1 200")
    {
        gateway.lock().held.insert(id.to_owned());
    }
    let mut lines = Vec::from_iter(response.lines());
    if gateway.lock().is_glance {
        lines.retain(|line| !line.starts_with("glimpse") && !line.starts_with("etag"));
    }
    let response = lines.join("\r\n") + "\r\n\r\n";
    client.write_all(response.as_bytes()).await?;
    tokio::io::copy_bidirectional(&mut client, &mut server)
        .await
        .map(drop)
}

/// A host that fetches only what is read, unless it has a reason to fill an image.
pub(crate) struct Site {
    pub(crate) host: Host,
    pub(crate) gateway: Arc<Mutex<Gateway>>,
    pub(crate) admin: Client,
    url: String,
}

impl Site {
    pub(crate) async fn start() -> Self {
        let mut host = Host::start(true).await;
        host.edge.kill();
        host.upstream.stop().await;
        host.upstream.configure("auth.mode", "trusted-headers");
        host.upstream.restart().await;

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let gateway = Arc::<Mutex<Gateway>>::default();
        let (upstream, shared) = (host.upstream.address(), Arc::clone(&gateway));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, upstream.clone(), Arc::clone(&shared)));
            }
        });

        let clouds = host.edge.folder().join("clouds.yaml");
        for (key, value) in [
            ("cache.size", "32MiB"),
            ("cache.memory", "8MiB"),
            ("edge.upstream", url.as_str()),
            ("edge.health_interval", "500ms"),
            ("edge.nova.credentials", clouds.to_str().unwrap()),
            ("edge.nova.cloud", "host"),
            ("edge.nova.completion_delay", "1h"),
        ] {
            host.edge.configure(key, value);
        }
        let admin = host.upstream.client_of(&Persona::admin());
        let mut site = Self {
            host,
            gateway,
            admin,
            url,
        };
        site.write_password();
        site.host.edge.restart().await;
        site
    }

    /// Gives the edge the current password.
    pub(crate) fn write_password(&self) {
        let password = self.gateway.lock().secret();
        let auth = json!({"auth_url": self.url, "username": "edge", "password": password, "project_name": "hosts"});
        let clouds = json!({"clouds": {"host": {"auth": auth}}});
        fs::write(
            self.host.edge.folder().join("clouds.yaml"),
            clouds.to_string(),
        )
        .unwrap();
    }

    /// Kills the edge and removes its data directory.
    pub(crate) fn wipe_edge(&mut self) {
        self.host.edge.kill();
        fs::remove_dir_all(self.host.edge.data_dir()).unwrap();
    }

    /// Uploads a public image, and returns its ID and its raw disk.
    pub(crate) async fn publish(&self, format: &str, random: &mut Random) -> (String, Bytes) {
        let chunks = Vec::from_iter((0..CHUNKS).map(|_| random.bytes(4096).repeat(MIB / 4096)));
        let disk = Bytes::from(chunks.concat());
        let data = if format == "raw" {
            disk.clone()
        } else {
            to_qcow2(&disk, "-q")
        };
        let attributes = json!({"name": "lazy", "disk_format": format, "visibility": "public"});
        (self.admin.create_active(attributes, data).await, disk)
    }

    pub(crate) async fn wait_for_entry(&self, id: &str) {
        eventually("the image is offered", async || {
            self.host.nova_finds(id).await.then_some(())
        })
        .await;
    }

    /// Opens an image's entry, and gives the instance `on-ID` a disk that names it as the backing file.
    pub(crate) async fn boot(&self, id: &str) -> io::Result<Arc<File>> {
        let entry = self.host.nova.entry(id);
        let file = open(entry.clone()).await?;

        let path = entry.to_str().unwrap();
        let mut header = b"QFI\xfb\0\0\0\x02".to_vec();
        header.extend(80_u64.to_be_bytes());
        header.extend((path.len() as u32).to_be_bytes());
        header.resize(80, 0);
        header.extend(path.as_bytes());
        let instance = self.host.nova.instances().join(format!("on-{id}"));
        fs::create_dir(&instance).unwrap();
        fs::write(instance.join("disk"), header).unwrap();
        Ok(file)
    }

    pub(crate) async fn set_visibility(&self, id: &str, visibility: &str) {
        self.admin
            .replace(id, "visibility", json!(visibility))
            .await
            .expect(200);
    }
}
