//! The rounds of SHA-512 (FIPS 180-4) in general-purpose registers.
//!
//! They share the scalar units with MD5, so they suit only a CPU that has many of those and slow vector instructions. On
//! AMD's Zen 5, every vector instruction takes at least two cycles, and these rounds are faster by half.

use std::arch::asm;

use crate::schedule::MessageSchedule;

pub(crate) type Schedule = MessageSchedule<0>;

/// The hash state: the words `a` to `h`.
#[derive(Clone, Copy)]
pub(crate) struct Sha512Rounds([u64; 8]);

impl Sha512Rounds {
    pub(crate) fn new(state: [u64; 8]) -> Self {
        Self(state)
    }

    pub(crate) fn store(self, state: &mut [u64; 8]) {
        *state = self.0;
    }

    /// Performs one round. `sum` is the round's schedule word plus its constant.
    #[inline(always)]
    pub(crate) fn run_round(&mut self, _round: usize, sum: u64) {
        let [a, b, c, d, e, f, g, h] = self.0;

        // Ch(e, f, g) and Maj(a, b, c) each have two terms with no bit in common, which can be added separately. Each Σ
        // is computed where it is added, because no register is free to hold it.
        let t1 = add(add(add(h, sum), !e & g), e & f);
        let t1 = add(
            t1,
            e.rotate_right(14) ^ e.rotate_right(18) ^ e.rotate_right(41),
        );
        let next_e = add(d, t1);
        let next_a = add(add(t1, b & c), a & (b ^ c));
        let next_a = add(
            next_a,
            a.rotate_right(28) ^ a.rotate_right(34) ^ a.rotate_right(39),
        );
        self.0 = [next_a, a, b, c, next_e, e, f, g];
    }

    /// Ends a block by adding the state from before it.
    #[inline(always)]
    pub(crate) fn finish_block(&mut self, before: Self) {
        for (word, before) in self.0.iter_mut().zip(before.0) {
            *word = add(*word, before);
        }
    }
}

/// Adds two words at this point of the program. The compiler would otherwise undo the interleaving of the two hashes,
/// and reorder additions into longer dependency chains.
#[inline(always)]
fn add(left: u64, right: u64) -> u64 {
    let mut sum = left.wrapping_add(right);
    // SAFETY: The assembly is only a comment, so it executes nothing.
    unsafe {
        asm!("/* {0} */", inout(reg) sum, options(nomem, nostack, preserves_flags));
    }
    sum
}
