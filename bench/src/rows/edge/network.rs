//! Machines and links: network namespaces, bridges and `tc`.
//!
//! ```text
//! core ── bridge ══ link ══ bridge ── host
//!            ║                 └───── host
//!            ╚═════ link ══ bridge ── host
//! ```
//!
//! Bridges and links lie in a namespace of their own, so that a sender learns of a full or a cut link only as TCP does.
//! Links have a rate and a queue, and no delay: not every kernel has netem. Namespaces have no names and go with the
//! last that uses them; the machine's own is not touched.

use std::{
    fs::File,
    io::{Read, Write},
    net::Ipv4Addr,
    os::fd::{AsFd, AsRawFd},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use anyhow::{Context, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use crate::process;

/// The bridge of the core.
const CORE: &str = "core";

/// A machine.
#[derive(Clone)]
pub(super) struct Host {
    namespace: Option<Arc<File>>,
    pub(super) address: Ipv4Addr,
}

impl Host {
    /// This one.
    pub(super) const HERE: Self = Self {
        namespace: None,
        address: Ipv4Addr::LOCALHOST,
    };

    /// Has that done there: its connections, and the processes that it starts.
    pub(super) fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let Some(namespace) = &self.namespace else {
            return work();
        };
        super::aside(|| {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        })
    }

    /// What commands print, which are a shell's.
    fn run(&self, commands: &str) -> Result<String> {
        self.enter(|| process::output(Command::new("sh").args(["-ec", commands])))
    }
}

/// A new one. A child makes it, since no thread can without `unsafe`.
fn namespace() -> Result<Arc<File>> {
    let mut child = Command::new("unshare");
    let child = child.args(["--net", "cat"]).stdin(Stdio::piped());
    let mut child = child.stdout(Stdio::piped()).spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut to, mut from) = pipes.context("a child without pipes")?;
    let echo = to.write_all(b".").and_then(|()| from.read_exact(&mut [0]));
    let namespace = echo.and_then(|()| File::open(format!("/proc/{}/ns/net", child.id())));
    drop(to);
    child.wait()?;
    let namespace = namespace.context("making a network namespace, which needs root")?;
    Ok(Arc::new(namespace))
}

/// Bounds what leaves by a device. The bucket holds the largest packet that a kernel hands to one, and two of its ticks.
fn shape(device: &str, megabits: u32) -> String {
    let burst = megabits.max(100) * 1000;
    format!("tc qdisc add dev {device} root tbf rate {megabits}mbit burst {burst} latency 50ms\n")
}

/// A core, and what is joined to it.
pub(super) struct Network {
    wires: Host,
    numbers: AtomicU16,
}

impl Network {
    pub(super) fn new() -> Result<Self> {
        process::install("ip", &["iproute2"])?;
        let wires = Host {
            namespace: Some(namespace()?),
            address: Ipv4Addr::UNSPECIFIED,
        };
        wires.run(&format!("ip link add name {CORE} up type bridge"))?;
        Ok(Self {
            wires,
            numbers: 1.into(),
        })
    }

    /// A machine in the core.
    pub(super) fn host(&self) -> Result<Host> {
        self.host_at(CORE, None)
    }

    /// A site without machines, behind a link of so many megabits a second each way.
    pub(super) fn site(&self, megabits: u32) -> Result<Site<'_>> {
        let n = self.numbers.fetch_add(1, Ordering::Relaxed);
        let shaped = ["down", "up"].map(|way| shape(&format!("{way}{n}"), megabits));
        self.wires.run(&format!(
            "ip link add name site{n} up type bridge
ip link add name down{n} type veth peer name up{n}
ip link set dev down{n} master {CORE} up
ip link set dev up{n} master site{n} up\n{}",
            shaped.concat()
        ))?;
        Ok(Site {
            network: self,
            number: n,
        })
    }

    fn host_at(&self, bridge: &str, megabits: Option<u32>) -> Result<Host> {
        let (n, namespace) = (self.numbers.fetch_add(1, Ordering::Relaxed), namespace()?);
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        let ([high, low], port) = (n.to_be_bytes(), format!("port{n}"));
        let host = Host {
            namespace: Some(namespace),
            address: Ipv4Addr::new(10, 9, high, low),
        };
        let shaped = |device| megabits.map_or(String::new(), |rate| shape(device, rate));
        self.wires.run(&format!(
            "ip link add name {port} type veth peer name eth0 netns {path}
ip link set dev {port} master {bridge} up\n{}",
            shaped(&port)
        ))?;
        host.run(&format!(
            "ip link set dev lo up\nip address add {}/16 dev eth0\nip link set dev eth0 up\n{}",
            host.address,
            shaped("eth0")
        ))?;
        Ok(host)
    }
}

/// Machines that share a link to the core.
pub(super) struct Site<'a> {
    network: &'a Network,
    number: u16,
}

impl Site<'_> {
    /// Another one, whose port carries so many megabits a second, or all it can.
    pub(super) fn host(&self, megabits: Option<u32>) -> Result<Host> {
        let bridge = format!("site{}", self.number);
        self.network.host_at(&bridge, megabits)
    }

    /// Bytes that have come over the link, with the heads of Ethernet, IP and TCP, and what was sent again.
    pub(super) fn received(&self) -> Result<u64> {
        let show = format!("tc -s -j qdisc show dev down{}", self.number);
        let all: Value = serde_json::from_str(&self.network.wires.run(&show)?)?;
        all[0]["bytes"].as_u64().context("tc tells no bytes")
    }

    /// From now on the link drops all, and tells nobody.
    pub(super) fn cut(&self) -> Result<()> {
        self.set("nomaster")
    }

    pub(super) fn mend(&self) -> Result<()> {
        self.set(&format!("master {CORE}"))
    }

    fn set(&self, how: &str) -> Result<()> {
        let set = format!("ip link set dev down{} {how}", self.number);
        self.network.wires.run(&set).map(drop)
    }
}
