//! Streams the body of a proxied request to the upstream.
//!
//! A client that sent `Expect: 100-continue` gets `100 Continue` when its body is first read. Reading is therefore
//! delayed until the upstream has sent its own `100 Continue`, so that a rejected client sends no body (RFC 9110
//! 10.1.1).

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use glimpse_config::Limits;
use glimpse_http::drain::DrainLimits;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use crate::{data::Tee, upstream::UploadProgress};

/// How long to wait for `100 Continue` from an upstream that may not support `Expect`. curl waits equally long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Gate {
    Closed,
    Open,
    /// The upstream sent its final response without asking for the body.
    Unwanted,
}

/// The body of a proxied request, which is held back until the upstream wants it.
pub(super) struct OutgoingBody {
    /// Holds the client's body until a connection to the upstream first reads from it. Until then, the request can be
    /// retried at another upstream address.
    flow: Arc<Mutex<Option<GatedBody>>>,
    gate: Arc<watch::Sender<Gate>>,
}

struct GatedBody {
    body: Body,
    gate: watch::Receiver<Gate>,
    opener: std::sync::Weak<watch::Sender<Gate>>,
    tee: Option<mpsc::Sender<Bytes>>,
    progress: UploadProgress,
    drain: DrainLimits,
}

impl OutgoingBody {
    pub(super) fn new(
        body: Body,
        expects: bool,
        tee: Option<&Tee>,
        progress: UploadProgress,
        limits: &Limits,
    ) -> Self {
        let initial = if expects { Gate::Closed } else { Gate::Open };
        let gate = Arc::new(watch::Sender::new(initial));
        let flow = GatedBody {
            body,
            gate: gate.subscribe(),
            opener: Arc::downgrade(&gate),
            tee: tee.map(|tee| tee.input.clone()),
            progress,
            drain: DrainLimits::from_limits(limits),
        };
        let flow = Arc::new(Mutex::new(Some(flow)));
        Self { flow, gate }
    }

    /// Returns the body for one attempt to send the request.
    pub(super) fn body(&self) -> Body {
        let unread = Arc::clone(&self.flow);
        Body::from_stream(stream::try_unfold(None, move |flow: Option<GatedBody>| {
            let flow = flow.or_else(|| unread.lock().take());
            async move {
                let mut flow =
                    flow.ok_or_else(|| axum::Error::new("the request body was already sent"))?;
                Ok::<_, axum::Error>(flow.next().await?.map(|piece| (piece, Some(flow))))
            }
        }))
    }

    /// Lets the client's body be read and forwarded. Call it when the upstream has sent `100 Continue`.
    pub(super) fn allow_forwarding(&self) {
        set_body_gate_if_closed(&self.gate, Gate::Open);
    }

    /// Records that the upstream has sent its final response. If it never asked for the body, returns a guard that must
    /// be kept until the response has been read: dropping the guard fails the body, which closes the connection.
    pub(super) fn on_final_response(&self) -> Option<impl Send + use<>> {
        set_body_gate_if_closed(&self.gate, Gate::Unwanted).then(|| Arc::clone(&self.gate))
    }
}

fn set_body_gate_if_closed(gate: &watch::Sender<Gate>, to: Gate) -> bool {
    gate.send_if_modified(|gate| {
        let is_closed = *gate == Gate::Closed;
        if is_closed {
            *gate = to;
        }
        is_closed
    })
}

impl GatedBody {
    async fn next(&mut self) -> Result<Option<Bytes>, axum::Error> {
        if *self.gate.borrow() != Gate::Open {
            let is_open = |gate: &Gate| *gate == Gate::Open;
            if timeout(CONTINUE_TIMEOUT, self.gate.wait_for(is_open))
                .await
                .is_err()
                && let Some(gate) = self.opener.upgrade()
            {
                set_body_gate_if_closed(&gate, Gate::Open);
            }
            self.gate
                .wait_for(is_open)
                .await
                .map_err(axum::Error::new)?;
        }
        let frame = self.body.frame().await.transpose()?;
        let piece = frame.and_then(|frame| frame.into_data().ok());
        self.progress.record(piece.as_ref().map_or(0, Bytes::len));
        if let (Some(tee), Some(piece)) = (&self.tee, &piece) {
            // Ignore errors, because the upload must succeed even if caching it fails.
            drop(tee.send(piece.clone()).await);
        }
        Ok(piece)
    }
}

impl Drop for GatedBody {
    /// Drains part of the remaining body. A client that is still sending might otherwise never see the response.
    fn drop(&mut self) {
        if self.body.is_end_stream() || *self.gate.borrow() != Gate::Open {
            return;
        }
        glimpse_base::concurrency::spawn(self.drain.discard(std::mem::take(&mut self.body)));
    }
}
