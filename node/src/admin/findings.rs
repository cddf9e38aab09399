//! The one list of what needs attention on a node. `/status`, `glimpse doctor` and the console all filter it, and
//! `/ready` asks for its first part. A rule belongs here if it reads only what the node already knows. The checks that
//! read whole stores or ask other nodes are in `doctor`.

mod low_space;
mod rules;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use glimpse_base::{Finding, Problem, Severity, concurrency::spawn_blocking};
use glimpse_workers::{StepError, WorkerControl};

use self::rules::RULES;
use super::{Admin, marker_files, readiness};
use crate::app::App;

pub(super) type Outcome = Result<Vec<Finding>, StepError>;

/// The period over which the share of failed requests is judged.
const ERROR_WINDOW_SECONDS: usize = 300;

/// The warning about failed requests ends after this long without one.
const ERROR_PAUSE_SECONDS: usize = 55;

/// One kind of finding, and how to look for it.
struct Rule {
    /// The code of its findings, unless they have their own.
    code: &'static str,
    /// The check of `glimpse doctor` that reports them.
    check: &'static str,
    /// May block briefly.
    find: fn(&Facts<'_>) -> Outcome,
    /// The key of its warnings in `/status`, if that is not the finding's subject.
    status_key: Option<&'static str>,
    /// Whether it only counts what the check lists in detail, so that the doctor leaves it out.
    is_summary: bool,
    /// Whether its messages can quote tenants' data. A finding with an image is private in any case.
    is_private: bool,
    /// Whether `/status` leaves it out, because any tenant can cause it and scripts alert on the warnings there.
    is_caused_by_tenants: bool,
}

/// Selects a part of the list.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    All,
    Status,
    /// What one check of `glimpse doctor` reports.
    Check(&'static str),
}

impl Scope {
    fn includes(self, check: &str) -> bool {
        match self {
            Self::All | Self::Status => true,
            Self::Check(name) => name == check,
        }
    }
}

impl Rule {
    const fn new(code: &'static str, check: &'static str, find: fn(&Facts<'_>) -> Outcome) -> Self {
        Self {
            code,
            check,
            find,
            status_key: None,
            is_summary: false,
            is_private: false,
            is_caused_by_tenants: false,
        }
    }

    const fn under(mut self, status_key: &'static str) -> Self {
        self.status_key = Some(status_key);
        self
    }

    const fn summary(mut self) -> Self {
        self.is_summary = true;
        self
    }

    const fn private(mut self) -> Self {
        self.is_private = true;
        self
    }

    const fn caused_by_tenants(mut self) -> Self {
        self.is_caused_by_tenants = true;
        self
    }

    /// Returns the rule's findings. A rule that fails or panics is itself a finding.
    fn apply(&self, facts: &Facts<'_>) -> Vec<Listed> {
        let mut found = contain_failure(self.code, || (self.find)(facts));
        let mut is_summary = self.is_summary;

        // A caller without the token learns only how many there are, and how bad.
        let is_private = self.is_private || found.iter().any(|finding| finding.image.is_some());
        let worst = found.iter().map(|finding| finding.severity).max();
        if is_private
            && !facts.may_name_images
            && let Some(severity) = worst
        {
            let remedy = format!("see `glimpse doctor {}`", self.check);
            let count = Finding::new(self.code, format!("{} found", found.len()), remedy);
            found = vec![Finding { severity, ..count }];
            is_summary = true;
        }

        let entry = |finding: Finding| Listed {
            finding: finding.or_code(self.code),
            is_summary,
            status_key: self.status_key,
        };
        found.into_iter().map(entry).collect()
    }
}

/// A finding in the list.
pub(super) struct Listed {
    pub finding: Finding,
    /// Whether it only counts other findings. Its remedy then says where they are.
    pub is_summary: bool,
    status_key: Option<&'static str>,
}

impl Listed {
    /// Converts the finding to the form that `/status` has for all that leave the node ready.
    pub(super) fn into_warning(self) -> Problem {
        let (subject, mut message) = (self.finding.subject, self.finding.message);
        if self.is_summary {
            message = format!("{message}; {}", self.finding.remedy);
        }
        match self.status_key {
            Some(key) => Problem::new(key, format!("{subject} {message}")),
            None => Problem::new(subject, message),
        }
    }
}

/// What the rules look at.
struct Facts<'a> {
    app: &'a App,
    observed: Observed,
    may_name_images: bool,
}

/// What only the admin listener knows, or has to wait for.
#[derive(Default)]
struct Observed {
    not_ready: Vec<Finding>,
    disk_cache: Vec<Finding>,
    marker_files: Vec<Finding>,
    unapplied_reload: Vec<Finding>,
    workers: Vec<Arc<WorkerControl>>,
    /// The numbers of recent requests, and of those that got a 5xx status.
    requests_and_errors: (u64, u64),
    /// Whether any of those is newer than [`ERROR_PAUSE_SECONDS`].
    has_new_errors: bool,
}

/// Lists the findings in `scope`.
pub(super) async fn list(admin: &Admin, scope: Scope, may_name_images: bool) -> Vec<Listed> {
    let mut observed = Observed {
        unapplied_reload: rules::unapplied_reload(&admin.app),
        workers: admin.workers.clone(),
        requests_and_errors: admin.history.requests_and_errors(ERROR_WINDOW_SECONDS),
        has_new_errors: admin.history.requests_and_errors(ERROR_PAUSE_SECONDS).1 > 0,
        ..Observed::default()
    };
    // The doctor runs its checks in parallel, and they would queue for the disks.
    if scope.includes("node") {
        (observed.not_ready, observed.disk_cache) = readiness::check(admin).await;
    }
    if scope.includes("configuration") {
        observed.marker_files = marker_files::findings(&admin.app).await;
    }

    let app = Arc::clone(&admin.app);
    let listing = spawn_blocking(move || apply_rules(&app, observed, scope, may_name_images));
    listing.await.unwrap_or_else(|error| {
        let finding = unfinished_check("node", error);
        vec![Listed {
            finding,
            is_summary: false,
            status_key: None,
        }]
    })
}

/// Returns the warnings to show after the start and after a reload. Blocks briefly.
pub(crate) fn warnings(app: &App) -> Vec<Problem> {
    let listed = apply_rules(app, Observed::default(), Scope::Status, false);
    listed.into_iter().map(Listed::into_warning).collect()
}

fn apply_rules(app: &App, observed: Observed, scope: Scope, may_name_images: bool) -> Vec<Listed> {
    let facts = Facts {
        app,
        observed,
        may_name_images,
    };
    let rules = RULES
        .iter()
        .filter(|rule| scope.includes(rule.check))
        .filter(|rule| !(rule.is_caused_by_tenants && matches!(scope, Scope::Status)));
    rules.flat_map(|rule| rule.apply(&facts)).collect()
}

fn contain_failure(name: &str, find: impl FnOnce() -> Outcome) -> Vec<Finding> {
    match catch_unwind(AssertUnwindSafe(find)) {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => vec![unfinished_check(name, error)],
        Err(_) => vec![unfinished_check(name, "it panicked")],
    }
}

/// Reports a check that has no result, because what it looks for is then unknown.
pub(super) fn unfinished_check(name: &str, cause: impl std::fmt::Display) -> Finding {
    let message = format!("did not finish: {cause}");
    Finding::new(format!("check {name}"), message, "see the node's log")
        .with_code("unfinished_check")
}

/// Splits the list into the reasons why the node is not ready and the warnings, as `/status` has them.
pub(super) fn split_for_status(listed: Vec<Listed>) -> (Vec<String>, Vec<Problem>) {
    let (mut reasons, mut warnings) = (Vec::new(), Vec::new());
    for entry in listed {
        if entry.finding.severity == Severity::NotReady {
            reasons.push(entry.finding.message);
        } else {
            warnings.push(entry.into_warning());
        }
    }
    (reasons, warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_that_panics_is_a_problem() {
        let found = contain_failure("space", || panic!("a bug"));
        assert_eq!(found, [unfinished_check("space", "it panicked")]);
        assert_eq!(found[0].severity, Severity::Problem);
    }

    #[test]
    fn every_rule_has_its_own_code_and_belongs_to_a_check() {
        for rule in RULES {
            assert!(crate::admin::doctor::has_check(rule.check), "{}", rule.code);
            assert_eq!(
                RULES.iter().filter(|other| other.code == rule.code).count(),
                1
            );
        }
    }
}
