//! Deliberately injected bugs, enabled one at a time to verify that the simulation finds them. They can be enabled only
//! in tests and in builds with the `testing` feature.

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static PLANTED: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// Enables the named bug on the current thread. `None` disables it.
#[cfg(any(test, feature = "testing"))]
pub fn inject_bug(bug: Option<&'static str>) {
    PLANTED.set(bug);
}

/// Returns true if the named bug is enabled on the current thread.
#[inline]
pub fn is_planted(bug: &str) -> bool {
    #[cfg(any(test, feature = "testing"))]
    return PLANTED.get() == Some(bug);
    #[cfg(not(any(test, feature = "testing")))]
    {
        let _ = bug;
        false
    }
}
