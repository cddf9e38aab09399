//! Simulates hosts that boot one new image at the same moment, on a paused clock.
//!
//! The decisions are those of the real `Tracker`, `Failover`, `Relay` and `History`. `transport` stands in for HTTP, for
//! the peers' service and for the node's handling of complaints. Chunks and their pieces have their real sizes, because
//! the failover's thresholds and the cost of a referral are in bytes. TCP's slow start and packet loss are not modelled.
//!
//! `--nocapture` shows the figures. `GLIMPSE_SEED` selects other random delays, and a seed always gives the same run.

mod executor;
mod fleet;
mod network;
mod transport;

use std::time::Duration;

use crate::tracker::MAX_REFERRALS;

use self::fleet::{Failure, Figures, Scenario};

/// Runs a scenario, and prints its figures.
async fn simulate(scenario: &Scenario) -> Figures {
    let seed = std::env::var("GLIMPSE_SEED").map_or(1, |text| text.parse().unwrap());
    let figures = scenario.run(seed).await;
    println!("GLIMPSE_SEED={seed} {scenario:?}\n    {figures:.2?}");
    figures
}

/// Returns how long the scenario's boot takes on one host that has the node to itself.
async fn time_alone(scenario: &Scenario) -> Duration {
    let alone = Scenario {
        hosts: 1,
        failure: None,
        ..scenario.clone()
    };
    simulate(&alone).await.slowest_boot
}

#[track_caller]
fn assert_boots_within(figures: &Figures, factor: f64, reference: Duration) {
    let ratio = figures.slowest_boot.div_duration_f64(reference);
    println!("    the slowest boot takes {ratio:.2} times as long, and may take {factor}");
    assert!(ratio <= factor, "{ratio:.2} > {factor}: {figures:.2?}");
}

#[tokio::test(start_paused = true)]
async fn thousand_hosts_boot_at_constant_cost_for_each() {
    let [small, large] = [100, 1000].map(|hosts| Scenario {
        chunks: 3,
        ..Scenario::with_hosts(hosts)
    });
    let (chunks, alone) = (large.chunks, time_alone(&large).await);
    let (small, large) = (simulate(&small).await, simulate(&large).await);

    for figures in [&small, &large] {
        assert_boots_within(figures, 5.0, alone);
        assert!(figures.node_copies <= 2.0, "{figures:.2?}");
        // A host has at most two children, and briefly serves a few hosts that look for a faster source.
        assert!(figures.busiest_host_copies <= 3.0, "{figures:.2?}");
        assert!(figures.most_sends <= 6, "{figures:.2?}");
        assert!(usize::from(chunks) * MAX_REFERRALS >= figures.most_connections);
    }
    assert!(large.mean_host_traffic <= 1.1 * small.mean_host_traffic);
}

#[tokio::test(start_paused = true)]
async fn small_fleets_boot_almost_as_fast_as_one_host() {
    let alone = time_alone(&Scenario::with_hosts(1)).await;
    for (hosts, factor) in [(8, 2.0), (24, 2.5), (48, 3.0)] {
        let figures = simulate(&Scenario::with_hosts(hosts)).await;
        assert_boots_within(&figures, factor, alone);
        assert!(figures.node_copies <= 2.0, "{figures:.2?}");
    }
}

/// Lets the first and then a middle host of a chain fail, and checks the boots of the others.
async fn check_failed_peer(failure: Failure) {
    let healthy = Scenario::with_hosts(8);
    let alone = time_alone(&healthy).await;
    for position in [0, 3] {
        let scenario = Scenario {
            failure: Some((failure, position..position + 1)),
            ..healthy.clone()
        };
        let figures = simulate(&scenario).await;
        assert_boots_within(&figures, 4.0, alone);
        // Without sharing, the node would send eight.
        assert!(figures.node_copies <= 3.0, "{figures:.2?}");

        // The follower of the first host cannot tell whether that host or its transfer from the node has slowed down.
        let is_blamed = position > 0 || !matches!(failure, Failure::Slow | Failure::Frozen);
        assert_eq!(
            figures.reports_of_failed_hosts > 0,
            is_blamed,
            "{figures:.2?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn killed_peer_is_bypassed() {
    check_failed_peer(Failure::Killed).await;
}

#[tokio::test(start_paused = true)]
async fn frozen_peer_is_bypassed() {
    check_failed_peer(Failure::Frozen).await;
}

#[tokio::test(start_paused = true)]
async fn slow_peer_is_bypassed() {
    check_failed_peer(Failure::Slow).await;
}

#[tokio::test(start_paused = true)]
async fn lying_peer_is_bypassed() {
    check_failed_peer(Failure::Lying).await;
}

#[tokio::test(start_paused = true)]
async fn firewalled_peer_is_bypassed() {
    check_failed_peer(Failure::Firewalled).await;
}

#[tokio::test(start_paused = true)]
async fn blocked_ports_cost_little_more_than_no_sharing() {
    let unshared = Scenario {
        shares: false,
        ..Scenario::with_hosts(8)
    };
    let blocked = Scenario {
        failure: Some((Failure::Firewalled, 0..8)),
        ..Scenario::with_hosts(8)
    };
    let reference = simulate(&unshared).await.slowest_boot;
    assert_boots_within(&simulate(&blocked).await, 1.1, reference);
}

#[tokio::test(start_paused = true)]
async fn unconnected_nodes_each_send_at_most_two_copies() {
    let scenario = Scenario {
        nodes: 3,
        ..Scenario::with_hosts(24)
    };
    let figures = simulate(&scenario).await;
    assert_boots_within(&figures, 2.5, time_alone(&scenario).await);
    assert!(figures.node_copies <= 2.0, "{figures:.2?}");
}

#[tokio::test(start_paused = true)]
async fn slow_upstream_is_not_asked_again_by_every_host() {
    let scenario = Scenario {
        node_rate: network::RATE / 10,
        ..Scenario::with_hosts(24)
    };
    let figures = simulate(&scenario).await;
    assert_boots_within(&figures, 2.5, time_alone(&scenario).await);
    assert!(figures.node_copies <= 2.0, "{figures:.2?}");
}

#[tokio::test(start_paused = true)]
async fn seed_repeats_a_run() {
    let scenario = Scenario {
        chunks: 2,
        failure: Some((Failure::Frozen, 3..4)),
        ..Scenario::with_hosts(16)
    };
    let first = scenario.run(1).await;
    assert_eq!(scenario.run(1).await, first);
    assert_ne!(scenario.run(2).await, first);
}
