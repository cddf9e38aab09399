//! A minimal JSON Schema validator that checks request bodies against this service's own schemas. It supports the
//! keywords they use: `type`, `enum`, `required`, `properties`, `additionalProperties`, `items`, `uniqueItems`,
//! `minItems`, `minimum`, `maxLength`, `$ref` to `#/definitions/...` and `allOf`. All other keywords are ignored.

use serde_json::{Map, Value};

use crate::{ApiError, ApiResult};

/// Validates `value` against `schema`, or fails with 400. References are resolved against the schema's `definitions`.
pub(crate) fn validate_against_json_schema(schema: &Value, value: &Value) -> ApiResult<()> {
    RootSchema(schema).check_value(schema, value, "")
}

struct RootSchema<'s>(&'s Value);

impl RootSchema<'_> {
    /// Fails with a message that says where and how the body violates the schema.
    fn reject_body(&self, cause: String) -> ApiResult<()> {
        let name = string_field(self.0, "name");
        let message = format!("Provided object does not match schema '{name}': {cause}");
        Err(ApiError::bad_request(message))
    }

    fn check_value(&self, schema: &Value, value: &Value, at: &str) -> ApiResult<()> {
        if let Some(name) = string_field(schema, "$ref").strip_prefix("#/definitions/") {
            let definition = self.0["definitions"].get(name);
            return definition.map_or(Ok(()), |schema| self.check_value(schema, value, at));
        }
        for part in array_field(schema, "allOf") {
            self.check_value(part, value, at)?;
        }

        let mismatch = |problem: &str| format!("{at}{} {problem}", truncated_json_text(value));
        let kind = string_field(schema, "type");
        if !kind.is_empty() && !has_json_type(kind, value) {
            return self.reject_body(mismatch(&format!("is not of type '{kind}'")));
        }
        let allowed = array_field(schema, "enum");
        if !allowed.is_empty() && !allowed.contains(value) {
            let allowed = Value::from(allowed.to_vec());
            return self.reject_body(mismatch(&format!("is not one of {allowed}")));
        }

        match value {
            Value::String(text) => {
                let max_length = schema.get("maxLength").and_then(Value::as_u64);
                if max_length.is_some_and(|max_length| text.chars().count() as u64 > max_length) {
                    return self.reject_body(mismatch("is too long"));
                }
                Ok(())
            }
            Value::Number(number) => {
                let minimum = schema.get("minimum").and_then(Value::as_f64);
                match (minimum, number.as_f64()) {
                    (Some(minimum), Some(number)) if number < minimum => self.reject_body(format!(
                        "{at}{number} is less than the minimum of {minimum}"
                    )),
                    _ => Ok(()),
                }
            }
            Value::Array(items) => self.validate_array_items(schema, items, at),
            Value::Object(members) => self.validate_object_fields(schema, members, at),
            Value::Null | Value::Bool(_) => Ok(()),
        }
    }

    fn validate_array_items(&self, schema: &Value, items: &[Value], at: &str) -> ApiResult<()> {
        let minimum = schema.get("minItems").and_then(Value::as_u64).unwrap_or(0);
        if (items.len() as u64) < minimum {
            return self.reject_body(format!("{at}the list is too short"));
        }
        if schema.get("uniqueItems") == Some(&Value::Bool(true)) {
            // Comparing only strings is enough: our schemas use `uniqueItems` only for string arrays, and the check of
            // each item below rejects other types.
            let mut texts: Vec<_> = items.iter().filter_map(Value::as_str).collect();
            texts.sort_unstable();
            if texts.windows(2).any(|pair| pair.first() == pair.last()) {
                return self.reject_body(format!("{at}the list has non-unique elements"));
            }
        }
        let Some(item) = schema.get("items") else {
            return Ok(());
        };
        let path = strip_trailing_colon(at);
        for (index, value) in items.iter().enumerate() {
            self.check_value(item, value, &format!("{path}[{index}]: "))?;
        }
        Ok(())
    }

    fn validate_object_fields(
        &self,
        schema: &Value,
        members: &Map<String, Value>,
        at: &str,
    ) -> ApiResult<()> {
        let required = array_field(schema, "required");
        let mut names = required.iter().filter_map(Value::as_str);
        if let Some(name) = names.find(|name| !members.contains_key(*name)) {
            return self.reject_body(format!("{at}'{name}' is a required property"));
        }
        let path = strip_trailing_colon(at);
        for (name, value) in members {
            let known = schema.get("properties").and_then(|all| all.get(name));
            let schema = match (known, schema.get("additionalProperties")) {
                (Some(known), _) => known,
                (None, Some(Value::Bool(false))) => {
                    return self.reject_body(format!(
                        "{at}Additional properties are not allowed ('{name}' was unexpected)"
                    ));
                }
                (None, Some(additional)) => additional,
                (None, None) => continue,
            };
            // Shorten the name, because the path is copied for every value below it.
            self.check_value(
                schema,
                value,
                &format!("{path}.{name:.MAX_QUOTED_CHARS$}: "),
            )?;
        }
        Ok(())
    }
}

/// Strips the trailing colon from `at`, the prefix of an error message that says which part of the body is wrong.
fn strip_trailing_colon(at: &str) -> &str {
    at.strip_suffix(": ").unwrap_or(at)
}

fn has_json_type(kind: &str, value: &Value) -> bool {
    match value {
        Value::Null => kind == "null",
        Value::Bool(_) => kind == "boolean",
        Value::Number(number) => {
            let whole = || number.as_f64().is_some_and(|number| number.fract() == 0.0);
            kind == "number" || (kind == "integer" && whole())
        }
        Value::String(_) => kind == "string",
        Value::Array(_) => kind == "array",
        Value::Object(_) => kind == "object",
    }
}

/// Maximum number of characters of a name or value to quote in an error.
const MAX_QUOTED_CHARS: usize = 100;

fn truncated_json_text(value: &Value) -> String {
    value.to_string().chars().take(MAX_QUOTED_CHARS).collect()
}

fn string_field<'v>(value: &'v Value, name: &str) -> &'v str {
    value.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn array_field<'v>(value: &'v Value, name: &str) -> &'v [Value] {
    match value.get(name) {
        Some(Value::Array(items)) => items,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn schema() -> Value {
        json!({
            "name": "thing",
            "additionalProperties": false,
            "required": ["name"],
            "properties": {
                "name": {"type": "string", "maxLength": 3},
                "kind": {"type": "string", "enum": ["a", null]},
                "count": {"$ref": "#/definitions/count"},
                "list": {"type": "array", "minItems": 1, "uniqueItems": true, "items": {"type": "string"}},
                "map": {"type": "object", "additionalProperties": {"required": ["x"]}},
                "any": {},
            },
            "definitions": {
                "count": {"allOf": [{"type": "integer"}, {"minimum": 0}]},
            },
        })
    }

    #[test]
    fn schema_keywords_are_enforced() {
        for good in [
            json!({"name": "ééé"}),
            json!({"name": "", "kind": "a", "count": 0, "any": [{}]}),
            json!({"name": "n", "count": 2.0, "list": ["a", "b"], "map": {"k": {"x": 1}}}),
        ] {
            assert_eq!(
                validate_against_json_schema(&schema(), &good),
                Ok(()),
                "{good}"
            );
        }
        for (bad, cause) in [
            (json!({}), "'name' is a required property"),
            (json!({"name": "four"}), ".name: \"four\" is too long"),
            (json!({"name": 1}), ".name: 1 is not of type 'string'"),
            (json!({"name": "n", "x": 1}), "('x' was unexpected)"),
            (json!({"name": "n", "kind": "b"}), "is not one of"),
            (json!({"name": "n", "kind": null}), "is not of type"),
            (json!({"name": "n", "count": -1}), "less than the minimum"),
            (
                json!({"name": "n", "count": 1.5}),
                "is not of type 'integer'",
            ),
            (json!({"name": "n", "list": []}), "too short"),
            (json!({"name": "n", "list": ["a", "a"]}), "non-unique"),
            (json!({"name": "n", "list": [1]}), ".list[0]: 1 is not"),
            (json!({"name": "n", "map": {"k": {}}}), ".map.k: 'x' is a"),
        ] {
            let refused = validate_against_json_schema(&schema(), &bad)
                .unwrap_err()
                .0
                .message;
            assert!(refused.contains(cause), "{bad}: {refused}");
            assert!(refused.starts_with("Provided object does not match schema 'thing': "));
        }
    }
}
