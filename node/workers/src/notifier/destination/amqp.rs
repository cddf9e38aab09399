//! Publishes events to RabbitMQ. After any failure the connection is dropped, and the next attempt begins with the next
//! broker of the transport URL.

mod connection;
mod session;

use std::{io, time::Duration};

use anyhow::{Result, bail};
use glimpse_config::NotificationsConfig;
use glimpse_registry::events::Event;

use self::session::{Confirmed, Session};
use crate::notifier::destination::Delivery;

/// Why connecting or publishing to a broker failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Amqp(#[from] lapin::Error),
    #[error("{}", glimpse_base::tls::describe_error(.0))]
    Io(#[from] io::Error),
    #[error("no reply within notifications.timeout")]
    Timeout,
    #[error("it blocks publishers, because it is short of memory or disk space")]
    Blocked,
    #[error("it rejected a message; a queue may be full or unavailable")]
    Rejected,
    #[error("no queue took a message; the queue will be declared again")]
    Unroutable,
}

impl Error {
    /// Returns the reason that the broker gave for closing the channel or the connection.
    fn broker_close_reason(&self) -> Option<&str> {
        if let Self::Amqp(error) = self
            && let lapin::ErrorKind::ProtocolError(reply) = error.kind()
        {
            return Some(reply.get_message().as_str());
        }
        None
    }

    /// Returns true if the broker creates only durable queues, as RabbitMQ does from version 4.3 on.
    fn requires_durable_queues(&self) -> bool {
        self.broker_close_reason()
            .is_some_and(|text| text.contains("transient_nonexcl_queues"))
    }

    /// Returns the limit from RabbitMQ's `message size 70000 is larger than configured max size 65536`.
    fn parse_broker_size_limit(&self) -> Option<usize> {
        let (_, sizes) = self.broker_close_reason()?.split_once("message size ")?;
        sizes.split_once("max size ")?.1.parse().ok()
    }
}

/// Waits at most `limit` for an operation on a broker.
async fn with_timeout<T, E>(
    limit: Duration,
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, Error>
where
    Error: From<E>,
{
    let result = tokio::time::timeout(limit, operation).await;
    Ok(result.map_err(|_| Error::Timeout)??)
}

/// The configured brokers, and the connection to one of them.
pub(crate) struct AmqpPublisher {
    config: NotificationsConfig,
    /// The index of the broker to connect to next.
    next_broker: usize,
    session: Option<Session>,
    confirmed: Confirmed,
}

impl AmqpPublisher {
    pub(crate) fn new(config: &NotificationsConfig) -> Self {
        Self {
            config: config.clone(),
            next_broker: 0,
            session: None,
            confirmed: Confirmed::new(),
        }
    }

    pub(crate) async fn publish_events(
        &mut self,
        events: &[Event],
        delivery: &mut Delivery,
    ) -> Result<()> {
        // The session is put back only after a success, so that it never has unconfirmed messages from an earlier call.
        let mut session = match self.session.take().filter(Session::is_open) {
            Some(session) => session,
            None => self.connect_to_next_broker().await?,
        };
        let published = session
            .publish_events(&self.config, events, &mut self.confirmed, delivery)
            .await;
        if let Err(error) = published {
            if error.requires_durable_queues() {
                tracing::warn!(
                    "the broker refuses transient queues, so durable ones are declared; set \
                     notifications.amqp.durable_queues or quorum_queues to match the consumers"
                );
                self.config.amqp.durable_queues = true;
            }
            let error = if session.is_blocked_by_broker() {
                Error::Blocked
            } else {
                error
            };
            bail!("broker {}: {error}", session.broker);
        }
        self.session = Some(session);
        Ok(())
    }

    pub(crate) fn disconnect(&mut self) {
        self.session = None;
    }

    /// Tries each broker once, and returns a session with the first that accepts the login.
    async fn connect_to_next_broker(&mut self) -> Result<Session> {
        let brokers = self.config.amqp.brokers().map_err(anyhow::Error::msg)?;
        // The files are read for each connection, so that renewed certificates need no restart.
        let amqp = self.config.amqp.clone();
        let tls = tokio::task::spawn_blocking(move || amqp.tls_config()).await??;
        let mut failures = Vec::new();
        for _ in 0..brokers.len() {
            let broker = &brokers[self.next_broker];
            self.next_broker = (self.next_broker + 1) % brokers.len();
            let opening = Session::open(broker, tls.clone(), self.config.amqp.heartbeat_timeout);
            match with_timeout(self.config.timeout, opening).await {
                Ok(session) => {
                    tracing::info!(%broker, "connected to a notification broker");
                    return Ok(session);
                }
                Err(error) => failures.push(format!("broker {broker}: {error}")),
            }
        }
        bail!(failures.join("; "))
    }
}
