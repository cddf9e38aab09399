//! Compiles only while the public API of every release is still available. Each release has its own module of checks.

#[path = "8c8fe7e/public_api/lib.rs"]
mod release_8c8fe7e;
#[path = "8cb8618e/public_api/mod.rs"]
mod release_8cb8618e;
#[path = "a56125f0/public_api/mod.rs"]
mod release_a56125f0;

/// Release 8cb8618e gave this struct private fields, so its checks lack the pattern that a56125f0 allows.
const _: fn(glimpse_api::state::ApiState) = |state| {
    let glimpse_api::state::ApiState {
        services: _,
        creates: _,
        memory: _,
    } = state;
};

/// Stands for a value of any type.
const fn any<T>() -> T {
    panic!("the checks are never run")
}

/// Requires `value` to be `Send`.
fn send<T: Send>(value: T) -> T {
    value
}
