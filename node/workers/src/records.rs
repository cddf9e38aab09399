//! The kinds of internal record that the workers keep, and the list of all kinds. A worker's
//! [checkpoint](crate::framework::checkpoint) needs no entry.

use glimpse_data::records::{
    kind::{AnyKind, Lifetime::Forever},
    table,
};
use glimpse_registry::note::Flag;

use crate::{Settings, reaper::HolderStores, site_replicator::ledger::Page};

glimpse_data::record_kinds! {
    /// `WORKER`: an operator has paused the worker.
    pub(crate) PAUSES: Flag = "paused/", Forever;
    /// `WORKER`: the overrides from `glimpse worker set`.
    pub(crate) SETTINGS: Settings = "settings/", Forever;
    /// The stores of the process that last held the reaper's lease.
    pub(crate) HOLDER_STORES: HolderStores = "reaper-stores", Forever;
    /// `SITE/PAGE`: the images that were sent to a remote site.
    pub(crate) SITE_LEDGERS: Page = "sites/", Forever;
}

/// Returns the kinds in the tables of all crates.
pub fn all_kinds() -> Vec<&'static dyn AnyKind> {
    [table::KINDS, glimpse_derived::records::KINDS, KINDS].concat()
}

#[cfg(test)]
mod tests {
    use glimpse_config::Config;

    use super::*;

    #[test]
    fn no_key_belongs_to_two_kinds() {
        let prefixes = Vec::from_iter(all_kinds().into_iter().map(|kind| kind.prefix()));
        for prefix in &prefixes {
            let covers =
                |other: &str| other == *prefix || other.ends_with('/') && prefix.starts_with(other);
            assert_eq!(
                prefixes.iter().filter(|other| covers(other)).count(),
                1,
                "{prefix}"
            );
        }
    }

    #[test]
    fn every_kind_with_a_period_is_dated() {
        for kind in all_kinds() {
            let has_period = kind.lifetime().period(&Config::default()).is_some();
            assert!(kind.is_dated() || !has_period, "{}", kind.prefix());
        }
    }
}
