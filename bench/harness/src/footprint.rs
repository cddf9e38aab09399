//! Tells the operator what a run will create and transfer, and checks that the project's quota has room for it.

use anyhow::{Result, ensure};
use reqwest::Method;
use tokio::time::timeout;

use super::{
    boot, options::ResolvedScenario, population::REQUEST_TIMEOUT, progress, scenario::Operation,
    target::Target,
};

/// What a run creates and transfers.
#[derive(Default)]
pub(crate) struct Footprint {
    /// The images that exist throughout the run, without its marker.
    images: u64,
    stored_mib: f64,
    /// The images that requests create. Each is deleted as soon as its request has finished.
    temporary_images: u64,
    uploaded_mib: f64,
    largest_upload_mib: f64,
    read_mib: f64,
    seconds: f64,
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}

impl Footprint {
    pub(crate) fn of(
        settled: &ResolvedScenario,
        boot: &[boot::Read],
        creates_images: bool,
    ) -> Self {
        let size = mib(settled.size);
        let boot_mib: f64 = boot.iter().map(|(_, length)| mib(*length)).sum();
        let mut footprint = Self {
            seconds: settled.arrival_rate.duration.as_secs_f64(),
            ..Self::default()
        };
        if creates_images {
            footprint.images = settled.images.into();
            footprint.stored_mib = f64::from(settled.images) * size;
        }
        if settled.scenario.warm {
            footprint.read_mib = f64::from(settled.images) * size;
        }

        for (_, operation) in settled.plan.iter() {
            match operation {
                Operation::Download(_) | Operation::Scan(_) => footprint.read_mib += size,
                Operation::Range(_, _, length) => footprint.read_mib += mib(*length),
                Operation::Boot(_) => footprint.read_mib += boot_mib,
                Operation::Create => footprint.temporary_images += 1,
                Operation::Upload => {
                    footprint.temporary_images += 1;
                    footprint.largest_upload_mib = mib(settled.upload_size);
                    footprint.uploaded_mib += mib(settled.upload_size);
                }
                Operation::List | Operation::Show(_) | Operation::Update(_) => {}
            }
        }
        footprint
    }

    /// Returns whether the run creates any image.
    pub(crate) fn creates_images(&self) -> bool {
        self.images + self.temporary_images > 0
    }

    /// Prints what the run will do to the service at `endpoints`.
    pub(crate) fn announce(&self, endpoints: &str) {
        progress::say(&format!(
            "This run loads {endpoints} for {} s, and reads {:.0} MiB.",
            self.seconds, self.read_mib
        ));
        if self.creates_images() {
            progress::say(&format!(
                "It creates {} images with {:.0} MiB, and one without data that marks the run as in progress.",
                self.images, self.stored_mib
            ));
        }
        if self.temporary_images > 0 {
            progress::say(&format!(
                "Its requests create {} more images with {:.0} MiB, and delete each at once.",
                self.temporary_images, self.uploaded_mib
            ));
        }
    }

    /// Fails unless the quota has room for the run's images, its marker and one temporary image.
    pub(crate) async fn check_quota(&self, target: &Target) -> Result<()> {
        if !self.creates_images() {
            return Ok(());
        }
        // Older services lack this call, and a policy may forbid it.
        let report = target.call(Method::GET, "/v2/info/usage", None);
        let report = timeout(REQUEST_TIMEOUT, report).await?.unwrap_or_default();

        let count = self.images + 1 + self.temporary_images.min(1);
        let size = (self.stored_mib + self.largest_upload_mib).ceil();
        let mut is_limited = false;
        for (name, unit, needed) in [
            ("image_count_total", "images", count as f64),
            ("image_size_total", "MiB", size),
        ] {
            let quota = &report["usage"][name];
            // A negative limit means that there is none.
            let Some(limit) = quota["limit"].as_f64().filter(|limit| *limit >= 0.0) else {
                continue;
            };
            let free = (limit - quota["usage"].as_f64().unwrap_or(0.0)).max(0.0);
            ensure!(
                needed <= free,
                "the run needs {needed} {unit}, but the quota {name} has room for {free}; lower --images or --size"
            );
            is_limited = true;
        }

        progress::say(if is_limited {
            "The project's quota has room for this."
        } else {
            "No quota was checked, because the service reported no unified limits for this project."
        });
        Ok(())
    }
}
