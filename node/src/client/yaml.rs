//! YAML as a tree of text: `clouds.yaml` has no need of numbers, and a password of digits must stay as
//! it is written. JSON is YAML, too.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use serde_json::{Map, Value};

/// Values in a file at most, with what aliases repeat, and how deep they may lie.
const VALUES: usize = 100_000;
const DEPTH: usize = 32;

/// The first document; null where there is none.
pub(super) fn read(text: &str) -> Result<Value, String> {
    let mut reader = Reader {
        events: Parser::new_from_str(text.strip_prefix('\u{feff}').unwrap_or(text)),
        line: 1,
        anchors: HashMap::new(),
        left: VALUES,
    };
    let value = loop {
        let first = match reader.next() {
            Ok(Event::StreamStart | Event::DocumentStart(_) | Event::Nothing) => continue,
            Ok(Event::StreamEnd | Event::DocumentEnd) => return Ok(Value::Null),
            first => first,
        };
        break first.and_then(|first| reader.value(first, DEPTH));
    };
    value.map_err(|cause| format!("line {}: {cause}", reader.line))
}

struct Reader<'t> {
    events: Parser<'t, StrInput<'t>>,
    line: usize,
    anchors: HashMap<usize, Value>,
    left: usize,
}

impl<'t> Reader<'t> {
    fn next(&mut self) -> Result<Event<'t>, String> {
        match self.events.next_event() {
            None => Ok(Event::StreamEnd),
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                self.line = error.marker().line();
                Err(error.info().to_owned())
            }
        }
    }

    /// The value that begins with this event.
    fn value(&mut self, first: Event<'t>, depth: usize) -> Result<Value, String> {
        let depth = depth.checked_sub(1).ok_or("nested too deep")?;
        self.take(1)?;
        let (anchor, value) = match first {
            Event::Alias(anchor) => {
                let value = self.anchors.get(&anchor).cloned();
                let value = value.ok_or("an alias of itself")?;
                self.take(count(&value))?;
                return Ok(value);
            }
            Event::Scalar(text, style, anchor, _) => {
                let null = style == ScalarStyle::Plain
                    && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                let text = (!null).then(|| text.into_owned());
                (anchor, text.map_or(Value::Null, Value::String))
            }
            Event::SequenceStart(anchor, _) => {
                let mut items = Vec::new();
                loop {
                    let item = self.next()?;
                    if item == Event::SequenceEnd {
                        break (anchor, Value::Array(items));
                    }
                    items.push(self.value(item, depth)?);
                }
            }
            Event::MappingStart(anchor, _) => (anchor, Value::Object(self.mapping(depth)?)),
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd
            | Event::SequenceEnd
            | Event::MappingEnd => return Err("a value is missing".to_owned()),
        };
        if anchor > 0 {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(value)
    }

    /// What `<<` merges stands behind what the mapping says itself.
    fn mapping(&mut self, depth: usize) -> Result<Map<String, Value>, String> {
        let (mut members, mut merged) = (Map::new(), Map::new());
        loop {
            let key = self.next()?;
            if key == Event::MappingEnd {
                break;
            }
            let Event::Scalar(key, ..) = key else {
                return Err("a key must be text".to_owned());
            };
            let key = key.into_owned();
            let next = self.next()?;
            let value = self.value(next, depth)?;
            match (key.as_str(), value) {
                ("<<", Value::Object(more)) => merged.extend(more),
                // The first one counts most.
                ("<<", Value::Array(list)) => {
                    for more in list.into_iter().rev() {
                        if let Value::Object(more) = more {
                            merged.extend(more);
                        }
                    }
                }
                (_, value) => drop(members.insert(key, value)),
            }
        }
        merged.extend(members);
        Ok(merged)
    }

    fn take(&mut self, values: usize) -> Result<(), String> {
        self.left = self.left.checked_sub(values).ok_or("too many values")?;
        Ok(())
    }
}

fn count(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count).sum::<usize>(),
        Value::Object(members) => 1 + members.values().map(count).sum::<usize>(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 1,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::read;

    #[test]
    fn everything_is_text_and_aliases_and_merges_are_followed() {
        let text = "
            base: &base {auth_url: http://a, project_id: 0012}
            clouds:
              one:
                auth: {<<: *base, password: 1234, auth_url: http://b}
                regions: [x, {name: y}]
                verify: no
                empty:
        ";
        let one = json!({
            "auth": {"auth_url": "http://b", "project_id": "0012", "password": "1234"},
            "regions": ["x", {"name": "y"}],
            "verify": "no",
            "empty": null,
        });
        assert_eq!(read(text).unwrap()["clouds"]["one"], one);
        assert_eq!(
            read(r#"{"clouds": {"a": {"x": 1}}}"#).unwrap()["clouds"]["a"]["x"],
            "1"
        );
        for empty in ["", "# nothing\n", "---\n...\n"] {
            assert!(read(empty).unwrap().is_null(), "{empty:?}");
        }
    }

    #[test]
    fn what_is_no_yaml_or_would_fill_the_memory_is_refused_with_its_line() {
        assert!(read("a: 1\nb: [").unwrap_err().starts_with("line "));
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for n in 1..12 {
            let row = vec![format!("*a{}", n - 1); 10].join(", ");
            bomb.push_str(&format!("a{n}: &a{n} [{row}]\n"));
        }
        assert!(read(&bomb).unwrap_err().ends_with("too many values"));
        let deep = "[".repeat(100) + &"]".repeat(100);
        assert!(read(&deep).unwrap_err().ends_with("nested too deep"));
    }
}
