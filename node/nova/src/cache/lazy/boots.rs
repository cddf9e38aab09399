//! How long, and for how many bytes, the reads of recent boots from lazy images had to wait.
//!
//! Nova and QEMU open an image several times for one boot, and guests that run at the same time share one connection.
//! All opens of an image within a short time therefore count as one boot.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use glimpse_base::ImageId;
use glimpse_edge::clock;
use glimpse_protocol::reports::edge::BootReport;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cache::NovaMetrics;

/// Maximum number of boots that are remembered.
const MAX_BOOTS: usize = 64;

/// How long after a boot's first open further opens of the image belong to that boot.
const SAME_BOOT_WITHIN: Duration = Duration::from_secs(120);

/// The statistics of one boot.
pub(super) struct Boot {
    began: Instant,
    report: Mutex<BootReport>,
    metrics: Arc<NovaMetrics>,
}

impl Boot {
    pub(super) fn record_read_wait(&self, time: Duration, bytes: u32) {
        let mut report = self.report.lock();
        report.waited_seconds += time.as_secs_f64();
        report.waited_bytes += u64::from(bytes);
        self.metrics.nova_read_wait.inc_by(time.as_secs_f64());
        self.metrics.nova_read_wait_bytes.inc_by(bytes.into());
    }
}

/// The most recent boots, newest first.
#[derive(Default)]
pub(super) struct BootHistory(Mutex<VecDeque<Arc<Boot>>>);

impl BootHistory {
    /// Returns the boot to which an open of the image belongs, which may be a new one.
    pub(super) fn find_or_start_boot(&self, id: ImageId, metrics: &Arc<NovaMetrics>) -> Arc<Boot> {
        let image = id.to_string();
        let mut boots = self.0.lock();
        let mut recent = boots
            .iter()
            .take_while(|boot| boot.began.elapsed() < SAME_BOOT_WITHIN);
        if let Some(boot) = recent.find(|boot| boot.report.lock().image == image) {
            return Arc::clone(boot);
        }
        metrics.nova_boots.inc();
        let boot = Arc::new(Boot {
            began: Instant::now(),
            report: Mutex::new(BootReport {
                image,
                started_at: clock::unix_seconds(),
                waited_seconds: 0.0,
                waited_bytes: 0,
            }),
            metrics: Arc::clone(metrics),
        });
        boots.push_front(Arc::clone(&boot));
        boots.truncate(MAX_BOOTS);
        boot
    }

    pub(super) fn reports(&self) -> Vec<BootReport> {
        self.0
            .lock()
            .iter()
            .map(|boot| boot.report.lock().clone())
            .collect()
    }
}
