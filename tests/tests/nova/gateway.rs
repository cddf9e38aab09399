//! A host whose edge reaches its upstream through a gateway. The gateway is also the edge's Keystone, and can fail or
//! act like Glance.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io,
    sync::Arc,
    time::Instant,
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

/// The byte that is wrong in a damaged image. No check of the format reads it.
const DAMAGED_OFFSET: usize = 2 * MIB + 100;

/// What the gateway does, and what it has seen.
#[derive(Default)]
pub(crate) struct Gateway {
    /// The status of all responses to requests for the Image API.
    pub(crate) failure: Option<u16>,
    pub(crate) is_glance: bool,
    /// The version of the edge's password. The token is the password, so a new one revokes it.
    pub(crate) password: usize,
    pub(crate) refused_logins: usize,
    /// Who the edge is for the upstream. By default it has the role `image-host` in the project `hosts`.
    pub(crate) persona: Option<Persona>,
    /// The images whose data is damaged while the gateway acts like Glance.
    pub(crate) damaged: HashSet<String>,
    /// The images for which new holds are refused.
    pub(crate) without_hold: HashSet<String>,
    /// When each hold that has not been released was last granted or renewed.
    pub(crate) held: HashMap<String, Instant>,
    /// The images whose hold has been released.
    pub(crate) released: HashSet<String>,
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
        } else if let Some(("POST", id, "glimpse/v1/hold")) = parse_image_request(request)
            && self.without_hold.contains(id)
        {
            Some(403)
        } else {
            None
        }
    }

    /// Follows the holds by the upstream's responses.
    fn record_hold(&mut self, request: &str, response: &str) {
        if !response.starts_with("HTTP/1.1 20") {
            return;
        }
        match parse_image_request(request) {
            Some(("POST", id, "glimpse/v1/hold")) => {
                self.held.insert(id.to_owned(), Instant::now());
            }
            Some(("PUT", id, "glimpse/v1/hold/lease")) => {
                if let Some(time) = self.held.get_mut(id) {
                    *time = Instant::now();
                }
            }
            Some(("DELETE", id, "glimpse/v1/hold/lease")) => {
                self.held.remove(id);
                self.released.insert(id.to_owned());
            }
            Some(_) | None => {}
        }
    }

    /// Returns the position in a response's body at which to damage it.
    fn position_to_damage(&self, request: &str, response: &str) -> Option<usize> {
        let (_, id, rest) = parse_image_request(request)?;
        let is_data = rest == "file" && response.starts_with("HTTP/1.1 20");
        if !(is_data && self.is_glance && self.damaged.contains(id)) {
            return None;
        }

        let start: Option<usize> = response.lines().find_map(|line| {
            let range = line.strip_prefix("content-range: bytes ")?;
            range.split_once('-')?.0.parse().ok()
        });
        DAMAGED_OFFSET.checked_sub(start.unwrap_or(0))
    }
}

/// Returns the method, the image's ID and the rest of the path, if a request is for something below an image.
fn parse_image_request(request: &str) -> Option<(&str, &str, &str)> {
    let (method, target) = request.split_once(' ')?;
    let path = target.split([' ', '?']).next()?;
    let (id, rest) = path.strip_prefix("/v2/images/")?.split_once('/')?;
    Some((method, id, rest))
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
        let persona = persona.unwrap_or_else(|| Persona::new("hosts", &["image-host"]));
        for (name, value) in persona.headers() {
            head += &format!("{name}: {value}\r\n");
        }
    }
    let mut server = BufReader::new(TcpStream::connect(upstream).await?);
    let request = format!("{head}connection: close\r\n\r\n{body}");
    server.write_all(request.as_bytes()).await?;

    let response = read_head(&mut server).await?;
    gateway.lock().record_hold(&head, &response);
    let damage = gateway.lock().position_to_damage(&head, &response);
    let mut lines = Vec::from_iter(response.lines());
    if gateway.lock().is_glance {
        lines.retain(|line| !line.starts_with("glimpse") && !line.starts_with("etag"));
    }
    let response = lines.join("\r\n") + "\r\n\r\n";
    client.write_all(response.as_bytes()).await?;

    if let Some(position) = damage {
        let mut data = Vec::new();
        server.read_to_end(&mut data).await?;
        if let Some(byte) = data.get_mut(position) {
            *byte ^= 0xff;
        }
        return client.write_all(&data).await;
    }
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
        let mut site = Self::prepare(&[]).await;
        site.host.edge.restart().await;
        site
    }

    /// Starts everything but the edge, with these further keys for the upstream.
    pub(crate) async fn prepare(upstream_keys: &[(&str, &str)]) -> Self {
        let mut host = Host::start(true).await;
        host.edge.kill();
        host.upstream.stop().await;
        host.upstream.configure("auth.mode", "trusted-headers");
        for &(key, value) in upstream_keys {
            host.upstream.configure(key, value);
        }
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
        let site = Self {
            host,
            gateway,
            admin,
            url,
        };
        site.write_password();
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
