//! Interleaves the sides of a comparison. The measured build is two of the sides (an A/A test), which shows the noise.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

/// The result of each side in each round. A side that did not run is empty.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Samples<T> {
    pub(super) first: Vec<T>,
    /// The repetition of `first`, with the same build.
    pub(super) second: Vec<T>,
    pub(super) peer: Vec<T>,
    pub(super) baseline: Vec<T>,
}

impl<T> Samples<T> {
    pub(crate) fn map(&self, value: impl Fn(&T) -> f64) -> Samples<f64> {
        let values = |side: &[T]| Vec::from_iter(side.iter().map(&value));
        Samples {
            first: values(&self.first),
            second: values(&self.second),
            peer: values(&self.peer),
            baseline: values(&self.baseline),
        }
    }
}

/// How often a row is measured, and whether its peer takes part.
#[derive(Clone, Copy)]
pub(crate) struct Rounds {
    pub(super) count: usize,
    pub(super) runs_peer: bool,
}

impl Rounds {
    /// Returns a single round, for a measurement that can take minutes.
    pub(super) fn once(self) -> Self {
        Self { count: 1, ..self }
    }

    /// Measures all sides in each round, and reverses their order after it. `builds` holds the measured build and,
    /// optionally, the baseline.
    pub(crate) fn compare<B, T: Default>(
        self,
        builds: &[B],
        measure: impl Fn(&B) -> Result<T>,
        measure_peer: impl Fn() -> Result<T>,
    ) -> Result<Samples<T>> {
        let mut samples = Samples::<T>::default();
        let mut sides = vec![(Some(&builds[0]), &mut samples.first)];
        if self.runs_peer {
            sides.push((None, &mut samples.peer));
        }
        if let Some(baseline) = builds.get(1) {
            sides.push((Some(baseline), &mut samples.baseline));
        }
        sides.push((Some(&builds[0]), &mut samples.second));
        for _ in 0..self.count {
            for (build, values) in &mut sides {
                values.push(match *build {
                    Some(build) => measure(build)?,
                    None => measure_peer()?,
                });
            }
            sides.reverse();
        }
        Ok(samples)
    }

    /// Measures the builds in a row that has no peer.
    pub(super) fn repeat<B>(
        mut self,
        builds: &[B],
        measure: impl Fn(&B) -> Result<f64>,
    ) -> Result<Samples<f64>> {
        self.runs_peer = false;
        self.compare(builds, measure, || bail!("this row has no peer"))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::Rounds;

    #[test]
    fn benchmark_rounds_reverse_order_and_measure_build_twice() {
        let turn = Cell::new(0);
        let take_turn = |side: char| anyhow::Ok((side, turn.replace(turn.get() + 1)));
        let rounds = Rounds {
            count: 2,
            runs_peer: true,
        };
        let samples = rounds
            .compare(&['a', 'b'], |build| take_turn(*build), || take_turn('p'))
            .unwrap();
        assert_eq!(samples.first, [('a', 0), ('a', 7)]);
        assert_eq!(samples.peer, [('p', 1), ('p', 6)]);
        assert_eq!(samples.baseline, [('b', 2), ('b', 5)]);
        assert_eq!(samples.second, [('a', 3), ('a', 4)]);

        let alone = rounds.repeat(&[1.0], |value| Ok(*value)).unwrap();
        assert!(alone.peer.is_empty() && alone.baseline.is_empty());
    }
}
