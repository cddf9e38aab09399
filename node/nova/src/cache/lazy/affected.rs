//! Names the instances whose lazy images wait for data or have lost it, for the status, the metrics, the log and
//! `glimpse doctor`. It runs apart from the updates of Nova's cache, which are too rare for that.

use std::{collections::HashMap, sync::Arc, time::Duration};

use glimpse_base::Finding;
use tokio::time::{Instant, sleep};

use super::{LazyImages, error::LazyError};
use crate::{
    cache::{
        Nova, base::nova_cache_file_name, blocking, disks::find_instances_by_backing_file,
        report::format_instances,
    },
    mount::layout::ImageName,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A shorter wait is normal for a boot over a slow link.
const MIN_REPORTED_WAIT: Duration = Duration::from_secs(5);

/// Maximum number of series of the metric. The findings name all instances.
const MAX_SERIES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// No read waits yet, but the upstream refuses the missing data.
    Refused,
    Waiting,
    Lost,
}

/// An image that the edge cannot supply at present.
#[derive(Clone, PartialEq, Eq)]
struct Problem {
    name: ImageName,
    state: State,
    cause: String,
}

/// A problem, and the names of the instances that have a disk on its image.
type Affected = (Problem, Vec<String>);

impl LazyImages {
    /// Keeps the reports up to date. Reads the instances' disks only while an image has a problem.
    pub(super) async fn report_affected_loop(self: &Arc<Self>) {
        let nova = &self.shared.nova;
        let mut reported = Vec::new();
        let mut published: Vec<Affected> = Vec::new();
        let mut reported_at = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            let waits = self.shared.waits.longest_by_image();
            let longest = waits.values().max().map_or(0, Duration::as_secs);
            let gauge = &nova.metrics.nova_longest_read_wait;
            gauge.set(longest.cast_signed());

            let problems = self.find_problems(&waits);
            let is_recent = reported_at.elapsed() < nova.config.poll_interval;
            if problems == reported && (is_recent || problems.is_empty()) {
                continue;
            }
            reported.clone_from(&problems);
            reported_at = Instant::now();

            let lazy = Arc::clone(self);
            if let Ok(affected) = blocking(move || Ok(lazy.find_affected(problems))).await {
                publish(nova, &published, &affected);
                published = affected;
            }
        }
    }

    fn find_problems(&self, waits: &HashMap<ImageName, Duration>) -> Vec<Problem> {
        let mut problems = Vec::new();
        for image in self.all() {
            let name = image.name;
            let is_waiting = waits.get(&name) >= Some(&MIN_REPORTED_WAIT);
            let mut failure = image.failure();
            if failure.is_some() && !image.has_reserved_disk_space() {
                failure = None;
            }
            let state = match &failure {
                Some(LazyError::Gone | LazyError::BadData(_)) => State::Lost,
                _ if is_waiting => State::Waiting,
                Some(LazyError::Denied(_)) => State::Refused,
                _ => continue,
            };
            let cause = match failure {
                Some(failure) => failure.to_string(),
                None => "the upstream, the link or this host's disk is slow or down".to_owned(),
            };
            problems.push(Problem { name, state, cause });
        }
        problems.sort_by_key(|problem| problem.name);
        problems
    }

    /// Adds the instances to each problem, and drops the problems of images that nothing uses. Blocks on disk I/O.
    fn find_affected(&self, problems: Vec<Problem>) -> Vec<Affected> {
        let nova = &self.shared.nova;
        // `glimpse doctor` reports disks that cannot be read.
        let users = find_instances_by_backing_file(&nova.base.instances).unwrap_or_default();
        let mut affected = Vec::new();
        for problem in problems {
            let name = problem.name;
            let instances = users.get(&nova_cache_file_name(name.id));
            let instances = Vec::from_iter(instances.into_iter().flatten().cloned());
            // Once the edge's file is removed, the disks use Nova's own download.
            if nova.layout.backing_file(name).exists()
                && (!instances.is_empty() || self.is_in_use(name))
            {
                affected.push((problem, instances));
            }
        }
        affected
    }
}

fn publish(nova: &Nova, previous: &[Affected], affected: &[Affected]) {
    let findings = Vec::from_iter(affected.iter().map(finding));
    let before = std::mem::replace(&mut *nova.affected.lock(), findings.clone());
    if findings == before {
        return;
    }
    for found in findings.iter().filter(|found| !before.contains(found)) {
        tracing::warn!(
            remedy = found.remedy,
            "{}: {}",
            found.subject,
            found.message
        );
    }

    let family = &nova.metrics.nova_affected_instances;
    for labels in previous.iter().flat_map(series) {
        family.remove(&labels);
    }
    for labels in affected.iter().flat_map(series).take(MAX_SERIES) {
        family.get_or_create(&labels).set(1);
    }
}

fn finding((problem, instances): &Affected) -> Finding {
    let restore = "restore the edge's access to the image, and the guests continue; if the image was deleted, rebuild them";
    let (effect, remedy) = match problem.state {
        State::Refused => ("will wait for missing data", restore),
        State::Waiting => ("are waiting", restore),
        State::Lost => (
            "fail with I/O errors",
            "save what the guests can still read, and rebuild them",
        ),
    };
    let Problem { name, cause, .. } = problem;
    let wrong = format!("reads of image {} {effect}: {cause}", name.id);
    Finding::new(format_instances(instances), wrong, remedy)
}

/// Returns the labels for each instance. Prometheus reserves `instance`, so that label has Nova's term `server`.
/// The metrics need no token, so they do not name the image.
fn series((problem, instances): &Affected) -> Vec<Vec<(&'static str, String)>> {
    let state = match problem.state {
        State::Refused => "refused",
        State::Waiting => "waiting",
        State::Lost => "lost",
    };
    let unknown = instances.is_empty().then_some("unknown");
    let mut series = Vec::new();
    for server in instances.iter().map(String::as_str).chain(unknown) {
        series.push(vec![
            // The encoder escapes nothing.
            ("server", server.replace(['"', '\\', '\n'], "_")),
            ("state", state.to_owned()),
        ]);
    }
    series
}
