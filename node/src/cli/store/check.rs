//! `glimpse store check`: runs a sequence of operations against each store and reports the results. A failed step skips
//! only the steps that depend on it, so one run shows everything that is missing.

use std::{io, process::ExitCode};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_base::text::terminal::escape_inline;
use glimpse_cli::output::{Output, fail, print_message};
use glimpse_config::StoreConfig;
use glimpse_store::{Result, Store, StoreError, buffer::BLOCK};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::{opened_store::OpenedStore, probe::ProbeObject, step::Step};

/// The size of the small test object, and of the last part of the large one, in bytes.
const SMALL_OBJECT_BYTES: usize = 1000;

/// The result of one operation that was tested on a store.
#[derive(Serialize)]
struct StepOutcome {
    step: &'static str,
    ok: bool,
    error: Option<String>,
    /// The missing permission, if the store denied the step.
    needs: Option<String>,
}

/// A test object that could not be removed and may still be in the store.
#[derive(Serialize)]
struct LeftoverObject {
    key: String,
    error: String,
}

/// The check of one store, or of one directory of a file store.
#[derive(Serialize)]
struct StoreCheck<'a> {
    name: &'a str,
    r#where: &'a str,
    ok: bool,
    steps: Vec<StepOutcome>,
    left: Vec<LeftoverObject>,
    #[serde(skip)]
    config: &'a StoreConfig,
    #[serde(skip)]
    stop: &'a CancellationToken,
}

pub(super) async fn run_store_checks(stores: &[OpenedStore], output: Output) -> ExitCode {
    let stop = CancellationToken::new();
    let checks = tokio::select! {
        // Install the signal handlers before anything is written.
        biased;
        signalled = cancel_then_await_second_signal(&stop) => return match signalled {
            Ok(()) => fail(1, &"interrupted: test objects with \"-check-\" in their names may remain"),
            Err(cause) => fail(1, &cause),
        },
        checks = join_all(stores.iter().map(|opened| StoreCheck::new(opened, &stop))) => checks,
    };
    let code = u8::from(checks.iter().any(|check| !check.ok));
    let text = || String::from_iter(checks.iter().map(StoreCheck::format_report));
    output.print(&checks, code, text)
}

/// Handles SIGINT and SIGTERM. The first signal cancels `stop`, so that no further step starts, and the second makes
/// this function return.
async fn cancel_then_await_second_signal(stop: &CancellationToken) -> io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        if stop.is_cancelled() {
            return Ok(());
        }
        stop.cancel();
        print_message(
            "stopping after this step to clean up; send the signal again to exit immediately",
        );
    }
}

impl<'a> StoreCheck<'a> {
    async fn new(opened: &'a OpenedStore, stop: &'a CancellationToken) -> Self {
        let mut check = Self {
            name: &opened.config.name,
            r#where: &opened.description,
            ok: true,
            steps: Vec::new(),
            left: Vec::new(),
            config: &opened.config,
            stop,
        };
        if let Some(reached) = opened.probe().await
            && check.record_step(Step::Reach, reached)
            && let Ok(store) = &opened.store
        {
            check.run_steps(store.as_ref()).await;
        }
        check
    }

    async fn run_steps(&mut self, store: &dyn Store) {
        // Upload a part of the full configured size, because a proxy in between may accept only smaller ones.
        let settings = glimpse_store::remote::Settings::new(self.config, "");
        let data =
            random_data((settings.part_size as usize).next_multiple_of(BLOCK) + SMALL_OBJECT_BYTES);
        let mut probes = [data.slice(..SMALL_OBJECT_BYTES), data.clone(), data]
            .map(|data| ProbeObject::new(store, data));
        let [small, large, unfinished] = &mut probes;

        if self.run_step(Step::Write, small.write()).await {
            let has_parts = self.run_step(Step::WriteParts, large.write()).await;
            let probe = if has_parts { &*large } else { &*small };
            let size = probe.size();
            self.run_step(Step::Stat, probe.verify_size()).await;
            self.run_step(Step::Read, probe.read_and_verify(0..size))
                .await;
            if store.capabilities().random_access {
                // Read a range that crosses the end of the first part.
                self.run_step(Step::Range, probe.read_and_verify(size / 8 * 7..size - 1))
                    .await;
            }
            self.run_step(
                Step::List,
                probe.wait_until_in_store_listing(settings.timeout),
            )
            .await;
            if has_parts && !self.stop.is_cancelled() {
                self.check_unfinished_upload_cleanup(store, unfinished)
                    .await;
            }

            let delete = async {
                small.delete().await?;
                if has_parts {
                    large.delete().await?;
                }
                Ok(())
            };
            self.run_step(Step::Delete, delete).await;
        }

        for probe in probes {
            if let Err(error) = probe.clean_up().await {
                let key = probe.key;
                let error = error.to_string();
                self.left.push(LeftoverObject { key, error });
            }
        }
    }

    /// Tests the operations needed to clean up a failed upload: listing unfinished uploads and aborting one.
    async fn check_unfinished_upload_cleanup(
        &mut self,
        store: &dyn Store,
        probe: &mut ProbeObject<'_>,
    ) {
        let aborted = async {
            let write = probe.upload_without_finishing().await?;
            // Only stores backed by a network service need a separate listing call to find unfinished uploads.
            if store.capabilities().one_server {
                let timeout = self.config.timeout.unwrap_or_default();
                self.run_step(
                    Step::ListUnfinished,
                    probe.wait_until_unfinished_upload_listed(timeout),
                )
                .await;
            }
            probe.abort(write).await
        };
        let aborted = aborted.await;
        self.record_step(Step::Abort, aborted);
    }

    /// Runs and records a step, unless the check was interrupted. Returns true if the step ran and succeeded.
    async fn run_step(&mut self, step: Step, work: impl Future<Output = Result<()>>) -> bool {
        if self.stop.is_cancelled() {
            self.ok = false;
            return false;
        }
        self.record_step(step, work.await)
    }

    fn record_step(&mut self, step: Step, result: Result<()>) -> bool {
        let ok = result.is_ok();
        let is_denied = matches!(result, Err(StoreError::Denied(_)));
        self.ok &= ok;
        self.steps.push(StepOutcome {
            step: step.name(),
            ok,
            error: result.err().map(|error| error.to_string()),
            needs: is_denied.then(|| step.required_permission(self.config)),
        });
        ok
    }

    fn format_report(&self) -> String {
        let mut text = format!("{} ({})\n", self.name, escape_inline(self.r#where));
        let mut line =
            |word: &str, rest: &str| text += &format!("  {word:7} {}\n", escape_inline(rest));
        if self.steps.is_empty() {
            line(
                "note",
                "read-only: use `glimpse store stat URL` to test a location",
            );
        }
        for outcome in &self.steps {
            match &outcome.error {
                None => line("ok", outcome.step),
                Some(error) => line("failed", &format!("{}: {error}", outcome.step)),
            }
            if let Some(needs) = &outcome.needs {
                line("", &format!("this step needs {needs}"));
            }
        }
        for LeftoverObject { key, error } in &self.left {
            line(
                "left",
                &format!("{key}, or parts of it, may still be in the store: {error}"),
            );
        }
        text
    }
}

/// Generates pseudo-random test data, so that reading the wrong range is detected.
fn random_data(size: usize) -> Bytes {
    let mut data = vec![0; size];
    blake3::Hasher::new().finalize_xof().fill(&mut data);
    data.into()
}
