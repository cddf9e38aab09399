//! Data on its way into a store, or into staging: the one way of all jobs.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use glimpse_registry::{command::UploadedData, task::STAGING};
use glimpse_store::StoreError;
use http_body::Frame;
use http_body_util::StreamBody;

use super::{Failure, Job};
use crate::{
    app::NamedStore,
    data::{
        hashes::Algorithm,
        objects,
        pipeline::{self, Bounds, Broken, Received, Room},
    },
    format::Inspector,
    signatures::Signature,
};

/// What is known of data before it comes.
pub(super) struct Incoming<'a> {
    /// Where it goes,
    pub(super) to: &'a NamedStore,
    /// and under which key, which is this task's alone.
    pub(super) key: &'a str,
    /// Bytes, if that is known.
    pub(super) size: Option<u64>,
    /// Bytes at most.
    pub(super) cap: u64,
    /// The longest pause between two pieces.
    pub(super) idle: Duration,
    /// What judges it.
    pub(super) inspector: Inspector,
    /// As in [`Bounds`].
    pub(super) algorithm: Option<Algorithm>,
    /// As in [`Bounds`].
    pub(super) signature: Option<&'a Arc<Signature>>,
}

impl Job {
    /// Puts all of `data`, durably, if it passes `check` at its end; otherwise nothing is left of it.
    pub(super) async fn put<E: std::fmt::Display>(
        &self,
        incoming: Incoming<'_>,
        data: impl Stream<Item = Result<Bytes, E>>,
        room: &impl Room,
        check: impl FnOnce(&Received) -> Result<(), Broken>,
    ) -> Result<UploadedData, Broken> {
        let Incoming { to, key, size, .. } = incoming;
        // What an attempt that was not recorded may have left.
        if to.name != STAGING && !self.app.quarantine(to, self.image).await? {
            return Err(StoreError::Exists.into());
        }
        objects::remove_key(to, key).await?;
        let mut writer = to.store.put(key, size).await?;
        let bounds = Bounds {
            declared: size,
            cap: incoming.cap,
            idle: incoming.idle,
            min_rate: 0,
            window: self.app.config.limits.upload_window,
            algorithm: incoming.algorithm,
            signature: incoming.signature,
        };
        let frames = data.map(|piece| piece.map(Frame::data));
        let received = pipeline::receive(
            &mut pin!(StreamBody::new(frames)),
            writer.as_mut(),
            incoming.inspector,
            bounds,
            room,
            &self.lost,
        )
        .await;
        let received = match received.and_then(|received| check(&received).map(|()| received)) {
            Ok(received) => received,
            Err(broken) => {
                if let Err(error) = writer.abort().await {
                    tracing::warn!(image.id = key, store = to.name, %error, "removing unfinished data failed");
                }
                return Err(broken);
            }
        };
        let finished = objects::finish(&self.app, to, writer, received).await;
        let (data, _) = finished.map_err(|unfinished| unfinished.broken)?;
        Ok(data)
    }
}

/// Why data did not come into staging, in words for who imports it.
pub(super) fn not_staged(broken: Broken) -> Failure {
    if let Broken::Store(StoreError::Full) = broken {
        return Failure::Failed("The staging area is full.".to_owned());
    }
    not_fetched(broken)
}

/// Why data did not come from where it was: that says it better than the pipeline.
pub(super) fn not_fetched(broken: Broken) -> Failure {
    if let Broken::Cut { cause, .. } = broken {
        return Failure::Failed(cause);
    }
    broken.into()
}
