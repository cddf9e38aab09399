//! The connections over which simulated nodes stream copies.
//!
//! They behave like TCP. Data waits while its link is cut, and a node that loses power does not close its connections.

use std::{io, time::Duration};

use async_trait::async_trait;
use axum::{body::Body, response::Response};
use futures_util::{StreamExt as _, stream};
use http::Request;
use rand::RngExt as _;
use tokio::{sync::oneshot, time::sleep};

use super::state::SimDisks;
use crate::simulation::peers::Route;

/// One direction of a connection.
struct Link {
    disks: SimDisks,
    from: u64,
    to: u64,
}

impl Link {
    /// Waits until a message has crossed the link.
    async fn wait_for_delivery(&self) {
        let max_delay = self.disks.lock().delay;
        let delay = self.disks.lock().rng.random_range(0..=max_delay);
        sleep(Duration::from_millis(1 + delay)).await;
        while self.is_blocked() {
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn is_blocked(&self) -> bool {
        let state = self.disks.lock();
        state.cut_links.contains(&(self.from, self.to)) || state.ports[&self.from].is_closed()
    }

    /// Returns `body` as it arrives at the other end. Its end and its errors must cross the link too.
    fn transmit_body(self, body: Body) -> Body {
        let start = (self, body.into_data_stream());
        Body::from_stream(stream::unfold(start, |(link, mut pieces)| async move {
            let piece = pieces.next().await;
            link.wait_for_delivery().await;
            piece.map(|piece| (piece, (link, pieces)))
        }))
    }
}

/// The connections that one node opens.
pub(super) struct Connections {
    pub(super) disks: SimDisks,
    pub(super) from: u64,
}

#[async_trait]
impl Route for Connections {
    async fn call(&self, node: u64, request: Request<Body>) -> io::Result<Response> {
        let [out, back] = [(self.from, node), (node, self.from)].map(|(from, to)| Link {
            disks: self.disks.clone(),
            from,
            to,
        });
        out.wait_for_delivery().await;
        let (respond, response) = oneshot::channel();
        let call = (request.map(|body| out.transmit_body(body)), respond);
        let port = self.disks.lock().ports[&node].clone();
        port.send(call)
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
        let response = response.await.map_err(|_| io::ErrorKind::ConnectionReset)?;
        back.wait_for_delivery().await;
        Ok(response.map(|body| back.transmit_body(body)))
    }
}
