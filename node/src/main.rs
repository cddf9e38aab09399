//! The `glimpse` binary. It parses the arguments and returns the exit code; everything else is in the library.

use std::process::ExitCode;

use clap::Parser as _;

/// jemalloc is designed for threads that free each other's allocations, and it returns memory to the system promptly.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options. They are set here so that they also apply with `cargo install`.
///
/// By default, jemalloc trims a thread's allocation cache after every 64 KiB that the thread allocates, which is about
/// once per request. This raises the interval to 1 MiB.
// SAFETY: jemalloc declares this symbol weakly, as a pointer to a C string, for the program to define.
#[cfg(feature = "jemalloc")]
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static MALLOC_CONF: &[u8; 29] = b"tcache_gc_incr_bytes:1048576\0";

fn main() -> ExitCode {
    if let Some(commit) = option_env!("BUILD_COMMIT") {
        glimpse_base::build::set_build_commit(commit);
    }
    glimpse_base::tls::install_provider();
    glimpse_node::cli::run(&glimpse_node::cli::Cli::parse())
}
