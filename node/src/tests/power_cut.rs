//! Simulates power cuts of a whole node.
//!
//! The log, the tables and the store lose power together, at any write to any of them, and keep an arbitrary part of
//! their unsynced data. The next process must find everything that was acknowledged and, once its reaper has run,
//! nothing else.
//!
//! Manifests are kept in a real directory, on the assumption that their acknowledged writes are durable.

mod node;
mod power;
mod script;

use glimpse_replication::testing::{Random, SimDisk, crash_points, seed};
use rand::{Rng as _, RngExt as _, SeedableRng, rngs::StdRng};
use tempfile::TempDir;

use self::{
    node::{Reaped, SimProcess},
    power::Power,
    script::{ImageModel, Script},
};

/// Maximum number of process runs on one set of simulated disks. Beyond that the disks fill up and are slow to open.
const MAX_PROCESS_RUNS: u64 = 40;

/// The state that survives a power cut, and the model of what was acknowledged.
struct Machine {
    log: SimDisk,
    tables: SimDisk,
    images: glimpse_store::testing::SimDisk,
    dir: Option<TempDir>,
    known: ImageModel,
    reaped: Reaped,
}

impl Machine {
    fn new() -> Self {
        Self {
            log: SimDisk::default(),
            tables: SimDisk::default(),
            images: glimpse_store::testing::SimDisk::new(),
            dir: Some(create_temp_directory()),
            known: ImageModel::default(),
            reaped: Reaped::default(),
        }
    }

    /// Runs one process, which starts, recovers, is checked and then executes the script until it ends or the power
    /// fails. Returns the number of disk changes made.
    fn run_process(&mut self, script: &Script, cut_at: Option<u64>) -> u64 {
        let power = Power::new(cut_at);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let Some(life) = SimProcess::start_process(self, &power) else {
                return;
            };
            {
                let living = life.run(script);
                tokio::pin!(living);
                tokio::select! {
                    // Poll the script first, so that responses already given count as acknowledged.
                    biased;
                    () = &mut living => {}
                    () = power.wait_for_cut() => {}
                }
            }
            life.end_process(self);
        });
        let changes = power.change_count();
        power.cut();
        // Dropping the runtime waits for work on its blocking threads.
        drop(runtime);
        changes
    }

    /// Cuts the power, keeping a random part of the unsynced data.
    fn lose_power(&mut self, rng: &mut StdRng) {
        let mut random = Random::new(rng.next_u64());
        self.log.power_cut(&mut random);
        self.tables.power_cut(&mut random);
        self.images = self.images.restart(rng.next_u64());
    }
}

/// Creates a temporary directory, in memory if possible, since manifest fsyncs are not under test.
fn create_temp_directory() -> TempDir {
    TempDir::new_in("/dev/shm").unwrap_or_else(|_| TempDir::new().unwrap())
}

/// Runs a script repeatedly, cutting the power at each of its disk changes in turn, and then moves to a new script.
/// Makes `points` cuts in total.
fn cut_at_every_change(points: u64, seed: u64) -> Reaped {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut reaped = Reaped::default();
    let mut left = points;
    while left > 0 {
        let script = Script::new(rng.next_u64(), 10);
        let changes = Machine::new().run_process(&script, None);
        let cuts = left.min(changes);
        left -= cuts;
        for number in 0..cuts {
            let mut machine = Machine::new();
            machine.run_process(&script, Some(number * changes / cuts));
            machine.lose_power(rng);
            machine.run_process(&Script::default(), None);
            reaped.add(&machine.reaped);
        }
        println!("{cuts} cuts in a script of {changes} changes: {reaped:?}");
    }
    reaped
}

/// Runs successive scripts on the same disks and cuts each process at a random point, including during startup and
/// recovery.
fn cut_at_random(points: u64, seed: u64) -> Reaped {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut reaped = Reaped::default();
    let mut left = points;
    while left > 0 {
        let mut machine = Machine::new();
        let lives = left.min(MAX_PROCESS_RUNS);
        left -= lives;
        for _ in 0..lives {
            let script = Script::new(rng.next_u64(), 8);
            // The three limits on the number of disk changes aim the cut at startup, at the script and at the script's
            // end.
            let most = [40, 200, 400][rng.random_range(0..3)];
            machine.run_process(&script, Some(rng.random_range(0..most)));
            machine.lose_power(rng);
        }
        machine.run_process(&Script::new(rng.next_u64(), 4), None);
        reaped.add(&machine.reaped);
    }
    println!("{points} cuts at random: {reaped:?}");
    reaped
}

#[test]
fn power_cut_preserves_acknowledged_state() {
    let points = crash_points(60);
    let seed = seed();
    let begun = std::time::Instant::now();
    // Give `cut_at_every_change` a third of the cuts, because each takes twice as long as one in `cut_at_random`.
    let few = points / 3;
    let mut reaped = Reaped::default();
    std::thread::scope(|threads| {
        let both = [
            threads.spawn(|| cut_at_every_change(few, seed)),
            threads.spawn(|| cut_at_random(points - few, !seed)),
        ];
        for one in both {
            reaped.add(&one.join().unwrap());
        }
    });
    println!("{points} points in {:?}", begun.elapsed());
    // Make sure that the test actually reached the situations it is meant to cover.
    if points >= 500 {
        assert!(reaped.uploads > 0, "no upload was ever broken off");
        assert!(reaped.objects > 0, "no object was ever left behind");
    }
}
