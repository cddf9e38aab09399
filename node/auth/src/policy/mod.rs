//! Authorization: the oslo.policy language, Glance's default rules, and property protections ([`protection`]).
//!
//! Rules are compiled when they are loaded. When a file changes, the compiled rules are replaced atomically, so each
//! decision sees one version.
//!
//! For images, handlers use [`image`] instead of calling [`Policy::allows`]. That module builds the target and decides
//! when a denial is a 404 instead of a 403.

mod check;
pub mod defaults;
mod draft;
mod error;
pub mod explain;
mod file;
pub mod image;
mod language;
pub mod metadef;
mod open_rules;
pub mod protection;
mod remote;
mod rules;
mod sources;

use std::sync::Arc;

use arc_swap::ArcSwap;
pub use error::PolicyError;
use glimpse_base::{ImageId, metrics::Metrics};
use glimpse_config::{AuthConfig, Problem};
use glimpse_model::image::Image;
pub use language::SyntaxError;
use parking_lot::Mutex;
pub use remote::RemoteChecker;
pub use rules::{Rule, Rules};
pub use sources::Sources;

use self::protection::Action;
use crate::{Context, metrics::AuthMetrics};

/// The object that a rule is evaluated against. It supplies the `%(name)s` values of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target<'a> {
    /// `%(project_id)s` and `%(owner)s`: the project that owns the object.
    pub owner: Option<&'a str>,
    /// `%(visibility)s`: the object's visibility.
    pub visibility: Option<&'a str>,
    /// `%(member_id)s`: the caller's project if it is a member.
    pub member_id: Option<&'a str>,
    /// `%(id)s`: the image ID.
    pub id: Option<ImageId>,
    /// The image, which supplies all other attributes and the custom properties.
    pub image: Option<&'a Image>,
}

/// The rules currently in effect, and the files that they are loaded from.
#[derive(Debug)]
pub struct Policy {
    rules: ArcSwap<Rules>,
    /// The client for `http:` and `https:` checks. Without it, a rule that depends on such a check denies access.
    remote: Option<RemoteChecker>,
    watched: Mutex<WatchedFiles>,
}

#[derive(Debug)]
struct WatchedFiles {
    sources: Sources,
    /// The metadata of the files when they were last read.
    stamps: Vec<sources::FileStamp>,
    /// Why the current files cannot be loaded. While this is set, the previous rules stay in effect.
    load_error: Option<String>,
}

impl WatchedFiles {
    fn load(sources: Sources) -> Result<(Rules, Self), PolicyError> {
        // Record the files' metadata before reading them, so that a change during the read triggers another reload.
        let watched = Self {
            stamps: sources.file_change_fingerprints(),
            sources,
            load_error: None,
        };
        Ok((Rules::load(&watched.sources)?, watched))
    }
}

/// The result of checking the policy files for changes and reloading them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReloadOutcome {
    /// No file has changed.
    Unchanged,
    /// The rules were replaced.
    Replaced,
    /// The files cannot be loaded, so the previous rules stay in effect. Reported once per change.
    Kept(String),
}

/// The policy of a configuration could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum PolicySetupError {
    /// A policy or protections file is unusable.
    #[error("{}: {_0}", .0.key())]
    File(PolicyError),
    /// The settings of remote checks are unusable.
    #[error("{0}")]
    Remote(String),
}

impl Policy {
    /// Loads the policy files that `config` names, and sets up remote checks.
    pub fn from_config(config: &AuthConfig, metrics: &Metrics) -> Result<Self, PolicySetupError> {
        let failures = metrics
            .group::<AuthMetrics>()
            .policy_remote_failures
            .clone();
        let remote =
            RemoteChecker::new(&config.remote, failures).map_err(PolicySetupError::Remote)?;
        let policy = Self::load(Sources::from_config(config)).map_err(PolicySetupError::File)?;
        Ok(policy.with_remote_checker(remote))
    }

    /// Returns true if the property protections let the caller add the property `name`, or overwrite it if it `exists`.
    pub fn may_write(&self, name: &str, exists: bool, context: &Context) -> bool {
        if !self.rules().protects() {
            return true;
        }
        let may = |action| self.may(action, name, context);
        if !exists {
            return may(Action::Create);
        }
        // If the property is hidden from the caller, this write looks to it like a creation, while it really is an
        // update, so it needs both permissions.
        (may(Action::Read) || may(Action::Create)) && may(Action::Update)
    }

    /// Returns a policy with only the default rules.
    #[expect(
        clippy::expect_used,
        reason = "they are constants of this program, and a test loads them"
    )]
    pub fn defaults() -> Self {
        Self::load(Sources::none()).expect("the default rules are well formed")
    }

    /// Loads the default rules, overridden by those in the given files.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn load(sources: Sources) -> Result<Self, PolicyError> {
        let (rules, watched) = WatchedFiles::load(sources)?;
        Ok(Self {
            rules: ArcSwap::from_pointee(rules),
            remote: None,
            watched: Mutex::new(watched),
        })
    }

    /// Sets the client for remote checks.
    pub(crate) fn with_remote_checker(self, remote: RemoteChecker) -> Self {
        Self {
            remote: Some(remote),
            ..self
        }
    }

    /// Builds a policy from the text of one file. `path` is used only in errors.
    #[cfg(test)]
    pub(crate) fn parse(text: &str, path: &std::path::Path) -> Result<Self, PolicyError> {
        let sources = Sources::none();
        let rules = Rules::from_entries(
            &sources::parse_policy_rules(text, path, &mut Vec::new())?,
            &sources,
        )?;
        Ok(Self {
            rules: ArcSwap::from_pointee(rules),
            ..Self::defaults()
        })
    }

    /// Returns a snapshot of the current rules, which later reloads do not affect.
    pub fn rules(&self) -> Arc<Rules> {
        self.rules.load_full()
    }

    /// Evaluates a rule; see [`Rules::allows`]. A remote check may block the calling thread for up to
    /// `auth.remote.timeout`, after the runtime has moved that thread's other tasks elsewhere.
    pub fn allows(&self, rule: &str, context: &Context, target: &Target<'_>) -> bool {
        let rules = self.rules.load();
        rules.allows(rule, context, target, self.remote.as_ref())
    }

    /// Returns true if a property protection file is in effect. If not, [`Self::may`] allows everything.
    pub fn has_protections(&self) -> bool {
        self.rules.load().protects()
    }

    /// Checks a property protection; see [`Rules::may`].
    pub fn may(&self, action: Action, property: &str, context: &Context) -> bool {
        let rules = self.rules.load();
        rules.may(action, property, context, self.remote.as_ref())
    }

    /// Returns warnings about likely mistakes in the files, and about files that can no longer be loaded.
    pub fn warnings(&self) -> Vec<Problem> {
        let failed = self.watched.lock().load_error.clone().map(|cause| {
            format!("cannot be reloaded, so the previous rules stay in effect: {cause}")
        });
        let rules = self.rules.load();
        let messages = failed.into_iter().chain(rules.warnings().iter().cloned());
        messages
            .map(|message| Problem::new("auth.policy_file", message))
            .collect()
    }

    /// Returns true if the current files cannot be loaded, so that older rules are in effect.
    pub fn is_stale(&self) -> bool {
        self.watched.lock().load_error.is_some()
    }

    /// Reloads the files if they have changed. Blocks on disk I/O.
    pub fn reread(&self) -> ReloadOutcome {
        let mut watched = self.watched.lock();
        let stamps = watched.sources.file_change_fingerprints();
        let changed = stamps != watched.stamps;
        // After a failed load, retry even if the files look unchanged: the fix may not have touched their metadata.
        if !changed && watched.load_error.is_none() {
            return ReloadOutcome::Unchanged;
        }
        watched.stamps = stamps;
        match Rules::load(&watched.sources) {
            Ok(rules) => {
                watched.load_error = None;
                self.rules.store(Arc::new(rules));
                ReloadOutcome::Replaced
            }
            Err(cause) => {
                let cause = cause.to_string();
                let already_reported = !changed && watched.load_error.as_ref() == Some(&cause);
                watched.load_error = Some(cause.clone());
                if already_reported {
                    ReloadOutcome::Unchanged
                } else {
                    ReloadOutcome::Kept(cause)
                }
            }
        }
    }

    /// Switches to other policy files and loads them.
    ///
    /// # Errors
    /// See [`PolicyError`]. On error, nothing has changed.
    pub fn replace(&self, sources: Sources) -> Result<(), PolicyError> {
        let mut watched = self.watched.lock();
        let (rules, files) = WatchedFiles::load(sources)?;
        *watched = files;
        self.rules.store(Arc::new(rules));
        Ok(())
    }
}

/// Evaluates the `context_is_admin` rule with the caller's own project as the target.
pub fn is_admin(policy: &Policy, context: &Context) -> bool {
    let own_project = Target {
        owner: context.project_id.as_deref(),
        ..Target::default()
    };
    policy.allows("context_is_admin", context, &own_project)
}

#[cfg(test)]
mod tests;
