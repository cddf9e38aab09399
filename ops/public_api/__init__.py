"""Holds the public Rust API of the product's crates in place. `cargo xtask public-api` runs this package.

It reads rustdoc's JSON, and writes two things:

- **The lists** in `lists/`, with one line per public item of the current tree. Stage `released` fails if they are out
  of date, so every change to the API is a reviewed diff.
- **The checks of a release**, in `tests/released`: Rust code that compiles only while that release's API is still
  available. A check is a function that uses a public item the way a caller does. Nothing calls the checks: the type
  checker is the test. For each item the generator proposes checks from strongest to weakest, and keeps the first one
  that rustc accepts against the release. It prints every item that needed a weaker check, and the crates that the
  checks depend on.

An item may move behind a re-export, a type alias or `Deref`. The checks reject such a move only where it breaks a
caller: an alias does not provide the constructor of a tuple or unit struct. A trait may not gain a required item or a
supertrait. Each enum gets an exhaustive `match`, and each struct with only public fields a full pattern, so neither can
grow unless it was released as `#[non_exhaustive]`.

Only the lists cover the members of a type that has no public path, which they write as `CRATE::_::TYPE`. Neither the
lists nor the checks cover `#[doc(hidden)]` items, items of the feature `testing`, or the values of constants. An item
that one release offered and a later one hid stays in the checks of the first.
"""
