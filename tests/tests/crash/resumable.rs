//! Kills a node with `kill -9` at random points during resumable uploads.
//!
//! Each client resumes from the offset that the node reports, as often as needed. A reported offset must never
//! decrease, every image must end up with the correct data, and no staged file or quota reservation may be left behind.

use std::time::Duration;

use bytes::Bytes;
use glimpse_tests::{Client, Node, Random, Setup, eventually};
use serde_json::json;

/// The number of concurrent uploads.
const UPLOADS: usize = 4;
/// The maximum size of an upload, in bytes.
const MAX_UPLOAD_BYTES: usize = 8 << 20;

/// One upload and its client's state.
struct Sender {
    id: String,
    data: Bytes,
    random: Random,
    /// The number of bytes that the node has acknowledged. It must never report fewer.
    acknowledged_bytes: usize,
}

impl Sender {
    fn path(&self) -> String {
        format!("/v2/images/{}/uploads/current", self.id)
    }

    /// Sends parts until the upload is complete. Returns false if the node died first.
    async fn send_remaining_parts(&mut self, client: &Client) -> bool {
        self.try_send_parts(client).await.is_some()
    }

    async fn try_send_parts(&mut self, client: &Client) -> Option<()> {
        loop {
            let head = client.call("HEAD", &self.path()).try_send().await.ok()?;
            if head.status == 404 {
                assert_eq!(
                    self.acknowledged_bytes, 0,
                    "{}: what was told is gone",
                    self.id
                );
                let first = client
                    .upload_request(&self.id)
                    .header("upload-complete", "?0");
                let first = first.header("upload-length", &self.data.len().to_string());
                // A 409 means that an earlier request to create the upload, whose response was lost, is still being
                // resolved.
                let response = first.try_send().await.ok()?;
                assert!(matches!(response.status, 201 | 409), "{}", response.text());
                continue;
            }
            let offset = head.expect(204).header("upload-offset")?.parse().ok()?;
            assert!(
                offset >= self.acknowledged_bytes,
                "{}: {offset} after {}",
                self.id,
                self.acknowledged_bytes
            );
            self.acknowledged_bytes = offset;
            let left = self.data.len() - offset;
            // Send parts of random length. Sometimes the final part is empty.
            let length = self.random.below(left + 1);
            let complete = if length == left { "?1" } else { "?0" };
            let part = client
                .call("PATCH", &self.path())
                .header("content-type", "application/partial-upload")
                .header("upload-offset", &offset.to_string())
                .header("upload-complete", complete)
                .body(self.data.slice(offset..offset + length));
            let response = part.try_send().await.ok()?.expect(204);
            if response.header("upload-complete") == Some("?1") {
                return Some(());
            }
            self.acknowledged_bytes = offset + length;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumable_uploads_continue_after_kills() {
    let mut random = Random::from_env("GLIMPSE_CRASH_SEED");
    let kills = std::env::var("GLIMPSE_KILL_ROUNDS").ok();
    let kills = kills.and_then(|kills| kills.parse().ok()).unwrap_or(200);
    let rounds = (kills / 10).max(2);
    let mut node = Setup::new()
        .set("limits.reserve_step", "1MiB")
        .set("limits.user_storage_quota", "64MiB")
        .start()
        .await;
    let mut cut = 0;
    for _ in 0..rounds {
        let mut senders = Vec::new();
        for _ in 0..UPLOADS {
            let length = random.below(MAX_UPLOAD_BYTES);
            senders.push(Sender {
                id: node
                    .client()
                    .create_queued(json!({"disk_format": "ami"}))
                    .await,
                data: random.bytes(length),
                random: Random::new(random.seed.wrapping_add(length as u64)),
                acknowledged_bytes: 0,
            });
        }
        // Kill the node in the first two rounds, and let the third run to completion.
        for last in [false, false, true] {
            let client = node.client();
            let work = senders.into_iter().map(|mut sender| {
                let client = client.clone();
                tokio::spawn(async move {
                    let done = sender.send_remaining_parts(&client).await;
                    (sender, done)
                })
            });
            let work: Vec<_> = work.collect();
            if !last {
                let waited = Duration::from_micros(random.below(150_000) as u64);
                tokio::time::sleep(waited).await;
                node.kill();
            }
            senders = Vec::new();
            for work in work {
                let (sender, done) = work.await.expect("a sender");
                assert!(done || !last, "{}: the node went away", sender.id);
                cut += usize::from(!done);
                senders.push(sender);
            }
            if !last {
                node.restart().await;
            }
        }
        verify_uploads(&node, &senders).await;
    }
    assert!(cut > 0, "no upload was ever cut");
}

async fn verify_uploads(node: &Node, senders: &[Sender]) {
    let client = node.client();
    for sender in senders {
        let data = client.download(&sender.id).await.expect(200);
        assert!(data.body == sender.data, "{}: other bytes", sender.id);
        client.remove(&sender.id).await.expect(204);
    }
    node.wait_for_file_count(0).await;
    eventually("no parts to be left", async || {
        node.staged_files().is_empty().then_some(())
    })
    .await;
}
