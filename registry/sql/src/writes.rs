//! Takes what waits for the database together, and tries it until it is done or its time is over.

use std::time::Duration;

use glimpse_registry::{command::Envelope, outcome::Outcome};
use glimpse_replication::{Fault, Unavailable};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    error::{Error, Result},
    home::Shared,
    reads::Read,
    session::{Batch, Session},
};

/// A command that waits.
pub(crate) struct Write {
    pub(crate) envelope: Envelope,
    /// Its bytes.
    pub(crate) size: usize,
    /// It is not begun after that.
    pub(crate) until: Instant,
    pub(crate) answer: oneshot::Sender<glimpse_registry::Result<Outcome>>,
}

/// What the session is wanted for.
pub(crate) enum Errand {
    Write(Box<Write>),
    /// Reads that have found the mirror behind.
    Refresh(Vec<Read>),
    /// All before it is done first.
    Stop,
}

/// Runs until it is told to stop, or the mirror is of no more use.
pub(crate) async fn run(
    session: &mut Session,
    errands: &mut mpsc::Receiver<Errand>,
    shared: &Shared,
) -> Result<(), Fault> {
    let (limits, mut written) = (&shared.limits, Instant::now());
    let mut is_last = false;
    while !is_last && let Some(first) = errands.recv().await {
        let (mut writes, mut reads, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut next = Some(first);
        while let Some(errand) = next.take() {
            match errand {
                Errand::Write(write) if write.until < Instant::now() => {
                    drop(write.answer.send(Err(Unavailable::Overloaded.into())));
                }
                Errand::Write(write) => {
                    bytes += write.size;
                    writes.push(*write);
                }
                Errand::Refresh(more) => reads.extend(more),
                Errand::Stop => is_last = true,
            }
            if writes.len() < limits.max_batch && bytes < limits.max_batch_bytes {
                next = errands.try_recv().ok();
            }
        }
        // A write has caught up on its way.
        if !write_all(session, writes, shared).await? && !reads.is_empty() {
            let until = reads.iter().map(|read| read.until).max();
            let fresh = insist(session, until, async |it| it.refresh(until).await).await;
            if let Err(error) = shared.judge(fresh, true)? {
                reads
                    .drain(..)
                    .for_each(|read| read.answer(Err(error.unavailable())));
            }
        }
        let version = session.mark.lock().version;
        reads.into_iter().for_each(|read| read.answer(Ok(version)));
        if written.elapsed() >= limits.checkpoint_interval {
            session.mirror.begin_checkpoint()?;
            written = Instant::now();
        }
        shared.note_durable(session.mirror.durable());
    }
    Ok(())
}

/// Answers them all; whether a transaction went through.
async fn write_all(
    session: &mut Session,
    writes: Vec<Write>,
    shared: &Shared,
) -> Result<bool, Fault> {
    if writes.is_empty() {
        return Ok(false);
    }
    let until = writes.iter().map(|write| write.until).max();
    let (commands, answers): (Vec<_>, Vec<_>) = writes
        .into_iter()
        .map(|it| (it.envelope, it.answer))
        .unzip();
    let (mut done, mut is_open) = attempt(session, Batch::new(&commands, false), until).await;
    let mut answers = answers.into_iter();
    if !is_open && done.as_ref().is_err_and(Error::is_of_values) {
        // The others are not to fail for it.
        for (command, answer) in commands.chunks(1).zip(&mut answers) {
            (done, is_open) = attempt(session, Batch::new(command, true), until).await;
            tell(&done, is_open, [answer]);
        }
    }
    tell(&done, is_open, answers);
    Ok(shared.judge(done, false)?.is_ok())
}

/// The outcomes; and where there are none, whether it may have been committed all the same.
async fn attempt(
    session: &mut Session,
    mut batch: Batch<'_>,
    until: Option<Instant>,
) -> (Result<Vec<Outcome>>, bool) {
    let done = insist(session, until, async |it| it.write(&mut batch, until).await).await;
    (done, batch.is_in_doubt())
}

fn tell(
    done: &Result<Vec<Outcome>>,
    is_open: bool,
    answers: impl IntoIterator<Item = oneshot::Sender<glimpse_registry::Result<Outcome>>>,
) {
    for (place, answer) in answers.into_iter().enumerate() {
        drop(answer.send(match done {
            Ok(outcomes) => (outcomes.get(place).cloned()).ok_or(Unavailable::Timeout.into()),
            // The mirror may have failed after the commit.
            Err(Error::Fault(fault)) => Err(Unavailable::Stopped(fault.to_string().into()).into()),
            Err(_) if is_open => Err(Unavailable::Timeout.into()),
            Err(error) => Err(error.refusal()),
        }));
    }
}

/// Does a transaction again for as long as that may help, `retries` times and until that time at most.
pub(crate) async fn insist<T>(
    session: &mut Session,
    until: Option<Instant>,
    mut work: impl AsyncFnMut(&mut Session) -> Result<T>,
) -> Result<T> {
    let mut tries = 0;
    loop {
        let had = session.mirror.applied();
        let error = match work(session).await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        session.recover(&error).await;
        // A start has no deadline, and goes on for as long as it gets anywhere.
        if until.is_none() && session.mirror.applied() > had {
            tries = 0;
        }
        // Once: a new connection may lead to the server that has taken over.
        let may_have_moved = matches!(error, Error::ReadOnly(_)) && tries == 0;
        let may_help = may_have_moved || matches!(error, Error::Lost(_) | Error::Conflict(_));
        // At once the first time, as for a connection that the server has closed while it was idle.
        let longest =
            Duration::from_millis((1 << tries.min(20)) - 1).min(session.config.retry_interval);
        let pause = longest.mul_f64(rand::random_range(0.5..1.0));
        let is_late = until.is_some_and(|until| Instant::now() + pause >= until);
        if !may_help || is_late || tries >= session.config.retries {
            return Err(error);
        }
        tracing::debug!(%error, tries, "a transaction is begun again");
        tokio::time::sleep(pause).await;
        tries += 1;
    }
}
