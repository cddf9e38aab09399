//! The baseline for the registry benchmarks: a three-member etcd cluster. Requests use gRPC over shared connections, as
//! etcd's own clients do.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{SendRequest, handshake};
use http::{Method, Request};
use serde_json::Value;
use tokio::{net::TcpStream, task::JoinSet};

use crate::{
    load::{LoadStats, percentile},
    process::{self, Process},
};

/// Maximum number of connections. Additional clients share them.
const MAX_CONNECTIONS: usize = 16;

/// The kind of request to send to etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EtcdRequest {
    /// A put of a random key.
    Put,
    /// A linearizable read of a random key.
    Get,
}

/// A running three-member etcd cluster.
pub(crate) struct Etcd {
    members: Vec<Process>,
    /// The command-line arguments of each member, kept for restarts.
    arguments: Vec<Vec<String>>,
    dir: PathBuf,
    ports: Vec<u16>,
    keys: u64,
    value_bytes: usize,
}

impl Etcd {
    /// Installs etcd, starts the cluster and fills it with `keys` keys whose values are `value` bytes long.
    pub(crate) fn start(dir: &Path, keys: u64, value: usize) -> Result<Self> {
        process::install("etcd", &["etcd-server", "etcd-client"])?;
        let dir = dir.join("etcd");
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir)?;
        let ports = [(); 3].map(|()| Ok((process::free_port()?, process::free_port()?)));
        let ports: Vec<(u16, u16)> = ports.into_iter().collect::<Result<_>>()?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let all = ports.iter().enumerate();
        let all: Vec<String> = all
            .map(|(n, (_, peer))| format!("n{n}={}", url(*peer)))
            .collect();
        let mut members = Vec::new();
        let mut arguments = Vec::new();
        for (number, (client, peer)) in ports.iter().enumerate() {
            let mut command = Command::new("etcd");
            command
                .args(["--name", &format!("n{number}")])
                .arg("--data-dir")
                .arg(dir.join(number.to_string()))
                .args(["--listen-client-urls", &url(*client)])
                .args(["--advertise-client-urls", &url(*client)])
                .args(["--listen-peer-urls", &url(*peer)])
                .args(["--initial-advertise-peer-urls", &url(*peer)])
                .args(["--initial-cluster", &all.join(",")])
                .args([
                    "--quota-backend-bytes",
                    "8589934592",
                    "--log-level",
                    "error",
                ]);
            let words = command
                .get_args()
                .map(|word| word.to_string_lossy().into_owned());
            arguments.push(words.collect());
            members.push(Process::start(command, &dir.join(format!("{number}.log")))?);
        }
        for (member, (port, _)) in members.iter_mut().zip(&ports) {
            member.wait_port(*port, Duration::from_secs(60))?;
        }
        let etcd = Self {
            members,
            arguments,
            dir,
            ports: ports.into_iter().map(|(client, _)| client).collect(),
            keys,
            value_bytes: value,
        };
        etcd.populate_keys()?;
        Ok(etcd)
    }

    #[tokio::main(flavor = "current_thread")]
    async fn populate_keys(&self) -> Result<()> {
        let mut connections = self.connect(MAX_CONNECTIONS).await?;
        // The first puts may have to wait for a leader election.
        let value = Bytes::from(vec![b'v'; self.value_bytes]);
        let mut running = JoinSet::new();
        for key in 0..self.keys {
            if running.len() >= 256 {
                running.join_next().await.context("no filler")???;
            }
            let count = connections.len() as u64;
            let connection = &mut connections[usize::try_from(key % count)?];
            let connection = connection.clone();
            let body = encode_put(key, &value);
            running.spawn(send_grpc_request(connection, "Put", body));
        }
        while let Some(done) = running.join_next().await {
            done??;
        }
        Ok(())
    }

    async fn connect(&self, count: usize) -> Result<Vec<SendRequest<Bytes>>> {
        let mut connections = Vec::new();
        for number in 0..count {
            let port = self.ports[number % self.ports.len()];
            let stream = TcpStream::connect(("127.0.0.1", port)).await?;
            stream.set_nodelay(true)?;
            let (connection, runs) = handshake(stream).await?;
            tokio::spawn(runs);
            connections.push(connection);
        }
        Ok(connections)
    }

    /// Returns the index of the leader, waiting up to 60 seconds for one to be elected.
    pub(crate) fn leader(&self) -> Result<usize> {
        let urls = self.ports.iter().map(|port| format!("127.0.0.1:{port}"));
        let urls: Vec<String> = urls.collect();
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(60) {
            let told = Command::new("etcdctl")
                .env("ETCDCTL_API", "3")
                .args([
                    "--endpoints",
                    &urls.join(","),
                    "endpoint",
                    "status",
                    "-w",
                    "json",
                ])
                .output()?;
            let members: Vec<Value> = serde_json::from_slice(&told.stdout).unwrap_or_default();
            let leads = |member: &Value| {
                let status = &member["Status"];
                status["leader"].is_number() && status["leader"] == status["header"]["member_id"]
            };
            if members.len() == urls.len()
                && let Some(leader) = members.iter().find(|member| leads(member))
                && let Some(number) = urls
                    .iter()
                    .position(|url| leader["Endpoint"] == url.as_str())
            {
                return Ok(number);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        bail!("etcd has no leader")
    }

    /// Returns the process IDs of the members.
    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.members.iter().map(Process::pid)
    }

    pub(crate) fn kill(&mut self, number: usize) {
        self.members[number].kill();
    }

    /// Restarts a member that was killed.
    pub(crate) fn restart_member(&mut self, number: usize) -> Result<()> {
        let mut command = Command::new("etcd");
        command.args(&self.arguments[number]);
        let log = self.dir.join(format!("{number}.log"));
        self.members[number] = Process::start(command, &log)?;
        self.members[number].wait_port(self.ports[number], Duration::from_secs(60))
    }

    /// Sends one put to the given member. The timeout is short because a put that was forwarded to a dead leader never
    /// gets a response.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn write(&self, number: usize) -> Result<()> {
        let stream = TcpStream::connect(("127.0.0.1", self.ports[number])).await?;
        stream.set_nodelay(true)?;
        let (connection, runs) = handshake(stream).await?;
        tokio::spawn(runs);
        let call = send_grpc_request(connection, "Put", encode_put(0, b"failover"));
        tokio::time::timeout(Duration::from_millis(200), call).await?
    }

    /// Sends puts at a fixed rate without waiting for responses. Each latency is measured from the time the put was
    /// due.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn load_at_rate(&self, rate: f64, seconds: f64) -> Result<LoadStats> {
        let connections = self.connect(MAX_CONNECTIONS).await?;
        let cpu = self.cpu_seconds();
        let begin = Instant::now();
        let value = Bytes::from(vec![b'v'; self.value_bytes]);
        let mut running = JoinSet::new();
        let all = (rate * seconds) as u64;
        let mut next = 0;
        while next < all {
            let due = |number: u64| begin + Duration::from_secs_f64(number as f64 / rate);
            while next < all && due(next) <= Instant::now() {
                let connection = connections[next as usize % connections.len()].clone();
                let key = next.wrapping_mul(0x9E37_79B9_7F4A_7C15) % self.keys;
                let asked = due(next);
                let body = encode_put(key, &value);
                running.spawn(async move {
                    send_grpc_request(connection, "Put", body).await?;
                    anyhow::Ok(asked.elapsed().as_secs_f64() * 1e3)
                });
                next += 1;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let mut took = Vec::new();
        while let Some(done) = running.join_next().await {
            took.push(done??);
        }
        Ok(LoadStats {
            seconds: begin.elapsed().as_secs_f64(),
            server_cpu: self.cpu_seconds() - cpu,
            requests: took.len() as u64,
            bytes: 0,
            p99: percentile(&mut took, 99),
        })
    }

    fn cpu_seconds(&self) -> f64 {
        let members = self.members.iter();
        members.map(|one| process::cpu_seconds(one.pid())).sum()
    }

    /// Runs `clients` concurrent clients for `seconds`. Each sends its next request as soon as the previous one
    /// completes.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn run_load(
        &self,
        ask: EtcdRequest,
        clients: usize,
        seconds: f64,
    ) -> Result<LoadStats> {
        let connections = self.connect(clients.min(MAX_CONNECTIONS)).await?;
        let cpu = self.cpu_seconds();
        let begin = Instant::now();
        let end = begin + Duration::from_secs_f64(seconds);
        let value = Bytes::from(vec![b'v'; self.value_bytes]);
        let mut running = JoinSet::new();
        for client in 0..clients {
            let connection = connections[client % connections.len()].clone();
            let keys = self.keys;
            let value = value.clone();
            running.spawn(async move {
                let mut state = 0x9E37_79B9_7F4A_7C15 ^ (client as u64 + 1);
                let mut took = Vec::new();
                while Instant::now() < end {
                    state ^= state << 13;
                    state ^= state >> 7;
                    state ^= state << 17;
                    let asked = Instant::now();
                    let (method, body) = match ask {
                        EtcdRequest::Put => ("Put", encode_put(state % keys, &value)),
                        EtcdRequest::Get => ("Range", encode_get(state % keys)),
                    };
                    send_grpc_request(connection.clone(), method, body).await?;
                    took.push(asked.elapsed().as_secs_f64() * 1e3);
                }
                anyhow::Ok(took)
            });
        }
        let mut took = Vec::new();
        while let Some(done) = running.join_next().await {
            took.extend(done??);
        }
        Ok(LoadStats {
            seconds: begin.elapsed().as_secs_f64(),
            server_cpu: self.cpu_seconds() - cpu,
            requests: took.len() as u64,
            bytes: 0,
            p99: percentile(&mut took, 99),
        })
    }
}

/// Encodes a `PutRequest`. Field 1 is the key and field 2 the value.
fn encode_put(key: u64, value: &[u8]) -> Bytes {
    encode_message(&[(1, format!("image/{key:016}").as_bytes()), (2, value)])
}

/// Encodes a `RangeRequest`. Field 1 is the key.
fn encode_get(key: u64) -> Bytes {
    encode_message(&[(1, format!("image/{key:016}").as_bytes())])
}

/// Encodes length-delimited protobuf fields as one framed gRPC message.
fn encode_message(fields: &[(u8, &[u8])]) -> Bytes {
    let mut body = BytesMut::new();
    for (number, value) in fields {
        body.put_u8(number << 3 | 2);
        let mut length = value.len();
        while length > 127 {
            body.put_u8((length & 127) as u8 | 128);
            length >>= 7;
        }
        body.put_u8(length as u8);
        body.put_slice(value);
    }
    let mut framed = BytesMut::with_capacity(body.len() + 5);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(body.len()).unwrap_or(u32::MAX));
    framed.put_slice(&body);
    framed.freeze()
}

async fn send_grpc_request(
    connection: SendRequest<Bytes>,
    method: &str,
    body: Bytes,
) -> Result<()> {
    let request = Request::builder()
        .method(Method::POST)
        .uri(format!("http://127.0.0.1/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let (answer, mut out) = connection.ready().await?.send_request(request, false)?;
    out.send_data(body, true)?;
    let mut answer = answer.await?.into_body();
    let mut bytes = 0;
    while let Some(data) = answer.data().await {
        let data = data?;
        bytes += data.len();
        answer.flow_control().release_capacity(data.len())?;
    }
    let Some(trailers) = answer.trailers().await? else {
        bail!("etcd answered without a status");
    };
    let status = trailers.get("grpc-status");
    ensure!(
        status.is_some_and(|status| status == "0"),
        "etcd answered {trailers:?}"
    );
    ensure!(bytes > 0, "etcd answered nothing");
    Ok(())
}
