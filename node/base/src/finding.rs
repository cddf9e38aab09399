//! Something that an operator should know about, and what to do about it. Readiness, the status, `glimpse doctor`, the
//! workers and the console all report this one type.

use serde::{Deserialize, Serialize};

use crate::{ImageId, Problem};

/// How bad a finding is, from least to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The state may be intended, or does no harm yet. `glimpse doctor` succeeds.
    Warning,
    /// Something is broken. `glimpse doctor` fails.
    #[default]
    Problem,
    /// The node must not receive requests. `/ready` fails too.
    NotReady,
}

/// What a check or a worker has found. Release 0.3.0 sends no code, severity or image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind of finding, for programs. If it has none of its own, it gets that of its rule or check.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// How bad it is.
    #[serde(default)]
    pub severity: Severity,
    /// The affected object or setting, for example "image 1f0c… in store local".
    pub subject: String,
    /// The subject with the name of its image, for people. Scripts match the plain subject.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_subject: Option<String>,
    /// The affected image.
    #[serde(default, with = "id_as_text", skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageId>,
    /// What is wrong.
    #[serde(rename = "wrong")]
    pub message: String,
    /// What the operator has to do, or what a worker would do.
    pub remedy: String,
}

impl Finding {
    /// Creates a finding with the severity of a problem.
    pub fn new(
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            code: String::new(),
            severity: Severity::Problem,
            subject: subject.into(),
            named_subject: None,
            image: None,
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Creates a finding about an image.
    pub fn for_image(image: ImageId, message: impl Into<String>, remedy: &str) -> Self {
        Self {
            image: Some(image),
            ..Self::new(format!("image {image}"), message, remedy)
        }
    }

    /// Creates a finding about an image's copies in a store.
    pub fn for_copy(
        image: ImageId,
        store: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        let subject = format!("image {image} in store {store}");
        Self {
            image: Some(image),
            ..Self::new(subject, message, remedy)
        }
    }

    /// Creates a finding from a problem with a setting.
    pub fn for_setting(problem: Problem, remedy: &str) -> Self {
        Self::new(problem.key, problem.message, remedy)
    }

    /// Creates a warning about a setting that is probably a mistake.
    pub fn advice(problem: Problem) -> Self {
        Self::for_setting(problem, "change the setting, unless it is intentional").warning()
    }

    /// Gives the finding a code of its own, so that programs can tell it from the others of its check.
    #[must_use]
    pub fn with_code(self, code: &str) -> Self {
        Self {
            code: code.to_owned(),
            ..self
        }
    }

    /// Gives the finding this code, unless it has one.
    #[must_use]
    pub fn or_code(self, code: &str) -> Self {
        if self.code.is_empty() {
            self.with_code(code)
        } else {
            self
        }
    }

    /// Makes the finding a warning, which does not make `glimpse doctor` fail.
    #[must_use]
    pub fn warning(self) -> Self {
        Self {
            severity: Severity::Warning,
            ..self
        }
    }
}

/// An ID's own encoding is its bytes, which suits stored data but not a report.
mod id_as_text {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    use crate::ImageId;

    pub(super) fn serialize<S: Serializer>(id: &Option<ImageId>, to: S) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<ImageId>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| text.parse().map_err(Error::custom))
            .transpose()
    }
}
