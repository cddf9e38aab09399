//! The metrics of the process.

use std::sync::atomic::Ordering;

use glimpse_base::{
    metrics::{Counter, Gauge, set_counter, set_gauge, set_seconds},
    telemetry,
};
use rustix::time::{ClockId, clock_gettime};

use crate::overload::OverloadDetector;

glimpse_base::metrics! {
    /// The metrics of the process of a node or an edge.
    pub struct ProcessMetrics {
        node_ready: Gauge = "node_ready",
            "1 if this node should receive requests, otherwise 0. /ready gives the reasons, such as a closed store \
             or an unwritable disk";
        process_cpu: Counter<f64> = "process_cpu_seconds_total",
            "CPU time used by the process";
        process_resident: Gauge = "process_resident_bytes",
            "Resident memory of the process, including the memory-mapped disk cache";
        process_anonymous: Gauge = "process_anonymous_bytes",
            "Resident memory that is not backed by a file, excluding the cache's memory tier";
        process_open_files: Gauge = "process_open_files",
            "Open file descriptors";
        process_lateness: Gauge = "process_lateness_milliseconds",
            "Latest scheduling delay: how long work waited for a CPU. New downloads wait above \
             limits.max_scheduling_delay";
        trace_exported_spans: Counter = "trace_exported_spans_total",
            "Spans that the OpenTelemetry collector has accepted";
        trace_dropped_spans: Counter = "trace_dropped_spans_total",
            "Spans dropped because the export queue was full or the export failed";
        log_dropped_lines: Counter = "log_dropped_lines_total",
            "Log lines dropped because the log reader was too slow or had exited, or the log file was not writable";
    }
}

impl ProcessMetrics {
    /// Reads the kernel's statistics for this process, and its counts of spans and lost log lines, for a scrape. Reads
    /// files under `/proc`.
    pub fn observe(&self, is_ready: bool, overload: &OverloadDetector) {
        self.node_ready.set(is_ready.into());
        set_gauge(
            &self.process_lateness,
            overload.scheduling_delay().as_millis(),
        );
        set_counter(&self.log_dropped_lines, telemetry::dropped_lines());
        let spans = &glimpse_base::trace::COUNTERS;
        set_counter(
            &self.trace_exported_spans,
            spans.exported.load(Ordering::Relaxed),
        );
        set_counter(
            &self.trace_dropped_spans,
            spans.dropped.load(Ordering::Relaxed),
        );

        // Values that Linux does not provide are zero.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let bytes = |name| parse_proc_status_size(&status, name).unwrap_or(0);
        set_gauge(&self.process_resident, bytes("VmRSS:"));
        set_gauge(&self.process_anonymous, bytes("RssAnon:"));
        let open_files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        set_gauge(&self.process_open_files, open_files);
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        set_seconds(
            &self.process_cpu,
            cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        );
    }
}

/// Returns the size in the line of `/proc/self/status` that begins with `name`.
fn parse_proc_status_size(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib << 10)
}
