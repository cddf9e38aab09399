//! The body of a request on its way to the upstream.
//!
//! A client that expects `100 Continue` gets it when its body is first read. So that is put off until the upstream has
//! said the same, and a client that is refused sends nothing (RFC 9110 10.1.1).

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use crate::{
    config::Limits,
    data::upload::Drain,
    edge::{data::Tee, upstream::Progress},
};

/// An upstream that knows no expectations is waited for so long, as curl does.
const EXPECTATION: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Gate {
    Closed,
    Open,
    /// The upstream has answered without it.
    Unwanted,
}

/// See the module.
pub(super) struct Outgoing {
    /// Until a connection first asks for it: another address may be tried till then.
    flow: Arc<Mutex<Option<Flow>>>,
    gate: Arc<watch::Sender<Gate>>,
}

struct Flow {
    body: Body,
    gate: watch::Receiver<Gate>,
    opener: std::sync::Weak<watch::Sender<Gate>>,
    tee: Option<mpsc::Sender<Bytes>>,
    progress: Progress,
    drain: Drain,
}

impl Outgoing {
    pub(super) fn new(
        body: Body,
        expects: bool,
        tee: Option<&Tee>,
        progress: Progress,
        limits: &Limits,
    ) -> Self {
        let gate = Arc::new(watch::Sender::new(if expects {
            Gate::Closed
        } else {
            Gate::Open
        }));
        let flow = Flow {
            body,
            gate: gate.subscribe(),
            opener: Arc::downgrade(&gate),
            tee: tee.map(Tee::input),
            progress,
            drain: Drain::of(limits),
        };
        let flow = Arc::new(Mutex::new(Some(flow)));
        Self { flow, gate }
    }

    /// For one try.
    pub(super) fn body(&self) -> Body {
        let unread = Arc::clone(&self.flow);
        Body::from_stream(stream::try_unfold(None, move |flow: Option<Flow>| {
            let flow = flow.or_else(|| unread.lock().take());
            async move {
                let mut flow = flow.ok_or_else(|| axum::Error::new("the body was sent already"))?;
                Ok::<_, axum::Error>(flow.next().await?.map(|piece| (piece, Some(flow))))
            }
        }))
    }

    /// The upstream wants it.
    pub(super) fn go_on(&self) {
        leave_closed(&self.gate, Gate::Open);
    }

    /// The upstream has answered. A body that it never wanted breaks its connection, but only once this is dropped:
    /// the answer is still to be read from there.
    pub(super) fn answered(&self) -> Option<impl Send + use<>> {
        leave_closed(&self.gate, Gate::Unwanted).then(|| Arc::clone(&self.gate))
    }
}

fn leave_closed(gate: &watch::Sender<Gate>, to: Gate) -> bool {
    gate.send_if_modified(|gate| {
        let is_closed = *gate == Gate::Closed;
        if is_closed {
            *gate = to;
        }
        is_closed
    })
}

impl Flow {
    async fn next(&mut self) -> Result<Option<Bytes>, axum::Error> {
        if *self.gate.borrow() != Gate::Open {
            let is_open = |gate: &Gate| *gate == Gate::Open;
            if timeout(EXPECTATION, self.gate.wait_for(is_open))
                .await
                .is_err()
                && let Some(gate) = self.opener.upgrade()
            {
                leave_closed(&gate, Gate::Open);
            }
            self.gate
                .wait_for(is_open)
                .await
                .map_err(axum::Error::new)?;
        }
        let frame = self.body.frame().await.transpose()?;
        let piece = frame.and_then(|frame| frame.into_data().ok());
        self.progress.note(piece.as_ref().map_or(0, Bytes::len));
        if let (Some(tee), Some(piece)) = (&self.tee, &piece) {
            // The upload does not need the cache.
            drop(tee.send(piece.clone()).await);
        }
        Ok(piece)
    }
}

impl Drop for Flow {
    /// A client that is still sending sees the answer only if some of that is read.
    fn drop(&mut self) {
        if self.body.is_end_stream() || *self.gate.borrow() != Gate::Open {
            return;
        }
        tokio::spawn(self.drain.read(std::mem::take(&mut self.body)));
    }
}
