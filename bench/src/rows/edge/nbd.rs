//! The `nbd` benchmark compares random 4 KiB reads from an edge that has the image cached with reads from qemu-nbd
//! serving a file in the page cache.
//!
//! Both servers send structured replies over TCP, as QEMU requests. They share one CPU with the client, which verifies
//! every byte.

use std::{
    io::{BufReader, Read, Write},
    net::TcpStream,
    process::Command,
    thread::scope,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use glimpse_base::random::Random;

use super::{
    MEASURED_CPU, MIB, WAIT_TIMEOUT,
    client::EdgeImage,
    join_thread, measure_interleaved,
    network::Host,
    nodes::{ALL_ADMINS, Node},
    on_cpu,
};
use crate::{
    Options,
    process::{self, Process},
    row::{PassCriterion, Row},
};

const BLOCK: usize = 4 << 10;

/// The loads to measure, as the number of connections and the number of reads in flight on each.
const LOADS: [(usize, usize); 4] = [(1, 1), (4, 1), (1, 16), (4, 16)];

// Constants of the NBD protocol.
const FIXED_NEWSTYLE_NO_ZEROES: u32 = 3;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;
const FLAG_DONE: u16 = 1;
const TYPE_NONE: u16 = 0;
const TYPE_OFFSET_DATA: u16 = 1;

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    process::install("qemu-nbd", &["qemu-utils"])?;
    let upstream = Node::start_upstream(options, Host::LOCAL, ALL_ADMINS)?;
    let image = upstream.upload_image(if options.quick { 64 * MIB } else { 1024 * MIB })?;
    let file = options.dir.join("edge-nbd.raw");
    image.save(&file)?;
    let [ours, threads] = process::free_ports()?;
    let ports = [ours, threads, process::free_port()?];
    let time = Duration::from_secs_f64(options.seconds() / 3.0);
    let rows = on_cpu(MEASURED_CPU, || {
        let export = format!(
            "[[edge.nbd]]\nlisten = \"127.0.0.1:{ours}\"\nimage = {:?}\n",
            image.id
        );
        let edge = Node::start_edge(options, "nbd", Host::LOCAL, upstream.address(), &export)?;
        let qemu = |port: u16, aio| {
            let mut command = Command::new("qemu-nbd");
            command.args(["--read-only", "--persistent", "--shared=0", "--format=raw"]);
            command.args([
                "--bind=127.0.0.1",
                "--port",
                &port.to_string(),
                "--aio",
                aio,
            ]);
            command.args(["--export-name", &image.id]).arg(&file);
            let mut qemu =
                Process::start(command, &options.dir.join(format!("qemu-nbd-{aio}.log")))?;
            qemu.wait_port(port, WAIT_TIMEOUT)?;
            anyhow::Ok(qemu)
        };
        let _peers = [qemu(ports[1], "threads")?, qemu(ports[2], "io_uring")?];
        // The first download fills the cache, and the second reads it back from disk.
        for _ in 0..2 {
            edge.client()?.download(&image)?;
        }
        let mut rows = Vec::new();
        for (connections, depth) in LOADS {
            let load = |port: &u16| run_read_load(*port, &image, connections, depth, time);
            let [ours, threads, ring] = measure_interleaved(options, &ports, load)?;
            for (peer, theirs, bar) in [
                ("qemu-nbd", threads, PassCriterion::AtLeast(0.9)),
                ("with io_uring", ring, PassCriterion::Informational),
            ] {
                let what =
                    format!("4 KiB reads, connections x depth {connections} x {depth}, {peer}");
                rows.push(Row::new("nbd", what, "1/s", &ours, &theirs, bar));
            }
        }
        Ok(rows)
    });
    std::fs::remove_file(file)?;
    rows
}

/// Reads from the server on `port` for `time` and returns the number of reads per second.
fn run_read_load(
    port: u16,
    image: &EdgeImage,
    connections: usize,
    depth: usize,
    time: Duration,
) -> Result<f64> {
    let clients = (0..connections).map(|_| NbdClient::open(port, &image.id));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let begun = Instant::now();
    let reads: Result<u64> = scope(|threads| {
        let read =
            |client: NbdClient| threads.spawn(move || client.read(image, depth, begun + time));
        let all = Vec::from_iter(clients.into_iter().map(read));
        all.into_iter().map(join_thread).sum()
    });
    Ok(reads? as f64 / begun.elapsed().as_secs_f64())
}

struct NbdClient(BufReader<TcpStream>);

impl NbdClient {
    fn open(port: u16, export: &str) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let mut client = Self(BufReader::with_capacity(128 << 10, stream));
        let greeting: [u8; 18] = client.read_array()?;
        ensure!(
            greeting.starts_with(b"NBDMAGICIHAVEOPT"),
            "no server of NBD"
        );
        client.send(&[&FIXED_NEWSTYLE_NO_ZEROES.to_be_bytes()])?;
        client.send_option(OPT_STRUCTURED_REPLY, &[])?;
        let length = (export.len() as u32).to_be_bytes();
        client.send_option(OPT_GO, &[&length, export.as_bytes(), &[0, 0]].concat())?;
        Ok(client)
    }

    fn send_option(&mut self, option: u32, data: &[u8]) -> Result<()> {
        let length = (data.len() as u32).to_be_bytes();
        self.send(&[b"IHAVEOPT", &option.to_be_bytes(), &length, data])?;
        loop {
            self.read_array::<12>()?;
            let reply = u32::from_be_bytes(self.read_array()?);
            let length = u32::from_be_bytes(self.read_array()?);
            let mut told = Vec::new();
            (&mut self.0).take(length.into()).read_to_end(&mut told)?;
            match reply {
                REP_ACK => return Ok(()),
                REP_INFO => {}
                _ => bail!("option {option}: {}", String::from_utf8_lossy(&told)),
            }
        }
    }

    /// Keeps `depth` random reads in flight until `end` and returns how many completed. Each request uses its offset as
    /// its cookie.
    fn read(mut self, image: &EdgeImage, depth: usize, end: Instant) -> Result<u64> {
        let mut numbers = Random::new(uuid::Uuid::new_v4().as_u64_pair().0);
        let mut under_way = 0;
        let mut answered = 0;
        let mut bytes = 0;
        loop {
            while under_way < depth && Instant::now() < end {
                let at = (numbers.below(image.size / BLOCK as u64) * BLOCK as u64).to_be_bytes();
                let length = (BLOCK as u32).to_be_bytes();
                self.send(&[&REQUEST_MAGIC.to_be_bytes(), &[0; 4], &at, &at, &length])?;
                under_way += 1;
            }
            if under_way == 0 {
                ensure!(bytes == answered * BLOCK, "reads were answered in part");
                return Ok(answered as u64);
            }
            let magic = u32::from_be_bytes(self.read_array()?);
            ensure!(magic == STRUCTURED_REPLY_MAGIC, "no structured reply");
            let flags = self.read_array()?;
            let kind = u16::from_be_bytes(self.read_array()?);
            let cookie = u64::from_be_bytes(self.read_array()?);
            match (kind, u32::from_be_bytes(self.read_array()?) as usize) {
                (TYPE_NONE, 0) => {}
                (TYPE_OFFSET_DATA, length) if length == 8 + BLOCK => {
                    ensure!(
                        u64::from_be_bytes(self.read_array()?) == cookie,
                        "another offset"
                    );
                    image.check(cookie, &self.read_array::<BLOCK>()?)?;
                    bytes += BLOCK;
                }
                (_, length) => bail!("a reply of type {kind} with {length} bytes"),
            }
            if u16::from_be_bytes(flags) & FLAG_DONE != 0 {
                under_way -= 1;
                answered += 1;
            }
        }
    }

    fn send(&mut self, parts: &[&[u8]]) -> Result<()> {
        Ok(self.0.get_mut().write_all(&parts.concat())?)
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}
