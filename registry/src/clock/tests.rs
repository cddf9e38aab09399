use glimpse_replication::testing::ManualClock;
use parking_lot::Mutex;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

fn day(number: u32) -> Duration {
    24 * HOUR * number
}

struct Machine {
    uptime: ManualClock,
    booted_at: Mutex<Duration>,
}

impl Clock for Machine {
    fn monotonic(&self) -> Duration {
        self.uptime.monotonic()
    }

    fn wall(&self) -> Duration {
        *self.booted_at.lock() + self.monotonic()
    }
}

fn boot(time: Duration, is_database: bool) -> (Arc<Machine>, TrustedClock) {
    let machine = Arc::new(Machine {
        uptime: ManualClock::default(),
        booted_at: Mutex::new(time),
    });
    let clock = TrustedClock::new(machine.clone(), is_database);
    (machine, clock)
}

fn peer(time: Duration) -> Reading {
    Reading::new(time, Some(time))
}

#[test]
fn one_clock_never_moves_the_time_of_a_member() {
    for wrong in [day(35), day(765)] {
        for (answers, members) in [(2, 3), (1, 3), (0, 3), (1, 2)] {
            let (machine, clock) = boot(day(400), false);
            clock.compare(&[peer(day(400))], members);
            assert!(!clock.compare(&[peer(wrong)], members));

            *machine.booted_at.lock() = wrong;
            for now in [day(401), day(402)] {
                machine.uptime.advance(day(1));
                let peers = vec![peer(now); answers];
                clock.compare(&peers, members);
                assert_eq!(clock.wall(), now);
                assert_eq!(clock.expiry_time(WEEK), timestamp(now));
                assert_eq!(clock.is_disputed(&peers, members), answers > 0);
            }
        }
    }
}

#[test]
fn member_that_boots_with_a_wrong_clock_takes_the_time_of_its_peers() {
    let starting = Reading::new(day(400), None);
    for wrong in [day(35), day(765)] {
        for peers in [vec![starting; 2], vec![starting], vec![peer(day(400))]] {
            let (_, clock) = boot(wrong, false);
            clock.default_to(timestamp(day(399)));
            assert_eq!(clock.expiry_time(WEEK), Timestamp(0));
            clock.compare(&peers, 3);
            assert_eq!(clock.wall(), day(400));
        }
    }
}

#[test]
fn lasting_jump_of_a_single_node_shortens_no_period() {
    for is_database in [false, true] {
        let (machine, clock) = boot(day(400), is_database);
        clock.compare(&[], 1);
        *machine.booted_at.lock() = day(430);
        clock.compare(&[], 1);
        assert_eq!(clock.wall(), day(400));

        machine.uptime.advance(day(1));
        assert_eq!(clock.compare(&[], 1), !is_database);
        clock.accept_system_clock();
        assert_eq!(clock.wall(), day(431));
        assert_eq!(clock.expiry_time(WEEK), timestamp(day(401)));

        machine.uptime.advance(day(6));
        assert_eq!(clock.expiry_time(WEEK), timestamp(day(407)));
        assert_eq!(clock.expiry_time(HOUR), timestamp(day(437)));
    }
}

#[test]
fn restarts_do_not_confirm_a_jump() {
    let (_, mut clock) = boot(day(400), false);
    clock.compare(&[], 1);
    let (_, same_boot) = boot(day(430), false);
    same_boot.resume(clock.save().unwrap(), Some(day(1)));
    same_boot.compare(&[], 1);
    assert_eq!(same_boot.wall(), day(401));

    // More reboots than `MAX_GAPS`, and then one with the right time.
    for number in (430..530).chain([402]) {
        let saved = clock.save().unwrap();
        clock = boot(day(number), false).1;
        clock.resume(saved, None);
        clock.compare(&[], 1);
        assert_eq!(clock.wall(), day(number));
        assert_eq!(clock.expiry_time(WEEK), timestamp(day(400)));
    }
}

#[test]
fn database_node_that_booted_ahead_follows_the_correction() {
    let (machine, clock) = boot(day(430), true);
    clock.compare(&[], 1);
    *machine.booted_at.lock() = day(400);
    assert!(!clock.compare(&[], 1));
    machine.uptime.advance(day(1));
    clock.compare(&[], 1);
    assert_eq!(clock.wall(), day(401));
}

#[test]
fn correction_that_the_backend_confirms_is_followed_at_once() {
    let by_write = BackendTime::new(timestamp(day(400) - HOUR), None);
    let by_server = BackendTime::new(Timestamp(0), Some(day(400)));
    for (booted_at, backend) in [
        (day(399), by_write),
        (day(399), by_server),
        (day(430), by_server),
    ] {
        // The other two members are down.
        for members in [1, 3] {
            let (machine, clock) = boot(booted_at, true);
            clock.compare(&[], members);
            assert!(!clock.compare_with_backend(&[], members, backend));

            *machine.booted_at.lock() = day(400);
            assert!(clock.compare_with_backend(&[], members, backend));
            assert_eq!(clock.wall(), day(400));
            assert_eq!(clock.expiry_time(WEEK), timestamp(booted_at.min(day(400))));
        }
    }
}

#[test]
fn backend_confirms_no_wrong_clock() {
    let in_future = BackendTime::new(timestamp(day(430)), None);
    for (system, peers, backend) in [
        (
            day(430),
            vec![],
            BackendTime::new(timestamp(day(400)), Some(day(400))),
        ),
        (
            day(400),
            vec![],
            BackendTime::new(timestamp(day(430)), Some(day(430))),
        ),
        (day(410), vec![], in_future),
        (day(430), vec![peer(day(400))], in_future),
        (day(430), vec![peer(day(400)); 2], in_future),
    ] {
        let (machine, clock) = boot(day(400), true);
        clock.compare(&[], 1);
        *machine.booted_at.lock() = system;
        assert!(!clock.compare_with_backend(&peers, peers.len() + 1, backend));
        assert_eq!(clock.wall(), day(400));
    }
}

#[test]
fn database_server_outweighs_a_wrong_clock_at_boot() {
    for (system, server) in [
        (day(430), day(400)),
        (day(35), day(400)),
        (day(400), day(430)),
        (day(400), day(35)),
    ] {
        let (_, clock) = boot(system, true);
        clock.default_to(timestamp(day(399)));
        clock.compare_with_backend(&[], 1, BackendTime::new(timestamp(day(399)), Some(server)));
        assert_eq!(clock.wall(), day(400));
    }
}
