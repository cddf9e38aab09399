//! Damages one file of a stopped or killed node by flipping a bit, truncating it or removing it. Covers both a single
//! node and a cluster.
//!
//! After each round, either the service has every acknowledged record and byte, or the node reports the damage and
//! names the file or image. It must never return wrong data or delete an intact object.
//!
//! `GLIMPSE_DAMAGE_ROUNDS` sets the number of rounds, and `GLIMPSE_DAMAGE_SEED` reproduces the random choices of a run.

#[path = "damage/files.rs"]
mod files;
#[path = "damage/service.rs"]
mod service;

use std::collections::BTreeMap;

use futures_util::future::join_all;
use glimpse_tests::Random;

use crate::{
    files::{Action, Damage, Files},
    service::{Outcome, Service},
};

const DEFAULT_ROUNDS: usize = 324;

/// A run with at least this many rounds must flip a bit in every byte of the last log frame.
const FULL_ROUNDS: usize = 10_000;

/// The minimum number of rounds for a cluster, enough for every action on every kind of file. Cluster rounds are slow
/// because they wait for elections.
const MIN_CLUSTER_ROUNDS: usize = 79;

/// Runs the rounds of one scenario, and counts their outcomes.
async fn run(
    nodes: usize,
    is_killed: bool,
    rounds: usize,
    seed: u64,
    is_full: bool,
) -> BTreeMap<Outcome, usize> {
    let mut service = Service::populate(nodes, is_killed).await;
    let copies = Vec::from_iter(service.nodes.iter().map(Files::read));
    let (kinds, (segment, mut last_frame)) = (copies[0].kinds(), copies[0].last_frame());
    let pairs = kinds.len() * Action::ALL.len();
    assert!(rounds >= pairs, "{rounds} rounds cannot cover {kinds:?}");
    let mut random = Random::new(seed);
    let mut outcomes = BTreeMap::new();
    for round in 0..rounds {
        let in_frame = (round >= pairs && round % 2 == 0).then(|| last_frame.next());
        let damage = match in_frame.flatten() {
            Some(at) => Damage::flip(&segment, at, &mut random),
            None => {
                let pair = if round < pairs {
                    round
                } else {
                    random.below(pairs)
                };
                let kind = &kinds[pair / Action::ALL.len()];
                let action = Action::ALL[pair % Action::ALL.len()];
                copies[0].choose(kind, action, &mut random)
            }
        };
        for (node, copy) in service.nodes.iter().zip(&copies) {
            copy.restore(node);
        }
        damage.apply(&service.nodes[0]);
        let context = format!("{nodes} nodes, killed: {is_killed}, round {round}: {damage:?}");
        *outcomes
            .entry(service.check(&damage, &context).await)
            .or_default() += 1;
    }
    assert!(
        !is_full || nodes > 1 || last_frame.is_empty(),
        "bytes {last_frame:?} of the last frame were left out"
    );
    println!(
        "{nodes} nodes, killed: {is_killed}, {} kinds of files: {outcomes:?}",
        kinds.len()
    );
    outcomes
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_to_any_file_is_repaired_or_reported() {
    let rounds =
        std::env::var("GLIMPSE_DAMAGE_ROUNDS").map_or(DEFAULT_ROUNDS, |text| text.parse().unwrap());
    let seed = Random::from_env("GLIMPSE_DAMAGE_SEED").seed;
    let in_cluster = MIN_CLUSTER_ROUNDS.max(rounds / 40);
    let alone = rounds.div_ceil(2).saturating_sub(in_cluster);
    let scenarios = [
        (1, false, alone),
        (1, true, alone),
        (3, false, in_cluster),
        (3, true, in_cluster),
    ];
    let runs = scenarios
        .into_iter()
        .zip(0..)
        .map(|((nodes, is_killed, count), number)| {
            tokio::spawn(run(
                nodes,
                is_killed,
                count,
                seed ^ number,
                rounds >= FULL_ROUNDS,
            ))
        });
    for outcomes in join_all(runs).await {
        // Require both outcomes. A node that always refused to start, or never noticed any damage, would pass every
        // individual round.
        let outcomes = outcomes.unwrap();
        assert!(
            outcomes.contains_key(&Outcome::Complete) && outcomes.contains_key(&Outcome::Refused),
            "{outcomes:?}"
        );
    }
}
