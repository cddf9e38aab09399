//! The type and builder for entries in the OpenAPI operation table.

/// The description of one method on one path.
pub(super) struct Operation {
    pub(super) method: &'static str,
    /// The path below `/v2/`, exactly as in the router's table.
    pub(super) path: &'static str,
    pub(super) summary: &'static str,
    /// The policy rule that governs the operation, or empty if any authenticated caller may use it.
    pub(super) rule: &'static str,
    /// Query and header parameters.
    pub(super) parameters: &'static [Parameter],
    /// The request body.
    pub(super) body: Body,
    /// The successful responses. Unused slots have status 0.
    pub(super) responses: [(u16, Body); MAX_RESPONSES],
    /// Error statuses in addition to those that any operation can return.
    pub(super) error_statuses: &'static [u16],
}

const MAX_RESPONSES: usize = 4;

/// The content of a request or response body.
#[derive(Clone, Copy)]
pub(super) enum Body {
    Nothing,
    /// JSON that matches the named component schema.
    Json(&'static str),
    /// A JSON patch for an image.
    Patch,
    /// Image data.
    Data,
    /// One part of a resumable upload.
    Part,
    /// Text streamed line by line.
    Lines,
}

/// An optional parameter of an operation. Each variant holds the parameter's name and its description.
#[derive(Clone, Copy)]
pub(super) enum Parameter {
    /// A string query parameter.
    Query(&'static str, &'static str),
    /// A non-negative integer query parameter.
    Integer(&'static str, &'static str),
    /// A request header.
    Header(&'static str, &'static str),
}

/// Creates an operation with no summary, parameters, body or responses.
pub(super) const fn api_operation(
    method: &'static str,
    path: &'static str,
    rule: &'static str,
) -> Operation {
    Operation {
        method,
        path,
        summary: "",
        rule,
        parameters: &[],
        body: Body::Nothing,
        responses: [(0, Body::Nothing); MAX_RESPONSES],
        error_statuses: &[],
    }
}

impl Operation {
    pub(super) const fn with_summary(mut self, summary: &'static str) -> Self {
        self.summary = summary;
        self
    }

    pub(super) const fn with_parameters(mut self, parameters: &'static [Parameter]) -> Self {
        self.parameters = parameters;
        self
    }

    pub(super) const fn with_body(mut self, body: Body) -> Self {
        self.body = body;
        self
    }

    /// Adds a successful response. Adding more than four is a compile-time error.
    pub(super) const fn with_response(mut self, status: u16, body: Body) -> Self {
        let mut at = 0;
        while self.responses[at].0 != 0 {
            at += 1;
        }
        self.responses[at] = (status, body);
        self
    }

    pub(super) const fn with_errors(mut self, statuses: &'static [u16]) -> Self {
        self.error_statuses = statuses;
        self
    }
}
