//! Resolves host names and filters the resulting addresses. The connection uses exactly the addresses that passed the
//! filter, so there is no second lookup between the check and the connect.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use async_trait::async_trait;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::sync::Semaphore;

use super::filter::UrlFilter;

/// A DNS resolver. It is a trait so that tests can simulate a hostile name server.
#[async_trait]
pub trait Dns: Send + Sync {
    /// Returns the addresses of a host name.
    async fn lookup(&self, name: &str) -> io::Result<Vec<IpAddr>>;
}

/// The system's resolver. A lookup occupies one of tokio's blocking threads until it completes, even if the caller has
/// stopped waiting. Concurrent lookups are limited, because stores and hashing need those threads too.
pub struct SystemDns;

/// Limits concurrent lookups across the process. Further lookups wait.
static LOOKUPS: Semaphore = Semaphore::const_new(32);

#[async_trait]
impl Dns for SystemDns {
    async fn lookup(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let name = name.to_owned();
        let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
        // Use a separate task so that the permit is held for as long as the thread is busy, even if the caller is
        // cancelled.
        let lookup = glimpse_base::concurrency::spawn(async move {
            let _permit = permit;
            let found = tokio::net::lookup_host((name, 0)).await?;
            Ok(found.map(|address| address.ip()).collect())
        });
        lookup.await.map_err(io::Error::other)?
    }
}

/// The resolver for `reqwest`. It returns only addresses that the filter allows.
pub(super) struct FilteredResolver {
    pub(super) filter: Arc<UrlFilter>,
    pub(super) dns: Arc<dyn Dns>,
}

impl Resolve for FilteredResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let filter = Arc::clone(&self.filter);
        let dns = Arc::clone(&self.dns);
        Box::pin(async move {
            let found = dns.lookup(name.as_str()).await?;
            let passed = filter.addresses(name.as_str(), &found)?;
            // With port 0, `reqwest` uses the URL's port.
            let addresses = passed.into_iter().map(|ip| SocketAddr::new(ip, 0));
            Ok(Box::new(addresses) as Addrs)
        })
    }
}
