//! Cuts the data of one upload into parts, and decides when each is sent.

use std::{mem, sync::Arc};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use glimpse_base::concurrency::spawn;
use tokio::{sync::watch, task::JoinSet, time::Instant};

use super::{Part, Target, UploadProtocol, UploadedPart, next_upload_part_size};
use crate::{
    Attempt, Result, StoreError, Stored, Write,
    buffer::BLOCK,
    remote::{
        body::RequestBody, http_client, log_cleanup_failure, spawn_upload_cleanup,
        streaming::StreamedPart,
    },
    upload::SizeCheck,
};

pub(super) struct PartWrite<S: UploadProtocol> {
    target: Arc<Target<S>>,
    count: SizeCheck,
    /// The full blocks of the current part.
    blocks: watch::Sender<Vec<Bytes>>,
    /// The bytes after those blocks.
    open_block: BytesMut,
    /// How many bytes of the current part have arrived.
    filled: u64,
    /// When the upload became ready for the current part.
    part_began: Instant,
    /// The request for the current part, if that is being streamed.
    streamed: Option<StreamedPart>,
    /// The total size of all earlier parts.
    earlier_bytes: u64,
    /// The multipart upload on the server. Set from the first part until the upload completes or its cleanup starts.
    attempt: Option<Attempt>,
    parts: u32,
    sending: JoinSet<Result<UploadedPart>>,
    sent: Vec<UploadedPart>,
}

impl<S: UploadProtocol> PartWrite<S> {
    pub(super) fn new(target: Target<S>, declared_size: Option<u64>) -> Self {
        Self {
            target: Arc::new(target),
            count: SizeCheck::new(declared_size),
            blocks: watch::Sender::default(),
            open_block: BytesMut::new(),
            filled: 0,
            part_began: Instant::now(),
            streamed: None,
            earlier_bytes: 0,
            attempt: None,
            parts: 0,
            sending: JoinSet::new(),
            sent: Vec::new(),
        }
    }

    /// Returns the size at which the current part is full.
    fn full_part_size(&self) -> u64 {
        let min_size = self.target.uploads.settings.part_size;
        next_upload_part_size(
            min_size,
            S::PART_LIMIT,
            self.count.declared,
            self.earlier_bytes,
        )
    }

    fn close_block(&mut self) {
        let block = mem::take(&mut self.open_block).freeze();
        if !block.is_empty() {
            self.blocks.send_modify(|blocks| blocks.push(block));
        }
    }

    fn take_blocks(&mut self) -> Vec<Bytes> {
        self.close_block();
        mem::take(&mut self.blocks).borrow().clone()
    }

    /// Returns the multipart upload, and starts it if necessary.
    async fn multipart_upload(&mut self) -> Result<Attempt> {
        Ok(match &self.attempt {
            Some(attempt) => attempt.clone(),
            None => self
                .attempt
                .insert(self.target.start_multipart().await?)
                .clone(),
        })
    }

    /// Starts the request for the current part if that arrives slowly. The request needs the part's final size, which
    /// only an upload with a declared size knows.
    async fn stream_part_if_slow(&mut self) -> Result<()> {
        let declared = self.count.declared.unwrap_or(0);
        let size = self
            .full_part_size()
            .min(declared.saturating_sub(self.earlier_bytes));
        // An object of one part becomes visible with its last byte, so it must wait for `finish`.
        let is_whole_object = size == declared;
        if is_whole_object
            || self.filled >= size
            || self.streamed.is_some()
            || !self.target.streaming.should_start(self.part_began)
        {
            return Ok(());
        }

        let attempt = self.multipart_upload().await?;
        let target = Arc::clone(&self.target);
        let number = self.parts + 1;
        let part = Part {
            body: RequestBody::growing(size, &self.blocks),
            checksum: None,
        };
        let request = spawn(glimpse_base::trace::propagate(async move {
            http_client::required_etag(&target.server.put_part(&attempt, number, &part).await?)
        }));
        self.streamed = Some(StreamedPart::new(request));
        Ok(())
    }

    /// Starts sending the buffered part, then waits until another part may be buffered.
    async fn send_part(&mut self) -> Result<()> {
        let target = Arc::clone(&self.target);
        let attempt = self.multipart_upload().await?;
        let blocks = self.take_blocks();
        let streamed = self.streamed.take();
        let size = mem::take(&mut self.filled);
        self.earlier_bytes += size;
        self.parts += 1;
        let number = self.parts;

        let needed = u32::try_from(blocks.len()).unwrap_or(u32::MAX);
        let memory = Arc::clone(&target.uploads.memory).try_acquire_many_owned(needed);
        // If other uploads hold all the shared memory, do not wait for it. Send one part at a time instead.
        let max_in_flight = match memory {
            Ok(_) => target.uploads.settings.parallel_parts.saturating_sub(1),
            Err(_) => 0,
        };
        self.sending
            .spawn(glimpse_base::trace::propagate(async move {
                let _memory = memory;
                let etag = target
                    .store_part(&attempt, number, blocks, streamed)
                    .await?;
                Ok(UploadedPart { number, size, etag })
            }));

        self.wait_for_parts(max_in_flight).await?;
        self.part_began = Instant::now();
        Ok(())
    }

    /// Waits until at most `limit` parts are in flight.
    async fn wait_for_parts(&mut self, limit: usize) -> Result<()> {
        while self.sending.len() > limit
            && let Some(joined) = self.sending.join_next().await
        {
            self.sent.push(joined.map_err(StoreError::unavailable)??);
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<u64> {
        let size = self.count.finish()?;
        let target = Arc::clone(&self.target);
        let (server, key, mark) = (&target.server, &target.key, &target.mark);
        if let Some(attempt) = self.attempt.clone() {
            self.send_part().await?;
            self.wait_for_parts(0).await?;
            self.sent.sort_by_key(|part| part.number);
            let complete = || server.complete_multipart(&attempt, mark, &self.sent);
            target.create_and_verify_object(size, complete).await?;
            self.attempt = None;
        } else {
            let part = target.build_part_with_checksum(self.take_blocks()).await?;
            let put = || server.put_whole(key, mark, &part);
            target.create_and_verify_object(size, put).await?;
        }
        Ok(size)
    }

    /// Removes the parts that were uploaded.
    fn discard_parts(&mut self) -> impl Future<Output = Result<()>> + use<S> {
        let attempt = self.attempt.take();
        let mut sending = mem::take(&mut self.sending);
        // Without its blocks, the request for an incomplete part fails at once.
        self.blocks = watch::Sender::default();
        let streamed = self.streamed.take();
        let target = Arc::clone(&self.target);
        async move {
            // Wait for pending parts instead of aborting them: an aborted request could still arrive after the
            // cleanup.
            while sending.join_next().await.is_some() {}
            if let Some(request) = streamed {
                drop(request.await);
            }
            let Some(attempt) = attempt else {
                return Ok(());
            };
            let retry = target.uploads.settings.retry;
            retry.run(|| target.server.discard(&attempt)).await
        }
    }
}

#[async_trait]
impl<S: UploadProtocol> Write for PartWrite<S> {
    async fn write(&mut self, mut data: Bytes) -> Result<()> {
        self.count.add(data.len())?;
        while !data.is_empty() {
            // Send a full part only once more data has arrived, so that the last part is never empty.
            if self.filled == self.full_part_size() {
                self.send_part().await?;
            }
            // Copy the data, because the caller has few buffers and cannot wait until the server has the whole part.
            let room = BLOCK - self.open_block.len();
            let taken = data.split_to(data.len().min(room));
            self.open_block.reserve(room);
            self.open_block.extend_from_slice(&taken);
            self.filled += taken.len() as u64;
            if taken.len() == room {
                self.close_block();
            }
        }
        self.stream_part_if_slow().await
    }

    async fn finish(mut self: Box<Self>) -> Result<Stored> {
        let committed = self.commit().await;
        if committed.is_err() {
            log_cleanup_failure(self.target.remove_own_object().await);
            log_cleanup_failure(self.discard_parts().await);
        }
        let url = self.target.url.clone();
        committed.map(|size| Stored { url, size })
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        self.discard_parts().await
    }
}

impl<S: UploadProtocol> Drop for PartWrite<S> {
    fn drop(&mut self) {
        if self.attempt.is_some() {
            spawn_upload_cleanup(self.discard_parts());
        }
    }
}
