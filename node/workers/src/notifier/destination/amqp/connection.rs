//! Opens an AMQP connection over a plain or TLS socket.
//!
//! lapin is built without its own TLS, so that brokers are verified like every other server. It takes the type of its
//! socket from an `async_rs` reactor, so this module defines a reactor whose socket may be a TLS stream.

use std::{
    io,
    net::{Shutdown, SocketAddr},
    os::fd::AsFd as _,
    sync::Arc,
    time::{Duration, Instant},
};

use async_compat::Compat;
use async_rs::{
    Runtime, Tokio,
    traits::Reactor,
    util::{DummyIO, RuntimeParts},
};
use futures_io::{AsyncRead, AsyncWrite};
use futures_util::Stream;
use glimpse_config::Broker;
use lapin::{
    AsyncTcpStream, Connection, ConnectionProperties,
    uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo},
};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, runtime::Handle};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

use super::Error;

/// How long a dropped connection may take to close properly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

type Socket = Compat<Either<TcpStream, TlsStream<TcpStream>>>;

/// Connects and logs in. Keep the guard for as long as the connection.
pub(super) async fn connect_to_broker(
    broker: &Broker,
    tls: Option<ClientConfig>,
    heartbeat_timeout: Duration,
) -> Result<(Connection, SocketGuard), Error> {
    let tcp = TcpStream::connect((broker.host.clone(), broker.port)).await?;
    tcp.set_nodelay(true)?;
    let duplicate = std::net::TcpStream::from(tcp.as_fd().try_clone_to_owned()?);
    let guard = SocketGuard(Arc::new(duplicate));

    let socket: Socket = Compat::new(match tls {
        None => Either::Left(tcp),
        Some(tls) => {
            let name = ServerName::try_from(broker.host.clone()).map_err(io::Error::other)?;
            let connector = TlsConnector::from(Arc::new(tls));
            Either::Right(connector.connect(name, tcp).await?)
        }
    });

    let uri = AMQPUri {
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority {
            userinfo: AMQPUserInfo {
                username: broker.username.clone(),
                password: broker.password.reveal().to_owned(),
            },
            host: broker.host.clone(),
            port: broker.port,
        },
        vhost: broker.vhost.clone(),
        query: AMQPQueryString {
            heartbeat: u16::try_from(heartbeat_timeout.as_secs()).ok(),
            ..AMQPQueryString::default()
        },
    };
    let runtime = Runtime::new(RuntimeParts::new(
        Tokio::current(),
        SocketReactor(Tokio::current()),
    ));
    let properties = ConnectionProperties::default().with_connection_name("glimpse".into());

    // lapin's own reconnection is off, so it asks for a socket only once.
    let socket = Mutex::new(Some(socket));
    let connecting = Connection::connector(
        uri,
        runtime,
        async move |_, _| {
            let taken = socket.lock().take();
            let missing = || lapin::Error::from(io::Error::from(io::ErrorKind::NotConnected));
            taken.map(AsyncTcpStream::Plain).ok_or_else(missing)
        },
        properties,
    );
    Ok((connecting.await?, guard))
}

/// Shuts a socket down shortly after it is dropped. lapin closes a dropped connection with a handshake, which a hung or
/// blocking broker never completes, so each retry would otherwise leave a thread and a socket behind.
pub(super) struct SocketGuard(Arc<std::net::TcpStream>);

impl Drop for SocketGuard {
    fn drop(&mut self) {
        let socket = Arc::clone(&self.0);
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                tokio::time::sleep(CLOSE_TIMEOUT).await;
                // This fails if the socket is closed already.
                socket.shutdown(Shutdown::Both).ok();
            });
        }
    }
}

/// Gives lapin tokio's timers and the type [`Socket`]. It opens no sockets itself.
#[derive(Debug, Clone)]
struct SocketReactor(Tokio);

impl Reactor for SocketReactor {
    type TcpStream = Socket;
    type Sleep = tokio::time::Sleep;

    fn register<H: Send + 'static>(
        &self,
        _socket: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<DummyIO, _>(io::Error::from(io::ErrorKind::Unsupported))
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, duration: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn tcp_connect_addr(
        &self,
        _address: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        std::future::ready(Err(io::Error::from(io::ErrorKind::Unsupported)))
    }
}
