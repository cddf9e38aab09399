//! Loopback ports for the servers that tests start.
//!
//! A port is reserved by a socket that is bound to it, does not listen, and stays open until the test process exits. The
//! bind is exclusive, so no other test or process can reserve the same port. `SO_REUSEADDR` is set afterwards, which lets a
//! server listen on the port, also after a restart. While no server listens, connections are refused.

use std::{
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    sync::atomic::{AtomicU32, Ordering},
};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};

/// The ports to choose from. They lie above the ports that xtask assigns to `tests/servers`, and below both the ports
/// of `tests/released` and Linux's ephemeral range.
const PORTS: Range<u16> = 11_000..28_000;

/// Reserves a port that nothing listens on.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Returns `127.0.0.1` with a [`free_port`].
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Reserves `count` consecutive ports and returns the first.
pub(crate) fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    static RESERVED: Mutex<Vec<Socket>> = Mutex::new(Vec::new());
    raise_open_file_limit();
    let candidates = u32::from(PORTS.end - PORTS.start - count);
    // Each process starts at a different port to make collisions rare.
    let start = std::process::id() * 61;
    for _ in 0..candidates {
        let offset = (start + NEXT.fetch_add(count.into(), Ordering::Relaxed)) % candidates;
        let first = PORTS.start + offset as u16;
        if let Some(sockets) = (first..first + count)
            .map(reserve)
            .collect::<Option<Vec<_>>>()
        {
            RESERVED.lock().extend(sockets);
            return first;
        }
    }
    panic!("no free port in {PORTS:?}");
}

fn reserve(port: u16) -> Option<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    socket.bind(&address.into()).ok()?;
    socket.set_reuse_address(true).expect("SO_REUSEADDR");
    Some(socket)
}

/// Raises the soft limit of open files to the hard limit. The API tests hold thousands of reservations and connections.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    setrlimit(Resource::Nofile, limit).expect("the limit of open files");
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn reserved_port_cannot_be_reserved_again() {
        let port = free_port();
        let address = (Ipv4Addr::LOCALHOST, port);
        assert!(reserve(port).is_none());
        assert!(TcpStream::connect(address).is_err());
        let server = TcpListener::bind(address).unwrap();
        TcpStream::connect(address).unwrap();
        drop(server);
        assert!(reserve(port).is_none());
    }
}
