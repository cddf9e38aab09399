//! A semaphore whose number of permits and order of waiters are decided by a pluggable policy. A node uses it to limit
//! concurrent reads from a store, and an edge to limit concurrent fetches from its upstream.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Holds the waiters of a [`PrioritySemaphore`], and decides which of them may have a permit.
pub trait PermitPolicy: Sized {
    /// What the policy needs to know about a waiter, such as its priority.
    type Request;

    /// Returns true if any request may take a permit without queuing, while `in_use` permits are held.
    fn can_skip_queue(&self, in_use: usize) -> bool;

    /// Queues a waiter.
    fn enqueue(&mut self, request: &Self::Request, waiter: Waiter<Self>);

    /// Removes and returns the next waiter that may have a permit while `in_use` permits are held.
    fn dequeue(&mut self, in_use: usize) -> Option<Waiter<Self>>;
}

/// A queued request for a permit. The channel is closed if the request was cancelled.
pub type Waiter<P> = oneshot::Sender<Permit<P>>;

/// A semaphore that hands out permits as its policy `P` decides.
#[derive(Debug)]
pub struct PrioritySemaphore<P>(Mutex<State<P>>);

#[derive(Debug)]
struct State<P> {
    policy: P,
    in_use: usize,
}

/// A permit of a [`PrioritySemaphore`], released when dropped.
#[derive(Debug)]
pub struct Permit<P: PermitPolicy>(Option<Arc<PrioritySemaphore<P>>>);

impl<P: PermitPolicy> PrioritySemaphore<P> {
    /// Creates a semaphore with no permits in use.
    pub fn new(policy: P) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { policy, in_use: 0 })))
    }

    /// Waits for a permit.
    pub async fn acquire(self: &Arc<Self>, request: &P::Request) -> Permit<P> {
        let permit = {
            let mut state = self.0.lock();
            if state.policy.can_skip_queue(state.in_use) {
                state.in_use += 1;
                return Permit(Some(Arc::clone(self)));
            }
            let (waiter, permit) = oneshot::channel();
            state.policy.enqueue(request, waiter);
            permit
        };
        self.grant_permits();
        // The waiter stays queued until it is sent a permit, so this cannot fail.
        permit.await.unwrap_or(Permit(None))
    }

    /// Calls `f` with the policy and the number of permits in use. If `f` raises the policy's limit, waiters get the
    /// additional permits only when a permit is next requested or released, or through [`Self::grant_permits`].
    pub fn with_policy<T>(&self, f: impl FnOnce(&mut P, usize) -> T) -> T {
        let State { policy, in_use } = &mut *self.0.lock();
        f(policy, *in_use)
    }

    /// Gives permits to all waiters that the policy now admits.
    pub fn grant_permits(self: &Arc<Self>) {
        while let Some(waiter) = self.admit_next_waiter() {
            if let Err(mut permit) = waiter.send(Permit(Some(Arc::clone(self)))) {
                // The waiter was cancelled. Release the permit by hand, since its `Drop` would call this function
                // recursively.
                permit.0 = None;
                self.0.lock().in_use -= 1;
            }
        }
    }

    fn admit_next_waiter(&self) -> Option<Waiter<P>> {
        let State { policy, in_use } = &mut *self.0.lock();
        let waiter = policy.dequeue(*in_use)?;
        *in_use += 1;
        Some(waiter)
    }
}

impl<P: PermitPolicy> Drop for Permit<P> {
    fn drop(&mut self) {
        if let Some(semaphore) = self.0.take() {
            semaphore.0.lock().in_use -= 1;
            semaphore.grant_permits();
        }
    }
}
