//! The upload path of the `rbd` driver: creates an image named after the key and writes it with concurrent calls. The
//! location names the image's snapshot, which is created last, so nothing is visible until the upload is complete.

use std::{collections::VecDeque, io, ops::Range, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    FutureExt as _, TryFutureExt as _,
    future::{BoxFuture, try_join_all},
};
use glimpse_base::sparse::nonzero_ranges;

use super::{
    client::{AsyncImage, Client, Session},
    ffi::{Image, Pool, SnapshotOp},
    images::{self, MARK_KEY},
    location::{Location, SNAPSHOT},
};
use crate::{
    Attempt, Result, StoreError, Stored, Write,
    buffer::{Buffer, Buffers},
    errors::NotFoundExt as _,
    remote::{log_cleanup_failure, mark, spawn_upload_cleanup},
    upload::SizeCheck,
};

/// Bytes per write call.
const PIECE_BYTES: usize = 4 << 20;

/// Minimum and maximum growth step, in bytes. An image of unknown size doubles when it is full, within these limits.
const GROWTH_STEP_RANGE: (u64, u64) = (64 << 20, 8 << 30);

pub(super) struct RbdWrite {
    client: Arc<Client>,
    session: Arc<Session>,
    attempt: Attempt,
    /// The open RBD image. `None` once the upload has finished or its cleanup has started.
    image: Option<Arc<AsyncImage>>,
    count: SizeCheck,
    /// Whether blocks of zeros are left out.
    is_thin: bool,
    /// The image's current size, and the offset of the next piece.
    image_size: u64,
    offset: u64,
    buffers: Buffers,
    filling: Option<Buffer>,
    /// The pending writes, one per piece, oldest first.
    writing: VecDeque<BoxFuture<'static, io::Result<()>>>,
}

impl RbdWrite {
    pub(super) async fn begin(client: Arc<Client>, key: String, size: Option<u64>) -> Result<Self> {
        let session = client.get_or_connect().await?;
        // Build the writer in the same blocking call as the image, so that its `Drop` removes the image even if the
        // caller was cancelled.
        let runner = Arc::clone(&session);
        let begun = runner.run_blocking(move |pool| {
            let (image, id) = create_rbd_image_for_upload(&client, pool, &key)?;
            Ok(Self {
                buffers: Buffers::new(client.settings.parallel_parts + 1, PIECE_BYTES),
                is_thin: client.settings.thin_provisioning,
                client,
                session,
                attempt: Attempt { key, id },
                image: Some(Arc::new(AsyncImage::new(image))),
                count: SizeCheck::new(size),
                image_size: 0,
                offset: 0,
                filling: None,
                writing: VecDeque::new(),
            })
        });
        let write = begun.await.optional()?;
        write.ok_or_else(|| StoreError::unavailable("its pool or data_pool does not exist"))
    }

    /// Leaves out blocks of zeros, whatever the store's setting.
    pub(super) fn thin(mut self) -> Self {
        self.is_thin = true;
        self
    }

    fn image(&self) -> Result<Arc<AsyncImage>> {
        self.image
            .clone()
            .ok_or_else(|| StoreError::unavailable("the upload has already ended"))
    }

    async fn write_piece(&mut self, piece: Bytes) -> Result<()> {
        let offset = self.offset;
        let end = self.offset + piece.len() as u64;
        if end > self.image_size {
            let (min_step, max_step) = GROWTH_STEP_RANGE;
            let doubled = self.image_size + self.image_size.clamp(min_step, max_step);
            self.resize(self.count.declared.unwrap_or(doubled)).await?;
        }
        self.wait_for_writes(self.client.settings.parallel_parts.saturating_sub(1))
            .await?;
        let image = self.image()?;
        let write = |run: Range<usize>| image.write(offset + run.start as u64, piece.slice(run));
        let calls = if self.is_thin {
            nonzero_ranges(&piece).into_iter().map(write).collect()
        } else {
            vec![write(0..piece.len())]
        };
        if !calls.is_empty() {
            self.writing
                .push_back(try_join_all(calls).map_ok(drop).boxed());
        }
        self.offset = end;
        Ok(())
    }

    /// Waits until at most `limit` pieces are in flight.
    async fn wait_for_writes(&mut self, limit: usize) -> Result<()> {
        while self.writing.len() > limit
            && let Some(oldest) = self.writing.pop_front()
        {
            self.session.await_with_timeout(oldest).await?;
        }
        Ok(())
    }

    async fn resize(&mut self, size: u64) -> Result<()> {
        self.wait_for_writes(0).await?;
        if size != self.image_size {
            let image = self.image()?;
            self.session
                .run_blocking(move |_| image.resize(size))
                .await?;
            self.image_size = size;
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<u64> {
        let size = self.count.finish()?;
        if let Some(rest) = self.filling.take() {
            self.write_piece(rest.freeze()).await?;
        }
        self.resize(size).await?;
        let image = self.image()?;
        let seal = move |_: &_| {
            image.flush()?;
            image.apply_snapshot_op(SnapshotOp::Create, SNAPSHOT)?;
            image.apply_snapshot_op(SnapshotOp::Protect, SNAPSHOT)
        };
        self.session.run_blocking(seal).await?;
        self.close().await?;
        Ok(size)
    }

    /// Closes the image, after which it can be removed.
    fn close(&mut self) -> impl Future<Output = Result<()>> + use<> {
        let session = Arc::clone(&self.session);
        let image = self.image.take();
        let close = move |_: &_| {
            if let Some(image) = image.and_then(Arc::into_inner) {
                image.close();
            }
            Ok(())
        };
        async move { session.run_blocking(close).await }
    }

    fn remove_partial_image(&mut self) -> impl Future<Output = Result<()>> + use<> {
        let close = self.close();
        let client = Arc::clone(&self.client);
        let attempt = self.attempt.clone();
        async move {
            close.await?;
            // Get the current connection, since the upload's own may be what failed.
            let session = client.get_or_connect().await?;
            session
                .run_blocking(move |pool| images::remove_image_if_id_matches(pool, &attempt))
                .await
        }
    }
}

/// Creates an empty image, records in its metadata that this upload created it, and returns it open with its ID.
/// Blocks.
fn create_rbd_image_for_upload(
    client: &Client,
    pool: &Arc<Pool>,
    key: &str,
) -> io::Result<(Image, String)> {
    let order = client.settings.part_size.max(1).ilog2();
    pool.ensure_rbd_trash_object()?;
    pool.create_image(key, order, &client.config.data_pool)?;
    let marked = pool.open_writable(key).and_then(|image| {
        let mark = mark::new_ownership_mark(&client.settings.owner, key);
        image.set_metadata(MARK_KEY, &mark)?;
        let id = image.id()?;
        Ok((image, id))
    });
    marked.inspect_err(|_| {
        log_cleanup_failure(pool.remove_image(key).map_err(StoreError::unavailable))
    })
}

#[async_trait]
impl Write for RbdWrite {
    async fn write(&mut self, mut data: Bytes) -> Result<()> {
        self.count.add(data.len())?;
        while !data.is_empty() {
            // Copy the data, because the caller has few buffers and cannot wait for Ceph to finish with this one.
            let mut buffer = match self.filling.take() {
                Some(buffer) => buffer,
                None => self.buffers.take().await,
            };
            buffer.fill(&mut data);
            if buffer.is_full() {
                self.write_piece(buffer.freeze()).await?
            } else {
                self.filling = Some(buffer);
            }
        }
        Ok(())
    }

    async fn skip(&mut self, bytes: u64) -> Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        if let Some(rest) = self.filling.take() {
            self.write_piece(rest.freeze()).await?;
        }

        // `commit` checks the count, and gives the image its full size.
        self.count.written += bytes;
        self.offset += bytes;
        Ok(())
    }

    async fn finish(mut self: Box<Self>) -> Result<Stored> {
        let committed = self.commit().await;
        if committed.is_err() {
            log_cleanup_failure(self.remove_partial_image().await);
        }
        let url = Location::from_key(Some(&self.session.fsid), &self.attempt.key)
            .url(&self.client.config);
        self.session.readers.remove(&url);
        committed.map(|size| Stored { url, size })
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        self.remove_partial_image().await
    }
}

impl Drop for RbdWrite {
    fn drop(&mut self) {
        if self.image.is_some() {
            spawn_upload_cleanup(self.remove_partial_image());
        }
    }
}
