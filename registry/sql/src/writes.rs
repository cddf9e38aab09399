//! The loop that drives a node's database session. It collects queued writes and refresh requests into a batch, and
//! retries the batch until it succeeds or its deadline passes.

use std::{path::Path, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use glimpse_registry::{command::Envelope, outcome::Outcome};
use glimpse_replication::{Fault, Unavailable};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    backend::Shared,
    definers,
    error::{Error, Result},
    reads::Round,
    session::{Batch, Session},
};

/// A queued command.
pub(crate) struct PendingWrite {
    pub(crate) envelope: Envelope,
    /// The encoded size of the command in bytes.
    pub(crate) size: usize,
    /// The deadline after which the command is not started.
    pub(crate) deadline: Instant,
    pub(crate) responder: oneshot::Sender<glimpse_registry::Result<Outcome>>,
}

/// A request to the database session.
pub(crate) enum SessionRequest {
    Write(Box<PendingWrite>),
    /// Reads that need the mirror to be brought up to date first.
    Refresh(Round),
    /// Continues on the database's current state, even if it has lost commits.
    Recover,
    /// Stops the session after all earlier requests are done.
    Stop,
}

/// Processes requests until it receives a stop request or the mirror becomes unusable. `path` is the mirror's file,
/// and `memory` its budget in bytes.
pub(crate) async fn serve_write_requests(
    session: &mut Session,
    (path, memory): (&Path, usize),
    requests: &mut mpsc::Receiver<SessionRequest>,
    shared: &Shared,
) -> Result<(), Fault> {
    let limits = &shared.limits;
    let mut written = Instant::now();
    let mut is_last = false;
    while !is_last && let Some(first) = requests.recv().await {
        let mut writes = Vec::new();
        let mut rounds = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(request) = next.take() {
            match request {
                SessionRequest::Write(write) if write.deadline < Instant::now() => {
                    drop(write.responder.send(Err(Unavailable::Overloaded.into())));
                }
                SessionRequest::Write(write) => {
                    bytes += write.size;
                    writes.push(*write);
                }
                SessionRequest::Refresh(round) => rounds.push(round),
                SessionRequest::Recover => {
                    let recovered = Box::pin(session.accept_lost_commits(path, memory)).await;
                    drop(shared.update_database_health(recovered, true)?);
                }
                SessionRequest::Stop => is_last = true,
            }
            if writes.len() < limits.max_batch && bytes < limits.max_batch_bytes {
                next = requests.try_recv().ok();
            }
        }

        // Refresh the mirror for the waiting reads, unless a successful write has just done so.
        if !apply_writes_and_respond(session, writes, shared).await? && !rounds.is_empty() {
            let until = rounds.iter().map(Round::deadline).max();
            let fresh = retry_transaction(session, until, async |session| {
                session.refresh_mirror(until).await
            })
            .await;
            if let Err(error) = shared.update_database_health(fresh, true)? {
                for round in rounds.drain(..) {
                    round.respond(Err(error.to_read_error()));
                }
            }
        }
        let version = session.mark.lock().version;
        for round in rounds {
            round.respond(Ok(version));
        }

        if written.elapsed() >= limits.checkpoint_interval {
            session.mirror.begin_checkpoint()?;
            written = Instant::now();
        }
        shared.record_durable_version(session.mirror.durable());
    }
    Ok(())
}

/// Applies the writes and responds to each of them. Returns true if the last transaction succeeded.
async fn apply_writes_and_respond(
    session: &mut Session,
    writes: Vec<PendingWrite>,
    shared: &Shared,
) -> Result<bool, Fault> {
    if writes.is_empty() {
        return Ok(false);
    }
    let until = writes.iter().map(|write| write.deadline).max();
    let (commands, responders): (Vec<_>, Vec<_>) = writes
        .into_iter()
        .map(|write| (write.envelope, write.responder))
        .unzip();
    let (mut done, mut is_uncertain) =
        commit_batch_with_retries(session, Batch::new(&commands, false), until, shared).await;
    let mut responders = responders.into_iter();
    if !is_uncertain && done.as_ref().is_err_and(Error::is_caused_by_values) {
        // Retry each command on its own, so that one rejected value does not fail the others.
        for (command, responder) in commands.chunks(1).zip(&mut responders) {
            (done, is_uncertain) =
                commit_batch_with_retries(session, Batch::new(command, true), until, shared).await;
            send_write_outcomes(&done, is_uncertain, [responder]);
        }
    }
    send_write_outcomes(&done, is_uncertain, responders);
    Ok(shared.update_database_health(done, false)?.is_ok())
}

/// Writes a batch with retries. Returns the result, and whether the batch may have been committed despite an error.
async fn commit_batch_with_retries(
    session: &mut Session,
    mut batch: Batch<'_>,
    until: Option<Instant>,
    shared: &Shared,
) -> (Result<Vec<Outcome>>, bool) {
    let mut has_replaced_triggers = false;
    let done = loop {
        let done = retry_transaction(session, until, async |session| {
            session.commit_batch(&mut batch, until).await
        })
        .await;
        if has_replaced_triggers || !matches!(done, Err(Error::Refused(_))) {
            break done;
        }

        // The user as whom the triggers run may have been dropped.
        let replaced = Box::pin(definers::take_over_triggers(&mut session.db)).await;
        has_replaced_triggers = matches!(replaced, Ok(true));
        if !has_replaced_triggers {
            break done;
        }
    };
    if batch.has_written {
        shared.mark_database_writable();
    }
    (done, batch.may_have_committed())
}

fn send_write_outcomes(
    done: &Result<Vec<Outcome>>,
    is_uncertain: bool,
    responders: impl IntoIterator<Item = oneshot::Sender<glimpse_registry::Result<Outcome>>>,
) {
    for (index, responder) in responders.into_iter().enumerate() {
        drop(responder.send(match done {
            Ok(outcomes) => (outcomes.get(index).cloned()).ok_or(Unavailable::Timeout.into()),
            // The outcome is unknown: the mirror may have failed after the commit.
            Err(Error::Fault(fault)) => Err(Unavailable::Stopped(fault.to_string().into()).into()),
            Err(_) if is_uncertain => Err(Unavailable::Timeout.into()),
            Err(error) => Err(error.to_write_error()),
        }));
    }
}

/// Runs a transaction and retries it with backoff after transient errors, at most `retries` times and not past the
/// deadline `until`.
pub(crate) async fn retry_transaction<T>(
    session: &mut Session,
    until: Option<Instant>,
    mut work: impl AsyncFnMut(&mut Session) -> Result<T>,
) -> Result<T> {
    // `STEP` is subtracted from each delay. The first retry is thus immediate, which suits a connection that the server
    // closed while it was idle.
    const STEP: Duration = Duration::from_millis(1);
    let backoff = ExponentialBuilder::new()
        .with_min_delay(STEP)
        .with_max_delay(session.config.retry_interval.saturating_add(STEP))
        .with_max_times(session.config.retries as usize);

    let mut tries = 0;
    loop {
        let applied_before = session.mirror.applied();
        let error = match work(session).await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        session.roll_back_after_error(&error).await;
        // Startup has no deadline, and keeps retrying as long as the mirror makes progress.
        if until.is_none() && session.mirror.applied() > applied_before {
            tries = 0;
        }

        // Retry a read-only error once: after a failover a new connection may reach the new primary.
        let may_have_moved = matches!(error, Error::ReadOnly(_)) && tries == 0;
        let is_retryable = may_have_moved || matches!(error, Error::Lost(_) | Error::Conflict(_));
        let Some(delay) = backoff.build().nth(tries) else {
            return Err(error);
        };
        let jitter = rand::random_range(0.5..1.0);
        let pause = delay.saturating_sub(STEP).mul_f64(jitter);
        if !is_retryable || until.is_some_and(|until| Instant::now() + pause >= until) {
            return Err(error);
        }

        tracing::debug!(%error, tries, "retrying a transaction");
        tokio::time::sleep(pause).await;
        tries += 1;
    }
}
