//! What the edge needs from Nova's image cache. `glimpse-nova` fills that cache with the data that the edge fetches.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use glimpse_base::{Finding, ImageId};
use glimpse_protocol::reports::edge::NovaStatus;
use tokio_util::sync::CancellationToken;

use crate::{account::Account, authorization::Authorizer, data::EdgePlane};

/// Creates the cache of a starting edge, or returns `None` if `[edge.nova]` is off.
pub type OpenHostCache = fn(&Arc<EdgePlane>, &Arc<Authorizer>) -> Option<Arc<dyn HostCache>>;

/// The image cache of the Nova on this host.
pub trait HostCache: Send + Sync {
    /// Returns the login of `[edge.nova]`.
    fn account(&self) -> Arc<Account>;

    /// Returns the part `edge.nova` of `/status`.
    fn status(&self) -> NovaStatus;

    /// Returns true if the latest listing of the upstream's images shows that this one is public.
    fn is_public(&self, id: ImageId) -> bool;

    /// Returns the findings for `glimpse doctor`. Blocks on disk I/O.
    fn findings(&self) -> Vec<Finding>;

    /// Returns the notes for `glimpse doctor`, which do not fail it. Blocks on disk I/O and on a login.
    fn notes(&self) -> Vec<Finding>;

    /// Runs until the future is dropped. Removes the links that no disk uses once `stopping` is cancelled.
    fn run(self: Arc<Self>, stopping: CancellationToken) -> BoxFuture<'static, ()>;

    /// Waits during a shutdown until the links that no disk uses are gone, so that Nova does not open one in vain.
    fn wait_for_link_removal(&self) -> BoxFuture<'_, ()>;
}
