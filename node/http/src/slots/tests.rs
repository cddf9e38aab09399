//! Tests of the limits on transfers, and of their queue.

use futures_util::{FutureExt as _, future::BoxFuture};

use super::*;

type Waiter<'a> = BoxFuture<'a, Result<Slot, WaitError>>;

fn join_queue<'a>(slots: &'a Arc<Slots>, project: &'a str) -> Waiter<'a> {
    let mut waiter = slots.wait(Some(project)).boxed();
    assert!((&mut waiter).now_or_never().is_none());
    waiter
}

fn outcome(waiter: &mut Waiter<'_>) -> Option<Result<Slot, WaitError>> {
    waiter.now_or_never()
}

fn assert_unused(slots: &Slots) {
    assert!(slots.queue.lock().turns.is_empty());
    assert_eq!((slots.running(), slots.waiting()), (0, 0));
    for project in slots.projects.read().values() {
        assert_eq!(project.running.load(SeqCst), 0);
        assert_eq!(Arc::strong_count(project), 1);
    }
}

#[test]
fn slots_below_the_limits_need_no_lock() {
    let slots = Slots::new(AuthMode::Keystone, 3, 2, 8);
    let _queue = slots.queue.lock();
    let held = ["p", "p", "q"].map(|name| slots.wait(Some(name)).now_or_never().unwrap());
    assert_eq!(slots.running(), 3);
    drop(held);
    assert_eq!(slots.running(), 0);
}

#[test]
fn only_idle_projects_are_forgotten() {
    let slots = Slots::new(AuthMode::Keystone, 2, 1, 8);
    let _held = slots.take(Some("p")).unwrap();
    for number in 0..3 * PROJECTS_BETWEEN_CLEANUPS {
        slots.take(Some(&number.to_string())).unwrap();
    }
    assert!(slots.projects.read().len() <= PROJECTS_BETWEEN_CLEANUPS);
    assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Project));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn racing_transfers_keep_the_limits_and_all_get_their_turn() {
    let slots = Slots::new(AuthMode::Keystone, 3, 2, 8);
    let running = Arc::new([(); 3].map(|()| AtomicUsize::new(0)));
    let mut clients = tokio::task::JoinSet::new();
    for project in [0, 0, 0, 1, 1, 1] {
        let (slots, running) = (Arc::clone(&slots), Arc::clone(&running));
        clients.spawn(async move {
            let (of_project, total) = (&running[project], &running[2]);
            for _ in 0..5000 {
                let _slot = slots.wait(Some(["p", "q"][project])).await.unwrap();
                assert!(of_project.fetch_add(1, SeqCst) < 2 && total.fetch_add(1, SeqCst) < 3);
                tokio::task::yield_now().await;
                of_project.fetch_sub(1, SeqCst);
                total.fetch_sub(1, SeqCst);
            }
        });
    }
    clients.join_all().await;
    assert_unused(&slots);
}

#[test]
fn projects_take_turns_and_keep_their_order() {
    for per_project in [0, 1] {
        let slots = Slots::new(AuthMode::Keystone, 1, per_project, 8);
        let mut held = slots.wait(Some("p")).now_or_never().unwrap().unwrap();
        assert!(!held.has_waited());
        let mut waiters = ["p", "p", "p", "q", "q", "r"].map(|name| join_queue(&slots, name));
        for next in [0, 3, 5, 1, 4, 2] {
            drop(held);
            // The slot belongs to the waiter even before that has run.
            assert!(slots.take(Some("s")).is_err());
            held = outcome(&mut waiters[next]).unwrap().unwrap();
            assert!(held.has_waited());
        }
        drop(held);
        assert_unused(&slots);
    }
}

#[test]
fn project_at_its_limit_delays_nobody_else() {
    let slots = Slots::new(AuthMode::Keystone, 2, 1, 8);
    let of_p = slots.take(Some("p")).unwrap();
    let mut second_of_p = join_queue(&slots, "p");
    let of_q = slots.take(Some("q")).unwrap();
    let mut of_r = join_queue(&slots, "r");
    drop(of_q);
    assert!(outcome(&mut of_r).unwrap().is_ok());
    assert!(outcome(&mut second_of_p).is_none());
    drop(of_p);
    assert!(outcome(&mut second_of_p).unwrap().is_ok());
    assert_unused(&slots);
}

#[test]
fn cancelled_wait_gives_up_its_place_or_its_slot() {
    let slots = Slots::new(AuthMode::Keystone, 1, 1, 8);
    let held = slots.take(Some("p")).unwrap();
    let [first, second, mut third] = ["q", "r", "p"].map(|name| join_queue(&slots, name));
    drop(first);
    assert_eq!((slots.running(), slots.waiting()), (1, 2));
    drop(held);
    drop(second);
    assert!(outcome(&mut third).unwrap().is_ok());
    assert_unused(&slots);
}

#[test]
fn paused_slot_is_handed_on_and_counts_again() {
    for per_project in [0, 1] {
        let slots = Slots::new(AuthMode::Keystone, 1, per_project, 8);
        let mut stuck = slots.take(Some("p")).unwrap();
        let [mut second, mut third] = ["p", "q"].map(|name| join_queue(&slots, name));
        stuck.set_paused(true);
        let second = outcome(&mut second).unwrap().unwrap();

        stuck.set_paused(false);
        assert_eq!(slots.running(), 2);
        drop(second);
        assert!(outcome(&mut third).is_none());

        stuck.set_paused(true);
        assert!(outcome(&mut third).unwrap().is_ok());
        drop(stuck);
        assert_unused(&slots);
    }
}

#[test]
fn one_project_cannot_fill_queue() {
    let slots = Slots::new(AuthMode::Keystone, 1, 0, 1);
    let _held = slots.take(None).unwrap();
    let _first = join_queue(&slots, "p");
    let refused = slots.wait(Some("p")).now_or_never().unwrap();
    assert_eq!(refused.err(), Some(WaitError::ProjectQueueFull));
    let _others = ["q", "r", "s"].map(|name| join_queue(&slots, name));
    let refused = slots.wait(Some("t")).now_or_never().unwrap();
    assert_eq!(refused.err(), Some(WaitError::QueueFull));
}

#[test]
fn closed_queue_refuses_only_transfers_that_must_wait() {
    let slots = Slots::new(AuthMode::Keystone, 1, 1, 8);
    let held = slots.take(None).unwrap();
    let mut waiter = join_queue(&slots, "p");
    slots.close_queue();
    assert_eq!(
        outcome(&mut waiter).unwrap().err(),
        Some(WaitError::Stopping)
    );
    let late = slots.wait(None).now_or_never().unwrap();
    assert_eq!(late.err(), Some(WaitError::Stopping));
    drop(held);
    assert!(slots.wait(None).now_or_never().unwrap().is_ok());
    assert_unused(&slots);
}

#[test]
fn one_project_cannot_take_every_transfer_slot() {
    let slots = Slots::new(AuthMode::TrustedHeaders, 4, 2, 8);
    let mut held: Vec<_> = (0..2).map(|_| slots.take(Some("p")).unwrap()).collect();
    assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Project));
    // The rejected request holds no slot.
    assert_eq!(slots.running(), 2);
    held.extend([slots.take(Some("q")).unwrap(), slots.take(None).unwrap()]);
    assert_eq!(slots.take(Some("r")).err(), Some(SlotsExhausted::Node));
    drop(held);
    assert_unused(&slots);
    assert!(slots.take(Some("p")).is_ok());
}

#[test]
fn disabled_project_limit_leaves_total_limit() {
    for slots in [
        Slots::new(AuthMode::None, 4, 2, 8),
        Slots::new(AuthMode::TrustedHeaders, 4, 0, 8),
    ] {
        let all: Vec<_> = (0..4).map(|_| slots.take(Some("p")).unwrap()).collect();
        assert_eq!(slots.take(Some("p")).err(), Some(SlotsExhausted::Node));
        drop(all);
    }
}
