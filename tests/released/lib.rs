//! Compiles only while the public API of every release is still available. Each release has its own module of checks.

#[path = "8c8fe7e/public_api/lib.rs"]
mod release_8c8fe7e;
#[path = "8cb8618e/public_api/mod.rs"]
mod release_8cb8618e;
#[path = "a56125f0/public_api/mod.rs"]
mod release_a56125f0;
#[path = "ea5db749/public_api/mod.rs"]
mod release_ea5db749;

/// Stands for a value of any type.
const fn any<T>() -> T {
    panic!("the checks are never run")
}

/// Requires `value` to be `Send`.
fn send<T: Send>(value: T) -> T {
    value
}
