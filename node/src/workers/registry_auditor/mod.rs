//! The auditor of the registry: each node compares its own tables with themselves (`glimpse_registry::audit`), and has
//! what two looks agree on repaired for all.

mod suspects;

use std::{sync::Arc, time::Duration};

use glimpse_registry::{
    Error, View,
    audit::{Audit, Flaw, Terms},
};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
    time::{sleep_until, timeout},
};

pub use self::suspects::Suspects;
use super::{Finding, Pace, Progress, Report, StepError, Work, Worker, notes};
use crate::app::App;

/// The worker.
pub struct RegistryAuditor {
    app: Arc<App>,
    suspects: Suspects,
    look: Option<Parked>,
    /// Of the look that is under way.
    rows: u64,
}

/// A look between two steps. It is let go when the next one does not come, as in a pause: while its view is held, the
/// file of the tables grows.
struct Parked(oneshot::Sender<()>, JoinHandle<Option<Audit>>);

impl Parked {
    fn new(audit: Audit, most: Duration) -> Self {
        let (call, called) = oneshot::channel();
        let held = async move { timeout(most, called).await.ok().map(|_| audit) };
        Self(call, tokio::spawn(held))
    }

    async fn take(self) -> Option<Audit> {
        drop(self.0);
        self.1.await.ok().flatten()
    }
}

impl RegistryAuditor {
    /// One that has not looked yet.
    pub fn new(app: Arc<App>) -> Self {
        Self {
            suspects: Suspects::new(&app.config.workers),
            app,
            look: None,
            rows: 0,
        }
    }
}

fn terms(app: &App) -> Terms {
    let stores = app.stores.by_name.keys().cloned().collect();
    let config = &app.config.workers.registry_auditor;
    config.terms(app.registry.node(), stores)
}

/// Begins a look, unless one is given, and looks at a slice. Gives the flaws, or else the look.
async fn advance(app: &App, look: Result<Audit, View>) -> Result<Result<Vec<Flaw>, Audit>, Error> {
    let (terms, rows) = (terms(app), app.config.workers.registry_auditor.slice);
    let advanced = spawn_blocking(move || {
        let mut audit = look.unwrap_or_else(|view| Audit::new(&view, terms));
        Ok(audit.advance(rows)?.ok_or(audit))
    });
    advanced.await.unwrap_or_else(|died| {
        let (what, cause) = ("auditing the registry", died.to_string());
        Err(glimpse_replication::Fault { what, cause }.into())
    })
}

/// What one look finds now, at full speed. Changes nothing.
pub async fn examine(app: &App) -> Result<Vec<Finding>, Error> {
    let mut look = Err(app.registry.read().await?);
    loop {
        match advance(app, look).await? {
            Ok(flaws) => {
                let ills = flaws.iter().filter(|flaw| !suspects::is_routine(flaw));
                return Ok(ills.map(suspects::finding).collect());
            }
            Err(audit) => look = Ok(audit),
        }
    }
}

impl Worker for RegistryAuditor {
    const NAME: &'static str = "registry-auditor";
    /// Each repair is one command.
    const CAN_BE_BROKEN_OFF: bool = true;
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let (registry, config) = (&self.app.registry, &self.app.config.workers);
        let parked = match self.look.take() {
            Some(parked) => parked.take().await,
            None if self.suspects.is_due() => None,
            None => return Ok(Progress::Idle),
        };
        let look = match parked {
            Some(audit) => Ok(audit),
            None => {
                self.rows = 0;
                Err(self.suspects.begin(registry).await?)
            }
        };
        let advanced = advance(&self.app, look).await;
        let items = config.registry_auditor.slice as u64;
        self.rows += items;
        match advanced? {
            Ok(flaws) => {
                let dry_run = notes::settings(registry, Self::NAME).dry_run;
                self.suspects.conclude(registry, flaws, dry_run).await;
            }
            Err(audit) => self.look = Some(Parked::new(audit, config.registry_auditor.max_hold)),
        }
        Ok(Progress::Did(Work { bytes: 0, items }))
    }

    async fn wait(&mut self) {
        match self.suspects.due() {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    fn hurry(&mut self) {
        self.suspects.hurry();
    }

    fn pace(&self) -> Pace {
        Pace {
            items_per_second: Some(self.app.config.workers.registry_auditor.rows_per_second),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        Report {
            cursor: self.look.as_ref().map(|_| format!("{} rows", self.rows)),
            ..self.suspects.report(self.app.registry.clock())
        }
    }
}
