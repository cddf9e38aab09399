//! The components of a running node, and the warnings about them. Only this crate uses all of them.

use std::{ops::Deref, path::PathBuf, sync::Arc};

use glimpse_api::state::ApiState;
use glimpse_base::tls::Certificate;
use glimpse_config::Problem;
use glimpse_http::faults::FaultKind;
use glimpse_registry::{
    cluster::unconfirmed_losses,
    lost_changes,
    restoring::{UNCONFIRMED, UNCONFIRMED_REASON},
};
use glimpse_workers::{metrics::WorkerMetrics, notifier, reaper, store_auditor::reported_defects};
use parking_lot::Mutex;

/// The components of a running node, built once at startup and shared as `Arc<App>`. It dereferences to `ApiState` and
/// the layers inside that, so their fields, such as `registry`, can be used directly on an `App`.
pub(crate) struct App {
    /// The state of the API, which holds the services and the data plane.
    pub(crate) state: Arc<ApiState>,
    /// Held while the configuration is reloaded.
    pub reloading: Mutex<()>,
    /// The certificate of the API listener, if it uses TLS.
    pub certificate: Option<Arc<Certificate>>,
}

impl App {
    /// Returns [`Self::advice`], [`Self::outages`] and the warnings about torn writes in the log, the cluster, the
    /// images' copies and notifications. Blocks briefly.
    ///
    /// `/status` shows them without the admin token, so none may name an image.
    pub(crate) fn warnings(&self) -> Vec<Problem> {
        let mut copies = Vec::new();
        let metrics = self.metrics.group::<WorkerMetrics>();
        if let count @ 1.. = metrics.images_unavailable.get() {
            let message = format!(
                "images that cannot be downloaded now: {count}; see `glimpse doctor copies`"
            );
            copies.push(Problem::new("stores", message));
        }
        // The readiness checks report a registry that cannot be read.
        if let count @ 1.. = reported_defects(&self.registry).unwrap_or_default().len() {
            let message = format!(
                "stored copies that are damaged or unreadable: {count}; see `glimpse doctor audit objects`"
            );
            copies.push(Problem::new("stores", message));
        }
        [
            self.advice(false),
            self.outages(),
            self.torn_write_warnings(),
            self.cluster_warnings(),
            Vec::from_iter(self.full_registry_warning()),
            Vec::from_iter(self.unconfirmed_restore_warning()),
            Vec::from_iter(self.lost_changes_warning()),
            Vec::from_iter(self.lost_writes_warning()),
            copies,
            Vec::from_iter(crate::admin::holds::held_images_warning(self, false)),
            notifier::backlog_warnings(self),
        ]
        .concat()
    }

    /// Returns a warning until an operator confirms that this restored cluster replaces the original.
    pub(crate) fn unconfirmed_restore_warning(&self) -> Option<Problem> {
        matches!(self.registry.has_note(UNCONFIRMED), Ok(true))
            .then(|| Problem::new("restore", UNCONFIRMED_REASON))
    }

    /// Returns a warning until an operator accepts that the database has lost changes to images.
    fn lost_changes_warning(&self) -> Option<Problem> {
        let lost = lost_changes::list(&self.registry.read_local(), 1).ok()?;
        let message = "the database has lost changes to images; see `glimpse doctor registry`";
        (!lost.is_empty()).then(|| Problem::new("restore", message))
    }

    /// Returns a warning until an operator accepts that the cluster has lost a diverged member's writes.
    pub(crate) fn lost_writes_warning(&self) -> Option<Problem> {
        let nodes = unconfirmed_losses(&self.registry.read_local()).ok()?;
        let message = "the cluster has lost writes, and serves only admins until you run `glimpse restore --confirm`";
        (!nodes.is_empty()).then(|| Problem::new("restore", message))
    }

    /// Returns a warning while the registry refuses writes for lack of disk space.
    pub(crate) fn full_registry_warning(&self) -> Option<Problem> {
        let message = "the registry's disk is nearly full on this node or another, so only writes that free space are \
            accepted: delete images, or free disk space";
        self.registry
            .status()
            .tight
            .then(|| Problem::new("node.data_dir", message))
    }

    /// Returns a warning for each problem with a peer or the quorum, and one if images lack copies.
    fn cluster_warnings(&self) -> Vec<Problem> {
        if self.cluster.is_none() {
            return Vec::new();
        }
        let problems = crate::admin::cluster::cluster_findings(self).into_iter();
        let mut messages =
            Vec::from_iter(problems.map(|it| format!("{} {}", it.subject, it.wrong)));
        let metrics = self.metrics.group::<WorkerMetrics>();
        if let count @ 1.. = metrics.images_short_reachable.get() {
            messages.push(format!(
                "images with too few reachable copies: {count}; see `glimpse doctor copies`"
            ));
        }
        let warning = |message: String| Problem::new("cluster", message);
        messages.into_iter().map(warning).collect()
    }

    /// Returns a warning for each saved torn write: an incomplete or damaged write that was found at the end of the
    /// Raft log. An error in listing them is ignored here, because the readiness checks report an unreadable directory.
    pub(crate) fn torn_write_warnings(&self) -> Vec<Problem> {
        let warning = |path: PathBuf| {
            let message = format!(
                "the log ended with a torn or damaged write, saved as {}. After a power cut this is normal; otherwise an \
                 acknowledged write may be lost. Quarantined objects and deleted images are kept until that file is removed",
                path.display()
            );
            Problem::new("node.data_dir", message)
        };
        let paths = self.torn_writes().unwrap_or_default();
        paths.into_iter().map(warning).collect()
    }

    /// Returns warnings about the configuration and the policy.
    pub(crate) fn advice(&self, may_name_images: bool) -> Vec<Problem> {
        let mut found = self.config.warnings();
        found.extend(self.policy.warnings());
        if let Some(mut warning) = reaper::unknown_retention_warning(self) {
            if !may_name_images {
                let message = "has no period, so nodes never remove the data of images in pending_delete; see `glimpse doctor \
                    configuration`";
                message.clone_into(&mut warning.message);
            }
            found.push(warning);
        }
        found
    }

    /// Returns a warning for each fault of this node, and for each external service or store that is unavailable.
    pub(crate) fn outages(&self) -> Vec<Problem> {
        let clients = crate::logins::keystone_clients(self);
        let mut found = Vec::from_iter(clients.iter().filter_map(|(_, it)| it.last_failure()));
        found.extend(self.stores.failing().map(|why| Problem::new("stores", why)));

        for fault in self.faults().list() {
            let key = if fault.kind == FaultKind::Login {
                fault.subject.as_str()
            } else if matches!(fault.kind, FaultKind::Store | FaultKind::StoreWrites) {
                "stores"
            } else {
                "node"
            };
            if !found.iter().any(|it| it.message.contains(&fault.cause)) {
                found.push(Problem::new(key, fault.cause));
            }
        }
        found
    }
}

impl Deref for App {
    type Target = Arc<ApiState>;

    fn deref(&self) -> &Self::Target {
        &self.state
    }
}
