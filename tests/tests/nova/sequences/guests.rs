//! The boots and reads of a sequence, and their comparison with what Nova alone would have done.

use std::{io, time::Duration};

use glimpse_tests::eventually;
use tokio::time::timeout;

use super::{
    Sequence,
    images::{Image, Status},
    plan::{Format, READ_BYTES},
};
use crate::lazy::read;

impl Sequence {
    /// Returns why Nova would refuse the image now. Nova downloads with the owner's token, so the visibility and the
    /// edge's login do not matter.
    fn refusal_by_nova(&self, image: &Image) -> Option<&'static str> {
        if image.status == Status::Deleted {
            Some("deleted")
        } else if image.status == Status::Deactivated {
            Some("deactivated")
        } else if image.plan.format == Format::DamagedCluster {
            Some("damaged cluster")
        } else if image.plan.is_damaged_behind_glance && self.site.gateway.lock().is_glance {
            Some("damaged behind Glance")
        } else {
            None
        }
    }

    /// Boots a guest from an image, unless it has one or the edge leaves the image to Nova.
    pub(super) async fn boot(&mut self, index: usize) {
        let image = &self.images[index];
        if image.file.is_some() {
            return;
        }
        let place = format!("seed {}: image {}", self.seed, image.id);
        let refusal = self.refusal_by_nova(image);

        if !self.site.host.nova_finds(&image.id).await {
            let reason = match refusal {
                Some(reason) => reason,
                None if self.site.gateway.lock().is_glance => "behind Glance",
                None if image.plan.is_hold_refused => "without a hold",
                None => "for another reason",
            };
            self.happened.push(format!("left to Nova: {reason}"));
            return;
        }

        let file = match self.site.boot(&image.id).await {
            Ok(file) => file,
            Err(error) => {
                let has_outage =
                    self.awaits_confirmation || self.site.gateway.lock().failure.is_some();
                assert!(
                    refusal.is_some() || has_outage || image.may_lack_data,
                    "{place}: Nova could have downloaded it, but it does not open: {error}"
                );
                self.happened.push("open that fails".to_owned());
                return;
            }
        };
        assert_eq!(refusal, None, "{place}: Nova would have refused it");
        assert!(!image.plan.is_hold_refused, "{place}: it has no hold");

        self.happened.extend([
            "boot".to_owned(),
            format!("boot with the login {:?}", self.login),
            format!("boot of a {} image", image.plan.visibility),
            format!("boot of the format {:?}", image.plan.format),
        ]);
        self.images[index].file = Some(file);
    }

    /// Starts a read if the image has a guest, and leaves it waiting if it takes longer than `wait`.
    pub(super) async fn read(&mut self, index: usize, offset: usize, wait: Duration) {
        let Some(file) = &self.images[index].file else {
            return;
        };
        let mut reading = read(file, offset, READ_BYTES);
        match timeout(wait, &mut reading).await {
            Ok(result) => self.check_read(index, offset, result.unwrap()),
            Err(_) => {
                self.images[index].reads.push((offset, reading));
                self.happened.push("read that waits".to_owned());
            }
        }
    }

    /// Reads the disk of the image's guest, if it has one, and checks the reads that were left waiting.
    pub(super) async fn read_whole_disk(&mut self, index: usize) {
        let image = &mut self.images[index];
        let Some(file) = &image.file else {
            return;
        };
        let mut reads = std::mem::take(&mut image.reads);
        reads.push((0, read(file, 0, image.disk.len())));

        let what = format!("seed {}: all reads of {} end", self.seed, image.id);
        eventually(&what, async || {
            let have_ended = reads.iter().all(|(_, reading)| reading.is_finished());
            have_ended.then_some(())
        })
        .await;
        for (offset, reading) in reads {
            let result = reading.await.unwrap();
            self.check_read(index, offset, result);
        }
    }

    fn check_read(&mut self, index: usize, offset: usize, result: io::Result<Vec<u8>>) {
        let image = &self.images[index];
        let place = format!("seed {}: image {} at {offset}", self.seed, image.id);
        let bytes = result.unwrap_or_else(|error| panic!("{place}: {error}"));
        assert!(
            image.disk[offset..].starts_with(&bytes),
            "{place}: wrong bytes"
        );
        self.happened.push("read".to_owned());
    }
}
