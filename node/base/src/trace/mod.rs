//! Records the spans of sampled requests, and carries their W3C trace context between tasks and processes.
//!
//! Tracing is off until [`start`] is called. Only an incoming request starts a trace. Every other [`Span`] is a child
//! of the task's current [`TraceContext`], and records nothing if there is none. An unsampled span or context is a null
//! pointer, so neither allocates.
//!
//! Finished spans wait in a bounded queue, which the binary sends to the collector. The SDK's own tracer and batch
//! processor are not used, because they do work for unsampled spans and do not report how many spans they drop.

mod context;
mod headers;
mod requests;
mod span;
mod tracer;

pub use self::{
    context::{Scoped, TraceContext, propagate},
    headers::inject,
    span::Span,
    tracer::{COUNTERS, Counters, Settings, SpanQueue, is_on, start},
};
