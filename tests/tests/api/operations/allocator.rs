//! Tests that the jemalloc options are compiled into the binary, however it was built.

use glimpse_tests::{assert_contains, glimpse};

#[tokio::test]
async fn jemalloc_uses_compiled_in_options() {
    // Makes jemalloc print each option that it sets.
    let confirm = [("_RJEM_MALLOC_CONF", "confirm_conf:true")];
    let output = glimpse(&std::env::temp_dir(), &["--version"], &confirm).await;
    let expected = "Set conf value: tcache_gc_incr_bytes:1048576";
    assert_contains(&output.stderr, expected);
}
