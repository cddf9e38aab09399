//! The workers' configuration in the simulation, and the repair time that docs/reference/guarantees.md ("Time to
//! repair") guarantees for it.

use std::time::Duration;

use glimpse_config::WorkersConfig;

use crate::simulation::host::LEASE;

/// Maximum number of images in a simulated cluster.
pub(super) const MAX_IMAGES: u32 = 40;
pub(super) const MAX_IMAGE_BYTES: usize = (1 << 20) + 64;

pub(super) fn config() -> WorkersConfig {
    let ms = Duration::from_millis;
    let mut config = WorkersConfig {
        first_backoff: ms(50),
        max_backoff: ms(200),
        quarantine: ms(500),
        singleton_lease: LEASE,
        node_down_timeout: ms(1000),
        ..WorkersConfig::default()
    };
    let reaper = &mut config.reaper;
    (reaper.interval, reaper.first_backoff, reaper.max_backoff) = (ms(100), ms(50), ms(200));
    (
        reaper.sweep_interval,
        reaper.orphan_grace,
        reaper.max_orphans,
    ) = (ms(400), ms(500), 8);
    // Turn off the quarantine, because the oracle expects orphans to be deleted within the time limit.
    reaper.orphan_quarantine = Duration::ZERO;
    let auditor = &mut config.store_auditor;
    (auditor.interval, auditor.scan_interval) = (ms(1500), ms(1000));
    (auditor.recheck_delay, auditor.checkpoint_interval) = (ms(200), ms(100));
    (auditor.rate, auditor.read_size) = (128 << 20, 1 << 20);
    (auditor.reads_per_second, auditor.scans_per_second) = (200, 200);
    let registry = &mut config.registry_auditor;
    (registry.interval, registry.recheck_delay) = (ms(1500), ms(200));
    let replicator = &mut config.replicator;
    (replicator.poll, replicator.interval) = (ms(50), ms(1500));
    (replicator.rate, replicator.read_size) = (256 << 20, 1 << 20);
    (replicator.copies_per_second, replicator.checkpoint_interval) = (200, ms(100));
    replicator.keep_spooled = ms(700);
    config
}

/// Returns the time that one node needs to process one copy of every image at the given byte and copy rates.
fn full_pass_duration(rate: u64, per_second: u32) -> Duration {
    let by_bytes = Duration::from_secs_f64(MAX_IMAGE_BYTES as f64 / rate as f64);
    by_bytes.max(Duration::from_secs(1) / per_second) * MAX_IMAGES
}

/// Returns T, the maximum time until an inconsistency is detected.
fn max_detection_time() -> Duration {
    let WorkersConfig {
        store_auditor: auditor,
        reaper,
        node_down_timeout,
        ..
    } = config();
    let pass = full_pass_duration(auditor.rate, auditor.reads_per_second);
    let copy =
        auditor.interval.max(pass) + pass + auditor.recheck_delay + 2 * auditor.checkpoint_interval;
    let orphan = 2 * reaper.sweep_interval + reaper.orphan_grace;
    copy.max(orphan).max(node_down_timeout * 5 / 4)
}

/// Returns U, the maximum time from detection until the inconsistency is repaired.
fn max_repair_time() -> Duration {
    let config = config();
    let replicator = &config.replicator;
    let work = 4 * full_pass_duration(replicator.rate, replicator.copies_per_second);
    2 * config.singleton_lease
        + config.quarantine
        + 2 * config.reaper.interval
        + 4 * replicator.poll
        + work
}

/// Returns T + U, the maximum time to detect and repair an inconsistency.
pub(super) fn max_total_time() -> Duration {
    max_detection_time() + max_repair_time()
}
