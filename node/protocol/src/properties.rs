//! Definitions of custom properties, read from `image_format.schema_file` or else taken from Glance's defaults. They
//! appear in the image schema and are used to validate values. Properties listed in `required` must be present when an
//! image is created.
//!
//! Only the JSON Schema keywords that apply to strings are supported. A file with any other keyword is rejected,
//! because clients would see a constraint that is not enforced.

use std::{collections::BTreeMap, path::Path, sync::LazyLock};

use anyhow::{Context as _, anyhow, bail};
use regex::Regex;
use serde_json::{Map, Value, json};

use crate::attribute::{self, AttributeKind};

/// Maximum size of the schema file in bytes.
const MAX_FILE_BYTES: u64 = 256 << 10;
/// Maximum size of one compiled regular expression in bytes.
const MAX_PATTERN_BYTES: usize = 1 << 20;

/// The definitions of custom properties.
#[derive(Debug, Clone)]
pub struct Properties {
    definitions: Map<String, Value>,
    rules: BTreeMap<String, Rule>,
    required: Vec<String>,
}

/// The constraints that one definition places on a value.
#[derive(Debug, Clone, Default)]
struct Rule {
    nullable: bool,
    choices: Option<Vec<Value>>,
    min_length: Option<usize>,
    max_length: Option<usize>,
    pattern: Option<Regex>,
}

impl Default for Properties {
    fn default() -> Self {
        // Loading a configuration makes several default ones, so compile the patterns only once.
        static BUILT_IN: LazyLock<Result<Properties, String>> =
            LazyLock::new(|| Properties::parse(default_property_schemas()));

        // The empty fallback is never used: a test checks that the built-in definitions parse.
        BUILT_IN.clone().unwrap_or(Self {
            definitions: Map::new(),
            rules: BTreeMap::new(),
            required: Vec::new(),
        })
    }
}

impl Properties {
    /// Reads the operator's schema file in either of Glance's formats: a map of definitions by name, or such a map
    /// under `properties` next to a `required` list.
    ///
    /// # Errors
    /// A message with the file's path and the problem.
    pub fn read(path: &Path) -> Result<Self, String> {
        let in_file = |cause: String| format!("{}: {cause}", path.display());
        let text = glimpse_base::text::read_at_most(path, MAX_FILE_BYTES);
        let text = text.map_err(|cause| in_file(cause.to_string()))?;
        let document = serde_json::from_str(&text).map_err(|cause| in_file(cause.to_string()))?;
        Self::parse(document).map_err(in_file)
    }

    /// Parses property definitions from the JSON document of a schema file.
    pub fn parse(document: Value) -> Result<Self, String> {
        let Value::Object(mut members) = document else {
            return Err("not a JSON object".to_owned());
        };

        let mut required: Vec<String> = Vec::new();
        if let Some(definitions) = members.remove("properties") {
            if let Some(list) = members.remove("required") {
                required = serde_json::from_value(list)
                    .map_err(|_| "`required` is not a list of names".to_owned())?;
            }
            if let Some(name) = members.keys().next() {
                return Err(format!(
                    "unexpected key {name:?}: only `required` is allowed next to `properties`"
                ));
            }
            let Value::Object(definitions) = definitions else {
                return Err("`properties` is not a JSON object".to_owned());
            };
            members = definitions;
        }

        for name in &required {
            if attribute::kind(name).is_err() {
                return Err(format!("`required`: clients cannot set {name:?}"));
            }
        }

        let mut rules = BTreeMap::new();
        for (name, definition) in &mut members {
            if !matches!(attribute::kind(name), Ok(AttributeKind::Custom)) {
                return Err(format!("{name:?} is not the name of a custom property"));
            }
            let rule = Rule::parse(definition).map_err(|cause| format!("{name:?}: {cause}"))?;
            if let Some(definition) = definition.as_object_mut() {
                definition.insert("is_base".to_owned(), false.into());
            }
            rules.insert(name.clone(), rule);
        }

        Ok(Self {
            definitions: members,
            rules,
            required,
        })
    }

    /// Returns the definitions as they appear in the image schema.
    pub fn definitions(&self) -> &Map<String, Value> {
        &self.definitions
    }

    /// Returns the names that must be present when an image is created.
    pub fn required(&self) -> &[String] {
        &self.required
    }

    /// Returns whether the property may be null.
    pub(crate) fn is_nullable(&self, name: &str) -> bool {
        self.rules.get(name).is_some_and(Rule::allows_null)
    }

    /// Validates `text` as a value of the named property. The error describes the violated constraint.
    pub fn check(&self, name: &str, text: &str) -> Result<(), String> {
        let Some(rule) = self.rules.get(name) else {
            return Ok(());
        };
        if let Some(choices) = &rule.choices
            && !choices.iter().any(|choice| choice == text)
        {
            let choices: Vec<&str> = choices.iter().filter_map(Value::as_str).collect();
            return Err(format!("is not one of {}", choices.join(", ")));
        }
        let characters = || text.chars().count();
        if let Some(min) = rule.min_length.filter(|min| characters() < *min) {
            return Err(format!("is shorter than {min} characters"));
        }
        if let Some(max) = rule.max_length.filter(|max| characters() > *max) {
            return Err(format!("is longer than {max} characters"));
        }
        match &rule.pattern {
            Some(pattern) if !pattern.is_match(text) => Err(format!("does not match {pattern}")),
            Some(_) | None => Ok(()),
        }
    }
}

impl Rule {
    fn parse(definition: &Value) -> anyhow::Result<Self> {
        let members = definition.as_object().context("not a JSON object")?;
        let mut rule = Self::default();
        let mut allows_string = !members.contains_key("type");

        for (keyword, value) in members {
            match keyword.as_str() {
                "title" | "description" | "default" | "is_base" => {}
                "type" => {
                    let types = value
                        .as_array()
                        .map_or(std::slice::from_ref(value), Vec::as_slice);
                    for name in types {
                        match name.as_str() {
                            Some("string") => allows_string = true,
                            Some("null") => rule.nullable = true,
                            _ => bail!("`type`: {name} is not string or null"),
                        }
                    }
                }
                "enum" => {
                    let choices = value.as_array().filter(|list| {
                        !list.is_empty() && list.iter().all(|one| one.is_string() || one.is_null())
                    });
                    rule.choices =
                        Some(choices.context("`enum` is not a list of strings")?.clone());
                }
                "minLength" => rule.min_length = Some(parse_schema_length_limit(keyword, value)?),
                "maxLength" => rule.max_length = Some(parse_schema_length_limit(keyword, value)?),
                "pattern" => {
                    let text = value.as_str().context("`pattern` is not a string")?;
                    let pattern = regex::RegexBuilder::new(text)
                        .size_limit(MAX_PATTERN_BYTES)
                        .build()
                        .map_err(|cause| anyhow!("`pattern`: {cause}"))?;
                    rule.pattern = Some(pattern);
                }
                other => bail!("the keyword {other:?} is not supported"),
            }
        }

        if !allows_string {
            bail!("`type` must allow string");
        }
        Ok(rule)
    }

    fn allows_null(&self) -> bool {
        let chosen = self.choices.as_ref();
        self.nullable && chosen.is_none_or(|choices| choices.contains(&Value::Null))
    }
}

fn parse_schema_length_limit(keyword: &str, value: &Value) -> anyhow::Result<usize> {
    let number = value
        .as_u64()
        .and_then(|number| usize::try_from(number).ok());
    number.with_context(|| format!("`{keyword}` is not a valid length"))
}

/// Returns the default definitions, which are those of Glance's `schema-image.json`.
fn default_property_schemas() -> Value {
    const KEYS: &str = "https://docs.openstack.org/python-glanceclient/latest/cli/\
                        property-keys.html";
    json!({
        "kernel_id": {
            "type": ["null", "string"],
            "pattern": UUID_PATTERN,
            "description": "ID of image stored in Glance that should be used as the kernel when \
                            booting an AMI-style image.",
        },
        "ramdisk_id": {
            "type": ["null", "string"],
            "pattern": UUID_PATTERN,
            "description": "ID of image stored in Glance that should be used as the ramdisk when \
                            booting an AMI-style image.",
        },
        "instance_uuid": {
            "type": "string",
            "description": "Metadata which can be used to record which instance this image is \
                            associated with. (Informational only, does not create an instance \
                            snapshot.)",
        },
        "architecture": {
            "type": "string",
            "description": format!("Operating system architecture as specified in {KEYS}"),
        },
        "os_distro": {
            "type": "string",
            "description": format!("Common name of operating system distribution as specified in \
                                    {KEYS}"),
        },
        "os_version": {
            "type": "string",
            "description": "Operating system version as specified by the distributor.",
        },
        "description": {
            "type": "string",
            "description": "A human-readable string describing this image.",
        },
        "cinder_encryption_key_id": {
            "type": "string",
            "description": "Identifier in the OpenStack Key Management Service for the encryption \
                            key for the Block Storage Service to use when mounting a volume \
                            created from this image",
        },
        "cinder_encryption_key_deletion_policy": {
            "type": "string",
            "description": "States the condition under which the Image Service will delete the \
                            object associated with the 'cinder_encryption_key_id' image property. \
                             If this property is missing, the Image Service will take no action",
            "enum": ["on_image_deletion", "do_not_delete"],
        },
    })
}

/// The regular expression for a UUID in JSON schemas.
pub const UUID_PATTERN: &str = "^([0-9a-fA-F]){8}-([0-9a-fA-F]){4}-([0-9a-fA-F]){4}-\
                            ([0-9a-fA-F]){4}-([0-9a-fA-F]){12}$";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_property_definitions_parse() {
        let shipped = Properties::parse(default_property_schemas()).unwrap();
        assert_eq!(shipped.definitions.len(), 9);
        assert!(shipped.is_nullable("kernel_id") && !shipped.is_nullable("os_distro"));
        assert!(shipped.required.is_empty());
    }

    #[test]
    fn both_schema_file_forms_parse() {
        let flat = Properties::parse(json!({"team": {"type": "string"}})).unwrap();
        assert_eq!(
            Value::Object(flat.definitions),
            json!({"team": {"type": "string", "is_base": false}})
        );
        let long = json!({"properties": {"team": {}}, "required": ["team", "name"]});
        assert_eq!(Properties::parse(long).unwrap().required, ["team", "name"]);
    }

    #[test]
    fn property_values_are_validated_against_schema() {
        let properties = Properties::parse(json!({
            "a": {"enum": ["x", null], "type": ["string", "null"]},
            "b": {"minLength": 2, "maxLength": 3},
            "c": {"pattern": "^[a-z]+$"},
            "d": {"type": ["string", "null"], "enum": ["x"]},
        }))
        .unwrap();
        for (name, text, taken) in [
            ("a", "x", true),
            ("a", "y", false),
            ("b", "é", false),
            ("b", "éé", true),
            ("b", "éééé", false),
            ("c", "abc", true),
            ("c", "a1", false),
            ("other", "", true),
        ] {
            assert_eq!(properties.check(name, text).is_ok(), taken, "{name} {text}");
        }
        assert!(properties.is_nullable("a"));
        assert!(
            ["b", "d", "other"]
                .iter()
                .all(|name| !properties.is_nullable(name))
        );
    }

    #[test]
    fn unenforceable_schema_is_rejected() {
        for (document, expected_text) in [
            (json!([]), "not a JSON object"),
            (json!({"properties": []}), "`properties`"),
            (json!({"properties": {}, "required": "a"}), "`required`"),
            (json!({"properties": {}, "required": ["size"]}), "\"size\""),
            (json!({"properties": {}, "extra": 1}), "\"extra\""),
            (json!({"name": {}}), "\"name\""),
            (json!({"size": {}}), "\"size\""),
            (json!({"os_glance_x": {}}), "\"os_glance_x\""),
            (json!({"a": 1}), "\"a\": not a JSON object"),
            (json!({"a": {"type": "integer"}}), "`type`"),
            (json!({"a": {"type": "null"}}), "`type`"),
            (json!({"a": {"enum": []}}), "`enum`"),
            (json!({"a": {"enum": [1]}}), "`enum`"),
            (json!({"a": {"maxLength": -1}}), "`maxLength`"),
            (json!({"a": {"pattern": "("}}), "`pattern`"),
            (json!({"a": {"pattern": "(a{1000}){1000}"}}), "`pattern`"),
            (json!({"a": {"minimum": 1}}), "\"minimum\""),
        ] {
            let refusal = Properties::parse(document.clone()).unwrap_err();
            assert!(refusal.contains(expected_text), "{document}: {refusal}");
        }
    }

    #[test]
    fn oversized_schema_error_names_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let padding = " ".repeat(MAX_FILE_BYTES as usize - 2);
        std::fs::write(&file, format!("{{}}{padding}")).unwrap();
        assert!(Properties::read(file.path()).is_ok());
        std::fs::write(&file, format!("{{}} {padding}")).unwrap();
        let refusal = Properties::read(file.path()).unwrap_err();
        assert!(
            refusal.starts_with(file.path().to_str().unwrap()),
            "{refusal}"
        );
        assert!(refusal.contains("larger"), "{refusal}");
    }
}
