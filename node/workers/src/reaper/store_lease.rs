//! Divides the reaper's work between sites that share a database but have only some of the stores.
//!
//! The holder of the reaper's lease publishes the names of its stores. A node that has another store takes a lease on
//! that store alone, and works on it for as long as the holder lacks it. A later holder that has the store waits until
//! that lease is gone. Both look at the other's lease after they have taken their own, so they never work at once.

use std::{collections::BTreeSet, mem, sync::Arc};

use glimpse_registry::{Error, Registry, cluster::Duty};
use serde::{Deserialize, Serialize};

use super::{Collector, Reaper};
use crate::{
    StepError, Worker as _, copies::storage_context::StorageContext, framework::notes,
    records::HOLDER_STORES,
};

/// The stores of the process that last held the reaper's lease.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HolderStores {
    /// Identifies the process. It is text because not every JSON parser reads a number of 128 bits.
    incarnation: String,
    stores: BTreeSet<String>,
}

/// Which of the work that only one node may do is this collector's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeasedWork {
    Nothing,
    /// The work on one store, which the holder of the reaper's lease lacks.
    OneStore,
    Everything,
}

pub(super) fn store_lease_name(store: &str) -> String {
    format!("{}:{store}", Reaper::NAME)
}

/// Returns the names of the stores whose work is done under a lease, at this site or at another.
pub(crate) fn leased_stores(registry: &Registry) -> Result<BTreeSet<String>, Error> {
    let mut known: HolderStores = notes::read_json_from_registry(registry, HOLDER_STORES.prefix());
    let prefix = store_lease_name("");
    for lease in registry.read_local().cluster()?.duties {
        let store = lease.name.strip_prefix(&prefix);
        known.stores.extend(store.map(str::to_owned));
    }
    Ok(known.stores)
}

fn find_lease(storage: &StorageContext, name: &str) -> Result<Option<Duty>, Error> {
    let leases = storage.registry.read_local().cluster()?.duties;
    Ok(leases.into_iter().find(|lease| lease.name == name))
}

/// Returns true if the holder of the reaper's lease is known to lack the store. A holder that has not published
/// its stores yet counts as having every store.
fn holder_lacks(storage: &StorageContext, store: &str) -> Result<bool, Error> {
    let known: HolderStores =
        notes::read_json_from_registry(&storage.registry, HOLDER_STORES.prefix());
    let holder = find_lease(storage, Reaper::NAME)?;
    let is_current =
        holder.is_some_and(|holder| holder.incarnation.to_string() == known.incarnation);
    Ok(is_current && !known.stores.contains(store))
}

/// Publishes this node's stores, unless it has done so. A failure must not stop the reaper: a full database rejects the
/// write.
async fn publish_stores(storage: &StorageContext) {
    let registry = &storage.registry;
    let own = HolderStores {
        incarnation: registry.incarnation().to_string(),
        stores: storage.stores.by_name.keys().cloned().collect(),
    };
    let known: HolderStores = notes::read_json_from_registry(registry, HOLDER_STORES.prefix());
    if known != own
        && let Err(error) = HOLDER_STORES.single().put(registry, &own).await
    {
        tracing::debug!(%error, "cannot publish the names of this node's stores");
    }
}

impl Collector {
    /// Returns the only store that this collector can write to.
    fn writable_store(&self) -> &str {
        self.store.as_ref().unwrap_or(&self.storage.stores.default)
    }

    /// Takes or renews the reaper's lease, or else the lease on this collector's store. Afterwards `self.lease` is the
    /// one under which the collector works.
    pub(super) async fn acquire_lease(&mut self) -> Result<LeasedWork, StepError> {
        let storage = Arc::clone(&self.storage);
        let registry = &storage.registry;
        if self.lease.name() != Reaper::NAME {
            mem::swap(&mut self.lease, &mut self.other_lease);
        }

        let is_holder = self.lease.acquire_or_renew(registry).await?;
        self.lease.announce_waiting(registry).await;
        let usual = if is_holder {
            LeasedWork::Everything
        } else {
            LeasedWork::Nothing
        };
        let store = self.writable_store().to_owned();
        if !storage.machine.shares_database() {
            return Ok(usual);
        }
        if is_holder {
            publish_stores(&storage).await;
        }
        if !self.handles_store(&store) {
            return Ok(usual);
        }

        let is_leased = find_lease(&storage, &store_lease_name(&store))?.is_some();
        if !is_leased && !holder_lacks(&storage, &store)? {
            return Ok(usual);
        }
        // Take the lease even if it is no longer needed, since only then can one that a killed node left be released.
        if !self.other_lease.acquire_or_renew(registry).await? {
            return Ok(LeasedWork::Nothing);
        }
        if is_holder || !holder_lacks(&storage, &store)? {
            self.other_lease.release(registry).await;
            return Ok(usual);
        }
        mem::swap(&mut self.lease, &mut self.other_lease);
        Ok(LeasedWork::OneStore)
    }

    /// Returns true if this collector may remove data from the store under the lease that it holds.
    pub(super) fn lease_covers(&self, store: &str) -> Result<bool, Error> {
        if self.lease.name() != Reaper::NAME {
            return Ok(store == self.writable_store());
        }
        Ok(self.handles_store(store) && !self.is_left_to_another_site(store)?)
    }

    /// Returns true if this node lacks the store, and a node that has it holds its lease.
    pub(super) fn is_left_to_another_site(&self, store: &str) -> Result<bool, Error> {
        let storage = &self.storage;
        Ok(storage.store_or_staging(store).is_none()
            && find_lease(storage, &store_lease_name(store))?.is_some())
    }
}
