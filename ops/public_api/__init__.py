"""Generates Rust code that compiles only while the public API of a release is still available.

The generator reads the rustdoc JSON of a release and writes one module per crate, with one check per line. A check is
a function that uses a public item the way a caller does. Nothing calls the checks: the type checker is the test.

For each item the generator proposes checks from strongest to weakest, and keeps the first one that rustc accepts
against the release. It prints every item that needed a weaker check, and the crates that the checks depend on.

To generate the checks (Python 3.11 or later), first run this in a checkout of the release, with an empty target
directory and the same toolchain throughout:

    export CARGO_TARGET_DIR="$PWD/target/public-api"
    crates="-p glimpse-node -p glimpse-cache -p glimpse-registry -p glimpse-sql -p glimpse-replication
            -p glimpse-store -p glimpse-digest"
    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS="-Z unstable-options --output-format json" cargo doc --no-deps --lib $crates
    RUSTC_BOOTSTRAP=1 cargo check --lib $crates

Then run this in `ops` of the current tree, with the release's commit in place of 8c8fe7e:

    python3 -m public_api --release 8c8fe7e --target-dir "$CARGO_TARGET_DIR"

To run the checks against the current tree:

    cargo xtask test --stage released

An item may move behind a re-export, a type alias or `Deref`. The checks reject such a move only where it breaks a
caller: an alias does not provide the constructor of a tuple or unit struct. A struct may gain named fields and an enum
may gain variants, but a trait may not gain a required item or a supertrait.

The checks do not cover `#[doc(hidden)]` items, the values of constants, or the members of a type that has no public
path, even if a caller can reach such a type through a public field.
"""
