//! Records client operations on images and checks that the history is linearizable: each operation must appear to take
//! effect at a single moment between its request and its response.
//!
//! In general this check needs an impractically long search. Here each update states which image name it replaces, and
//! names are never reused. The writes that took effect therefore form a chain, and only their timing has to be found.

use std::collections::{BTreeMap, BTreeSet};

/// An image name, used as a version: every write sets a new, unique name.
pub type Name = u64;

/// An operation on an image and its outcome, as far as that is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Creates the image.
    Create {
        /// The image's initial name.
        name: Name,
        /// Whether the image was created. `None` if the response was inconclusive or never arrived.
        done: Option<bool>,
    },
    /// Renames the image, provided it has not changed since the client read it.
    Update {
        /// The name that the client read.
        seen: Name,
        /// The new name.
        name: Name,
        /// Whether the image was renamed. `None` if the response was inconclusive or never arrived.
        done: Option<bool>,
    },
    /// Deletes the image.
    Delete {
        /// Whether the image was deleted. `None` if the response was inconclusive or never arrived.
        done: Option<bool>,
    },
    /// Reads the image's name. `None` means that the image does not exist.
    Read(Option<Name>),
}

/// An operation with the logical times of its request and its response.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TimedOperation {
    operation: Operation,
    from: usize,
    /// The logical time of the response, or `usize::MAX` if none arrived.
    until: usize,
}

/// The recorded operations on all images.
#[derive(Default)]
pub struct History {
    images: BTreeMap<u128, Vec<TimedOperation>>,
    clock: usize,
    /// The number of operations that received a response.
    pub responses: u64,
}

/// A handle to a recorded operation that is still waiting for its response.
#[derive(Clone, Copy)]
pub struct PendingCall(u128, usize);

impl History {
    /// Records a request. `operation` is what stays in the history if no response ever arrives.
    pub fn record_request(&mut self, image: u128, operation: Operation) -> PendingCall {
        self.clock += 1;
        let calls = self.images.entry(image).or_default();
        calls.push(TimedOperation {
            operation,
            from: self.clock,
            until: usize::MAX,
        });
        PendingCall(image, calls.len() - 1)
    }

    /// Records the response to a request, together with the operation's outcome.
    pub fn record_response(&mut self, PendingCall(image, call): PendingCall, operation: Operation) {
        self.clock += 1;
        self.responses += 1;
        let calls = self.images.entry(image).or_default();
        calls[call].operation = operation;
        calls[call].until = self.clock;
    }

    /// Panics unless the history of every image is linearizable.
    ///
    /// `names`, if given, holds every name that any image ever had. It settles whether writes without a response took
    /// effect.
    pub fn check(self, names: Option<&BTreeSet<Name>>) {
        for (image, calls) in self.images {
            let reported =
                || -> String { calls.iter().map(|call| format!("\n{call:?}")).collect() };
            assert!(
                is_linearizable(&calls, names),
                "the history of image {image} is not linearizable:{}",
                reported()
            );
        }
    }
}

fn is_linearizable(calls: &[TimedOperation], names: Option<&BTreeSet<Name>>) -> bool {
    let mut chains = Vec::new();
    let seen = calls.iter().filter_map(|call| match call.operation {
        Operation::Read(name) if call.until < usize::MAX => name,
        Operation::Update {
            seen,
            done: Some(true),
            ..
        } => Some(seen),
        _ => None,
    });
    let seen: BTreeSet<Name> = seen.chain(names.into_iter().flatten().copied()).collect();
    Search {
        calls,
        seen,
        all_known: names.is_some(),
    }
    .extend(&mut Vec::new(), &mut chains);
    chains.iter().any(|chain| matches_responses(calls, chain))
}

/// A search for every chain of writes that may have taken effect.
struct Search<'h> {
    calls: &'h [TimedOperation],
    /// Names that the image is known to have had.
    seen: BTreeSet<Name>,
    /// Whether `seen` contains every name that the image had.
    all_known: bool,
}

impl Search<'_> {
    /// Returns whether a write took effect, or `None` if that is unknown.
    fn took_effect(&self, operation: &Operation) -> Option<bool> {
        let (name, done) = match operation {
            Operation::Read(_) => return Some(false),
            Operation::Create { name, done } | Operation::Update { name, done, .. } => {
                (Some(name), done)
            }
            Operation::Delete { done } => (None, done),
        };
        let by_name = name.and_then(|name| {
            if self.seen.contains(name) {
                Some(true)
            } else {
                self.all_known.then_some(false)
            }
        });
        done.or(by_name)
    }

    /// Adds every possible continuation of `chain` to `chains`. An update that is known to have taken effect must come
    /// next, so the search branches only where the chain could end.
    fn extend(&self, chain: &mut Vec<usize>, chains: &mut Vec<Vec<usize>>) {
        let follows = |operation: &Operation| match (chain.last(), operation) {
            (None, Operation::Create { .. }) => true,
            (Some(last), Operation::Update { seen, .. }) => {
                name_after(&self.calls[*last].operation) == Some(*seen)
            }
            (Some(last), Operation::Delete { .. }) => {
                name_after(&self.calls[*last].operation).is_some()
            }
            _ => false,
        };
        let next = self.calls.iter().enumerate();
        let next = next.filter(|(_, call)| follows(&call.operation));
        let next = next.map(|(number, call)| (number, self.took_effect(&call.operation)));
        let next: Vec<_> = next
            .filter(|(_, happened)| *happened != Some(false))
            .collect();
        // A confirmed update must precede any deletion. Two updates of the same name cannot both have succeeded.
        let is_update = |number: &usize| name_after(&self.calls[*number].operation).is_some();
        let sure = next.iter().filter(|(_, happened)| *happened == Some(true));
        let sure: Vec<usize> = sure.map(|(number, _)| *number).collect();
        let forced = sure.iter().find(|number| is_update(number));
        match forced {
            Some(number) => {
                chain.push(*number);
                self.extend(chain, chains);
                chain.pop();
            }
            None => {
                if self.is_complete(chain) {
                    chains.push(chain.clone());
                }
                for (number, _) in next {
                    chain.push(number);
                    self.extend(chain, chains);
                    chain.pop();
                }
            }
        }
    }

    /// Returns whether the chain contains every write that is known to have taken effect.
    fn is_complete(&self, chain: &[usize]) -> bool {
        let mut calls = self.calls.iter().enumerate();
        calls.all(|(number, call)| {
            self.took_effect(&call.operation) != Some(true) || chain.contains(&number)
        })
    }
}

/// Returns the image's name after a write, or `None` if the write deletes the image.
fn name_after(operation: &Operation) -> Option<Name> {
    match operation {
        Operation::Create { name, .. } | Operation::Update { name, .. } => Some(*name),
        Operation::Delete { .. } | Operation::Read(_) => None,
    }
}

/// Returns whether the writes in `chain` can be assigned times, in that order, that agree with every response.
///
/// State `n` begins with the `n`th write, and state 0 is the time before the image existed. Each state starts as early
/// as possible and is delayed only as far as some response requires. If that pushes a write past its own response, no
/// valid assignment exists.
fn matches_responses(calls: &[TimedOperation], chain: &[usize]) -> bool {
    let last = chain.len();
    let names = chain
        .iter()
        .map(|number| name_after(&calls[*number].operation));
    let names: Vec<Option<Name>> = std::iter::once(None).chain(names).collect();
    let state_of = |name: Name| names.iter().position(|one| *one == Some(name));
    let is_gone = last > 0 && names[last].is_none();
    // The inclusive ranges of states in which a response was correct, in ascending order. `None` means any state.
    let true_in = |operation: &Operation| -> Option<Vec<(usize, usize)>> {
        let no_image = || {
            let gone = is_gone.then_some((last, last));
            std::iter::once((0, 0)).chain(gone).collect()
        };
        Some(match operation {
            Operation::Read(None) | Operation::Delete { done: Some(false) } => no_image(),
            Operation::Read(Some(name)) => state_of(*name).map(|at| (at, at)).into_iter().collect(),
            Operation::Create {
                done: Some(false), ..
            } => (last > 0).then_some((1, last)).into_iter().collect(),
            Operation::Update {
                seen,
                done: Some(false),
                ..
            } => {
                let at = state_of(*seen)?;
                let later = (at < last).then_some((at + 1, last));
                [(0, at - 1)].into_iter().chain(later).collect()
            }
            // A write with an unknown outcome that is not in the chain constrains nothing.
            _ => return None,
        })
    };
    let others = calls.iter().enumerate();
    let others = others.filter(|(number, call)| !chain.contains(number) && call.until < usize::MAX);
    let others = others.filter_map(|(_, call)| Some((call, true_in(&call.operation)?)));
    let others: Vec<_> = others.collect();
    let mut begins = vec![0; last + 1];
    loop {
        let before = begins.clone();
        for state in 1..=last {
            let write = &calls[chain[state - 1]];
            begins[state] = begins[state].max(begins[state - 1]).max(write.from);
            if begins[state] > write.until {
                return false;
            }
        }
        for (call, states) in &others {
            // Choose the latest possible range, because it forces the fewest writes to come after this request.
            let possible = states
                .iter()
                .rev()
                .find(|(from, _)| begins[*from] < call.until);
            let Some((_, to)) = possible else {
                return false;
            };
            if let Some(end) = begins.get_mut(to + 1) {
                *end = (*end).max(call.from);
            }
        }
        if begins == before {
            return true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Random;

    fn timed_operation(operation: Operation, from: usize, until: usize) -> TimedOperation {
        TimedOperation {
            operation,
            from,
            until,
        }
    }

    fn update(seen: Name, name: Name, done: Option<bool>) -> Operation {
        Operation::Update { seen, name, done }
    }

    #[test]
    fn checker_detects_stale_read() {
        let created = Operation::Create {
            name: 1,
            done: Some(true),
        };
        let created = timed_operation(created, 1, 2);
        let read = |name, from| timed_operation(Operation::Read(Some(name)), from, from + 1);
        let judge = |calls: &[TimedOperation]| is_linearizable(calls, None);
        let written = timed_operation(update(1, 2, Some(true)), 3, 4);
        assert!(judge(&[created.clone(), written.clone(), read(2, 5)]));
        assert!(!judge(&[created.clone(), written, read(1, 5)]));
        // A write without a response may have taken effect before the read, after it, or not at all.
        let open = timed_operation(update(1, 2, None), 3, usize::MAX);
        for name in [1, 2] {
            assert!(judge(&[created.clone(), open.clone(), read(name, 5)]));
        }
        assert!(!judge(&[created, open, read(2, 5), read(1, 7)]));
    }

    /// Returns the states that can follow an operation, or none if its outcome is impossible in `state`. A state is a
    /// pair: whether the image was ever created, and its name if it exists.
    fn apply(operation: &Operation, state: (bool, Option<Name>)) -> Vec<(bool, Option<Name>)> {
        let (can, after, done) = match operation {
            Operation::Read(found) => {
                return (state.1 == *found).then_some(state).into_iter().collect();
            }
            Operation::Create { name, done } => (!state.0, Some(*name), done),
            Operation::Update { seen, name, done } => (state.1 == Some(*seen), Some(*name), done),
            Operation::Delete { done } => (state.1.is_some(), None, done),
        };
        let mut states = Vec::new();
        if can && *done != Some(false) {
            states.push((true, after));
        }
        if !can && *done == Some(false) || done.is_none() {
            states.push(state);
        }
        states
    }

    /// Checks linearizability by brute force, trying every order of the remaining operations.
    fn is_linearizable_brute_force(left: &[TimedOperation], state: (bool, Option<Name>)) -> bool {
        let first_answer = left.iter().map(|call| call.until).min().unwrap_or(0);
        left.iter().all(|call| call.until == usize::MAX)
            || (0..left.len()).any(|next| {
                let mut rest = left.to_vec();
                let call = rest.remove(next);
                let mut states = apply(&call.operation, state).into_iter();
                call.from < first_answer
                    && states.any(|state| is_linearizable_brute_force(&rest, state))
            })
    }

    #[test]
    fn linearizability_checker_agrees_with_brute_force() {
        let mut random = Random::from_env("GLIMPSE_SEED");
        let mut verdicts = [0, 0];
        for _ in 0..20_000 {
            let count = 2 + random.below(5);
            let mut moments: Vec<usize> = (1..=2 * count).collect();
            let calls: Vec<TimedOperation> = (0..count)
                .map(|number| {
                    let mut moment = || moments.remove(random.below(moments.len()));
                    let (one, other) = (moment(), moment());
                    let done = [None, Some(true), Some(true), Some(false)][random.below(4)];
                    let seen = random.below(count) as Name;
                    let name = number as Name;
                    let operation = match random.below(6) {
                        0 | 1 => Operation::Create { name, done },
                        2 | 3 if seen != name => update(seen, name, done),
                        4 => Operation::Delete { done },
                        _ => Operation::Read((random.below(4) > 0).then_some(seen)),
                    };
                    let until = match random.below(5) {
                        0 if done.is_none() => usize::MAX,
                        _ => one.max(other),
                    };
                    timed_operation(operation, one.min(other), until)
                })
                .collect();
            // Clients replace only names that they have seen.
            let names: Vec<Name> = calls
                .iter()
                .filter_map(|call| name_after(&call.operation))
                .collect();
            let is_real = calls.iter().all(|call| match call.operation {
                Operation::Update { seen, .. } => names.contains(&seen),
                _ => true,
            });
            if !is_real {
                continue;
            }
            let expected = is_linearizable_brute_force(&calls, (false, None));
            verdicts[usize::from(expected)] += 1;
            assert_eq!(is_linearizable(&calls, None), expected, "{calls:#?}");
        }
        assert!(verdicts.iter().all(|count| *count > 100), "{verdicts:?}");
    }
}
