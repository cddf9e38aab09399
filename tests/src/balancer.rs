//! A round-robin load balancer for several nodes. It skips nodes that refuse the connection.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// A plain TCP load balancer on loopback, without health checks. It stops when dropped.
pub struct Balancer {
    port: u16,
    task: JoinHandle<()>,
}

impl Balancer {
    /// Starts a load balancer in front of the servers at the given addresses.
    pub async fn start(servers: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let servers = Arc::new(servers);
        let turn = Arc::new(AtomicUsize::new(0));
        let task = tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let servers = Arc::clone(&servers);
                let turn = Arc::clone(&turn);
                tokio::spawn(async move {
                    let first = turn.fetch_add(1, Ordering::Relaxed);
                    for next in first..first + servers.len() {
                        let server = &servers[next % servers.len()];
                        if let Ok(mut server) = TcpStream::connect(server).await {
                            drop(server.set_nodelay(true));
                            drop(client.set_nodelay(true));
                            drop(copy_bidirectional(&mut client, &mut server).await);
                            return;
                        }
                    }
                });
            }
        });
        Self { port, task }
    }

    /// Returns the load balancer's URL, as `http://host:port`.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
