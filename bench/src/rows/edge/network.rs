//! Simulates hosts and links with network namespaces, bridges and `tc`.
//!
//! ```text
//! core ── bridge ══ link ══ bridge ── host
//!            ║                 └───── host
//!            ╚═════ link ══ bridge ── host
//! ```
//!
//! The bridges and links are in a separate namespace, so a sender notices a congested or broken link only through TCP.
//! Links have a rate limit and a queue. A link's delay, if it has one, comes from the process `delay_line.py`, because
//! not every kernel has netem. The namespaces are anonymous and disappear with their last user. The machine's own
//! namespace is never modified. Hosts use CUBIC congestion control, as Linux distributions do.

use std::{
    fs::File,
    io::{Read, Write},
    net::Ipv4Addr,
    os::fd::{AsFd, AsRawFd},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use crate::process::{self, Process};

/// Name of the core network's bridge.
const CORE: &str = "core";

/// A simulated host with its own network namespace.
#[derive(Clone)]
pub(crate) struct Host {
    namespace: Arc<File>,
    pub(crate) address: Ipv4Addr,
}

impl Host {
    /// Runs `work` in this host's network namespace, which then applies to the connections it opens and the processes
    /// it starts.
    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        super::on_new_thread(|| {
            move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        })
    }

    /// Returns the bytes that a host with a limited port has sent, including all headers and retransmissions.
    pub(crate) fn bytes_sent(&self) -> Result<u64> {
        self.bytes_queued_on("eth0")
    }

    fn bytes_queued_on(&self, device: &str) -> Result<u64> {
        let all: Value =
            serde_json::from_str(&self.run(&format!("tc -s -j qdisc show dev {device}"))?)?;
        all[0]["bytes"].as_u64().context("tc tells no bytes")
    }

    /// Runs shell commands on this host and returns their output.
    fn run(&self, commands: &str) -> Result<String> {
        self.enter(|| process::output(Command::new("sh").args(["-ec", commands])))
    }
}

/// Creates a network namespace. A child process does this, because a thread would need `unsafe`.
fn create_namespace() -> Result<Arc<File>> {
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

/// Returns the `tc` command that limits a device's outgoing bandwidth. The token bucket is large enough for the biggest
/// packet that the kernel passes to a device, and for two kernel ticks of traffic.
fn tc_command(device: &str, megabits: u32) -> String {
    let burst = megabits.max(100) * 1000;
    format!(
        "tc qdisc replace dev {device} root tbf rate {megabits}mbit burst {burst} latency 50ms\n"
    )
}

/// A simulated core network to which hosts and sites are attached.
pub(crate) struct Network {
    bridge_host: Host,
    next_number: AtomicU16,
}

impl Network {
    pub(crate) fn new() -> Result<Self> {
        process::install("ip", &["iproute2"])?;
        let wires = Host {
            namespace: create_namespace()?,
            address: Ipv4Addr::UNSPECIFIED,
        };
        wires.run(&format!("ip link add name {CORE} up type bridge"))?;
        Ok(Self {
            bridge_host: wires,
            next_number: 1.into(),
        })
    }

    /// Adds a host to the core network.
    pub(crate) fn add_host(&self) -> Result<Host> {
        self.host_at(CORE, None)
    }

    /// Adds a host whose port in the core network carries `megabits` Mbit/s in each direction.
    pub(crate) fn add_limited_host(&self, megabits: u32) -> Result<Host> {
        self.host_at(CORE, Some(megabits))
    }

    /// Adds an empty site whose link to the core carries `megabits` Mbit/s in each direction.
    pub(crate) fn add_site(&self, megabits: u32) -> Result<Site<'_>> {
        self.site_with(megabits, |n| {
            let pair = format!("ip link add name down{n} type veth peer name up{n}");
            self.bridge_host.run(&pair).map(|_| None)
        })
    }

    /// Adds an empty site whose link carries `megabits` Mbit/s, and adds half of `round_trip` in each direction. The
    /// delay line writes its errors to `log`.
    pub(crate) fn add_distant_site(
        &self,
        megabits: u32,
        round_trip: Duration,
        log: &Path,
    ) -> Result<Site<'_>> {
        self.site_with(megabits, |n| {
            self.bridge_host.run(&format!(
                "ip link add name down{n} type veth peer name near{n}
ip link add name up{n} type veth peer name far{n}
ip link set dev near{n} up
ip link set dev far{n} up"
            ))?;
            let mut command = Command::new("python3");
            command.args(["-c", include_str!("delay_line.py")]);
            command.args([format!("near{n}"), format!("far{n}")]);
            command.arg((round_trip / 2).as_secs_f64().to_string());
            let mut delay_line = self.bridge_host.enter(|| Process::start(command, log))?;
            super::wait_until("the delay line", || {
                delay_line.ensure_running(log)?;
                Ok(std::fs::read_to_string(log)?.starts_with("ready"))
            })?;
            Ok(Some(delay_line))
        })
    }

    /// Adds a site. `connect` gets its number N, creates the connected devices `downN` and `upN`, and returns the
    /// process that forwards between them, if there is one.
    fn site_with(
        &self,
        megabits: u32,
        connect: impl FnOnce(u16) -> Result<Option<Process>>,
    ) -> Result<Site<'_>> {
        let n = self.next_number.fetch_add(1, Ordering::Relaxed);
        let site = Site {
            network: self,
            number: n,
            _delay_line: connect(n)?,
        };
        self.bridge_host.run(&format!(
            "ip link add name site{n} up type bridge
ip link set dev down{n} master {CORE} up
ip link set dev up{n} master site{n} up"
        ))?;
        site.set_rate(megabits)?;
        Ok(site)
    }

    fn host_at(&self, bridge: &str, megabits: Option<u32>) -> Result<Host> {
        let n = self.next_number.fetch_add(1, Ordering::Relaxed);
        let namespace = create_namespace()?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        let [high, low] = n.to_be_bytes();
        let port = format!("port{n}");
        let host = Host {
            namespace,
            address: Ipv4Addr::new(10, 9, high, low),
        };
        let shaped = |device| megabits.map_or(String::new(), |rate| tc_command(device, rate));
        self.bridge_host.run(&format!(
            "ip link add name {port} type veth peer name eth0 netns {path}
ip link set dev {port} master {bridge} up\n{}",
            shaped(&port)
        ))?;
        host.run(&format!(
            "ip link set dev lo up
ip address add {}/16 dev eth0
ip link set dev eth0 up
ip route replace 10.9.0.0/16 dev eth0 congctl cubic\n{}",
            host.address,
            shaped("eth0")
        ))?;
        Ok(host)
    }
}

/// A group of hosts that share one link to the core network.
pub(crate) struct Site<'a> {
    network: &'a Network,
    number: u16,
    _delay_line: Option<Process>,
}

impl Site<'_> {
    /// Adds a host to the site. Its port has no limit.
    pub(crate) fn add_host(&self) -> Result<Host> {
        let bridge = format!("site{}", self.number);
        self.network.host_at(&bridge, None)
    }

    /// Returns the bytes that the site has received over its link, including Ethernet, IP and TCP headers and
    /// retransmissions.
    pub(super) fn bytes_received(&self) -> Result<u64> {
        self.bytes_through("down")
    }

    /// Returns the bytes that have crossed the link in both directions, counted as in [`Self::bytes_received`].
    pub(crate) fn bytes_transferred(&self) -> Result<u64> {
        Ok(self.bytes_received()? + self.bytes_through("up")?)
    }

    fn bytes_through(&self, direction: &str) -> Result<u64> {
        let device = format!("{direction}{}", self.number);
        self.network.bridge_host.bytes_queued_on(&device)
    }

    /// Limits the link to `megabits` Mbit/s in each direction.
    fn set_rate(&self, megabits: u32) -> Result<()> {
        let devices = ["down", "up"].map(|direction| format!("{direction}{}", self.number));
        let commands = devices.map(|device| tc_command(&device, megabits));
        self.network.bridge_host.run(&commands.concat()).map(drop)
    }

    /// Makes the link silently drop all traffic.
    pub(super) fn cut_link(&self) -> Result<()> {
        self.set_link("nomaster")
    }

    pub(super) fn restore_link(&self) -> Result<()> {
        self.set_link(&format!("master {CORE}"))
    }

    fn set_link(&self, how: &str) -> Result<()> {
        let set = format!("ip link set dev down{} {how}", self.number);
        self.network.bridge_host.run(&set).map(drop)
    }
}
