//! What a configuration remembers of the `glance-api.conf` that it was converted from.

use std::path::PathBuf;

use crate::{ConfigError, Problem};

/// The key that takes the place of Glance's `scrub_time`.
pub const RETENTION_KEY: &str = "workers.reaper.keep_deleted";

/// The value of `workers.reaper.keep_deleted` if Glance delays deletions and its files do not say for how long.
pub const UNKNOWN_RETENTION_DAYS: u64 = 36_500;

/// What the conversion found. The key of each problem is the Glance option, group or file that it is about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Why a node must not start. Other commands still work, so that an operator can inspect a node or go back.
    pub refusals: Vec<Problem>,
    /// The other ways in which the node behaves differently from Glance.
    pub warnings: Vec<Problem>,
    /// Options that have no effect, and other information.
    pub notes: Vec<Problem>,
    /// The entries of `[glimpse] accept_lost`.
    pub accepted: Vec<String>,
    /// The group and the type of each store that nodes cannot read.
    pub unsupported_stores: Vec<(String, String)>,
    /// Whether Glance has no `enabled_backends`, and so chooses a location's store by its URL alone.
    pub is_single_store: bool,
    /// The data directory that applies unless the operator chooses one.
    pub default_data_dir: PathBuf,
    /// Glance's staging directory, if an option names it.
    pub staging_dir: Option<PathBuf>,
    /// The names of the stores that only Glimpse's own keys configure.
    pub own_stores: Vec<String>,
    /// Whether the operator has set `workers.reaper.keep_deleted`, instead of leaving it to Glance's `scrub_time`.
    pub has_own_retention: bool,
}

impl Report {
    /// Adds a refusal, or a warning if the operator has accepted the loss.
    pub fn refuse_unless_accepted(&mut self, source: &str, why: &str) {
        if self.accepted.iter().any(|accepted| accepted == source) {
            self.warnings.push(Problem::new(source, why));
        } else {
            let message =
                format!("{why}. To start anyway, add \"{source}\" to accept_lost in [glimpse]");
            self.refusals.push(Problem::new(source, message));
        }
    }

    /// Fails if there are refusals.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.refusals.is_empty() {
            Ok(())
        } else {
            Err(ConfigError::Invalid(self.refusals.clone()))
        }
    }
}
