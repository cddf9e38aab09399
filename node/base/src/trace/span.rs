//! One timed operation of a trace. All methods of an unsampled span return at once, without formatting their arguments.

use std::{borrow::Cow, fmt::Display, sync::Arc, time::SystemTime};

use opentelemetry::{
    InstrumentationScope, KeyValue, SpanId, TraceFlags, TraceId,
    trace::{SpanContext, SpanKind, Status, TraceState},
};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};

use crate::trace::{Scoped, TraceContext, tracer::TRACER};

/// Maximum length of an attribute's value or an error's description. Longer text is truncated.
const MAX_TEXT_BYTES: usize = 256;

/// A span that ends when it is dropped. The default is an unsampled span.
#[derive(Debug, Default)]
pub struct Span {
    pub(crate) data: Option<Box<SpanData>>,
    context: TraceContext,
}

impl Span {
    /// Starts a span for work within this process, as a child of the current context.
    #[inline]
    pub fn child(name: &'static str) -> Self {
        match TraceContext::current().0 {
            Some(parent) => Self::start(name.into(), SpanKind::Internal, Some(&*parent)),
            None => Self::default(),
        }
    }

    /// Starts the child span for fetching the chunk at `offset` of an image after a cache miss.
    pub fn cache_fill(image: impl Display, offset: u64) -> Self {
        let mut span = Self::child("cache fill");
        span.set_text("image.id", image);
        span.set_number("offset", offset);
        span
    }

    /// Starts a sampled span. Without a parent, it is the root of a new trace.
    pub(crate) fn start(
        name: Cow<'static, str>,
        kind: SpanKind,
        parent: Option<&SpanContext>,
    ) -> Self {
        // An ID of all zeros is invalid.
        let (trace_id, state) = match parent {
            Some(parent) => (parent.trace_id(), parent.trace_state().clone()),
            None => (
                TraceId::from(rand::random::<u128>().max(1)),
                TraceState::NONE,
            ),
        };
        let span_id = SpanId::from(rand::random::<u64>().max(1));
        let context = SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, false, state);
        let now = SystemTime::now();
        let data = SpanData {
            span_context: context.clone(),
            parent_span_id: parent.map_or(SpanId::INVALID, SpanContext::span_id),
            parent_span_is_remote: parent.is_some_and(SpanContext::is_remote),
            span_kind: kind,
            name,
            start_time: now,
            end_time: now,
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::builder("glimpse").build(),
        };
        Self {
            data: Some(Box::new(data)),
            context: TraceContext(Some(Arc::new(context))),
        }
    }

    /// Returns true if the span is recorded.
    #[inline]
    pub fn is_sampled(&self) -> bool {
        self.data.is_some()
    }

    /// Returns the ID of the span's trace, if the span is sampled.
    #[inline]
    pub fn trace_id(&self) -> Option<u128> {
        let id = self.data.as_ref()?.span_context.trace_id();
        Some(u128::from_be_bytes(id.to_bytes()))
    }

    /// Returns the context in which new spans are children of this one.
    #[inline]
    pub fn context(&self) -> TraceContext {
        self.context.clone()
    }

    /// Makes this span the parent of the spans that `future` starts.
    #[inline]
    pub fn scope<F: Future>(&self, future: F) -> Scoped<F> {
        self.context().scope(future)
    }

    /// Adds a text attribute. It must not contain a secret.
    pub fn set_text(&mut self, key: &'static str, value: impl Display) {
        if let Some(data) = &mut self.data {
            data.attributes
                .push(KeyValue::new(key, truncate_text(&value)));
        }
    }

    /// Adds a numeric attribute.
    pub fn set_number(&mut self, key: &'static str, value: u64) {
        if let Some(data) = &mut self.data {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            data.attributes.push(KeyValue::new(key, value));
        }
    }

    /// Marks the span as failed. `cause` must not contain a secret.
    pub fn fail(&mut self, cause: impl Display) {
        if let Some(data) = &mut self.data {
            data.status = Status::error(truncate_text(&cause));
        }
    }

    /// Marks the span as failed if `result` is an error, and returns `result`.
    pub fn record<T, E: Display>(&mut self, result: Result<T, E>) -> Result<T, E> {
        result.inspect_err(|error| self.fail(error))
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        if let Some(mut data) = self.data.take()
            && let Some(tracer) = TRACER.get()
        {
            // The clock may have been set back.
            data.end_time = SystemTime::now().max(data.start_time);
            tracer.enqueue(data);
        }
    }
}

fn truncate_text(value: &dyn Display) -> String {
    let mut text = value.to_string();
    text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
    text.shrink_to(MAX_TEXT_BYTES);
    text
}
