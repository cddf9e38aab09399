//! Keeps a member that starts on an empty disk from founding a cluster of its own.
//!
//! Nothing on such a node says that it was a member, but its former peers keep calling its address. A node therefore
//! listens for them before it creates its data directory.

use std::time::Duration;

use glimpse_config::{Config, peer_tls::TlsConfigs};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use crate::{
    connection,
    credentials::Credentials,
    wire::{self, ConnectionPurpose, Hello},
};

/// How long a new node listens. Members probe each other every second.
const LISTEN_TIME: Duration = Duration::from_millis(1500);

/// Returns true if members of a cluster call `cluster.listen`. Errors in the configuration give false, because the
/// start reports them later.
pub async fn detect_incoming_member_connections(config: &Config) -> bool {
    let Ok(credentials) = Credentials::open(config) else {
        return false;
    };
    let Ok(listener) = TcpListener::bind(&config.cluster.listen).await else {
        return false;
    };
    let tls = credentials.map(|credentials| credentials.configs());
    let mut callers = JoinSet::new();
    let member_calls = async {
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    if let Ok((stream, _)) = accepted {
                        callers.spawn(is_caller_cluster_member(stream, tls.clone()));
                    }
                }
                Some(caller) = callers.join_next() => {
                    if matches!(caller, Ok(true)) {
                        return;
                    }
                }
            }
        }
    };
    timeout(LISTEN_TIME, member_calls).await.is_ok()
}

async fn is_caller_cluster_member(stream: TcpStream, tls: Option<TlsConfigs>) -> bool {
    // The cluster's CA may have been on the lost disk, so a caller whose TLS this node cannot complete counts too.
    let uses_tls = connection::begins_with_tls(&stream).await;
    if uses_tls && tls.is_none() {
        return true;
    }
    let Ok((mut stream, _)) = connection::accept_peer_connection(stream, tls, LISTEN_TIME).await
    else {
        return uses_tls;
    };
    let hello = wire::read_json_line(&mut stream).await;
    hello.is_ok_and(|hello: Hello| {
        matches!(
            hello.wants,
            ConnectionPurpose::Send(_) | ConnectionPurpose::Call(_)
        )
    })
}
