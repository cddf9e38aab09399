//! The `glimpse` binary: arguments in, exit code out. Everything else is in the library.

use std::process::ExitCode;

use clap::Parser as _;

/// Threads that each free what another one has taken are what it is made for, and it gives memory back in time.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options. They are set here so that `cargo install` gets them too.
///
/// By default a thread trims its cache after each 64 KiB that it allocates, which is about once per request.
// SAFETY: jemalloc declares this symbol weakly, as a pointer to a C string, for the program to define.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static MALLOC_CONF: &[u8; 29] = b"tcache_gc_incr_bytes:1048576\0";

fn main() -> ExitCode {
    glimpse_node::tls::use_ring();
    glimpse_node::cli::run(&glimpse_node::cli::Cli::parse())
}
