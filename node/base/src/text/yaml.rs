//! Parses YAML, and therefore JSON, for policy files and `clouds.yaml`.
//!
//! Aliases, merge keys and repeated keys behave as in PyYAML. Scalars stay text, so that an all-digit password is not
//! altered. Every node records its line number, and errors never quote the file.

use std::collections::{HashMap, HashSet};

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
use serde_json::{Map, Value};

const MAX_DEPTH: usize = 32;

/// Maximum total bytes of the values that are copied to expand YAML anchors and aliases.
const MAX_COPIED_BYTES: usize = 16 << 20;

/// The error message for a value of [`Kind::Tagged`].
pub const UNSUPPORTED_TAG: &str = "this YAML tag is not supported; quote text that begins with `!`";

/// A value and the line where it begins.
#[derive(Debug, Clone)]
pub struct Node {
    /// The number of the line where the value begins.
    pub line: usize,
    /// The type and content of the value.
    pub kind: Kind,
}

/// The type and content of a YAML value.
#[derive(Debug, Clone)]
pub enum Kind {
    /// A null or empty value.
    Null,
    /// Unquoted text that is a boolean in YAML 1.1, such as `yes`.
    Bool(bool, String),
    /// A scalar that is neither null nor a boolean.
    Text(String),
    /// A sequence.
    List(Vec<Node>),
    /// A mapping. If a key is repeated, its last entry applies.
    Map(Vec<Member>),
    /// A value with a tag that changes its meaning, such as Ansible's `!vault`. It is an error only where it is used.
    Tagged,
}

/// An entry of a mapping, with the line number of its key.
#[derive(Debug, Clone)]
pub struct Member {
    /// The number of the line that has the key.
    pub line: usize,
    /// The entry's key.
    pub key: String,
    /// The entry's value.
    pub value: Node,
}

/// A parse error with its line number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct Error {
    /// The number of the line that has the error.
    pub line: usize,
    /// A description of the error.
    pub message: String,
}

impl Error {
    /// Creates an error for the given line.
    pub fn new(line: usize, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { line, message }
    }
}

/// Parses a single YAML document. Empty input yields null, and empty documents may follow the first.
pub fn read(text: &str) -> Result<Node, Error> {
    let mut reader = Reader {
        events: Parser::new_from_str(text.strip_prefix('\u{feff}').unwrap_or(text)),
        line: 1,
        anchors: HashMap::new(),
        copied_bytes: 0,
    };
    let mut document = None;
    loop {
        let event = reader.next_event()?;
        if event == Event::StreamEnd {
            let kind = Kind::Null;
            return Ok(document.unwrap_or(Node { line: 1, kind }));
        }
        if matches!(event, Event::DocumentStart(_)) {
            let first = reader.next_event()?;
            let node = reader.read_node(first, 0)?;
            if document.is_none() {
                document = Some(node);
            } else if !matches!(node.kind, Kind::Null) {
                return Err(Error::new(node.line, "a second document is not allowed"));
            }
        }
    }
}

struct Reader<'t> {
    events: Parser<'t, StrInput<'t>>,
    line: usize,
    anchors: HashMap<usize, Node>,
    copied_bytes: usize,
}

impl<'t> Reader<'t> {
    fn next_event(&mut self) -> Result<Event<'t>, Error> {
        match self.events.next_event() {
            None => Ok(Event::StreamEnd),
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => Err(Error::new(error.marker().line(), error.info())),
        }
    }

    fn error(&self, message: &str) -> Error {
        Error::new(self.line, message)
    }

    /// Reads the node that begins with the event `first`.
    fn read_node(&mut self, first: Event<'t>, depth: usize) -> Result<Node, Error> {
        self.check_depth(depth)?;
        let line = self.line;

        let (anchor, tag, kind) = match first {
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned();
                let node = node.ok_or_else(|| self.error("an alias refers to itself"))?;
                self.count_alias_expansion(&node, depth)?;
                return Ok(Node { line, ..node });
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_str = tag.as_ref().is_some_and(|tag| tag.suffix == "str");
                if style != ScalarStyle::Plain || is_str {
                    (anchor, tag, Kind::Text(text.into_owned()))
                } else {
                    (anchor, tag, resolve_plain_yaml_scalar(text.into_owned()))
                }
            }
            Event::SequenceStart(anchor, tag) => {
                (anchor, tag, Kind::List(self.read_sequence(depth + 1)?))
            }
            Event::MappingStart(anchor, tag) => {
                (anchor, tag, Kind::Map(self.read_mapping(depth + 1)?))
            }
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd
            | Event::SequenceEnd
            | Event::MappingEnd => return Err(self.error("a value is missing")),
        };

        let mut node = Node { line, kind };
        if !is_supported_yaml_tag(tag.as_deref()) {
            node.kind = Kind::Tagged;
        }
        if anchor > 0 {
            self.count_alias_expansion(&node, depth)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn read_sequence(&mut self, depth: usize) -> Result<Vec<Node>, Error> {
        let mut items = Vec::new();
        loop {
            let event = self.next_event()?;
            if event == Event::SequenceEnd {
                return Ok(items);
            }
            items.push(self.read_node(event, depth)?);
        }
    }

    /// Reads a mapping. Its own keys override those that `<<` merges, and in `<<: [a, b]`, `a` overrides `b`.
    fn read_mapping(&mut self, depth: usize) -> Result<Vec<Member>, Error> {
        let mut own: Vec<Member> = Vec::new();
        let mut merged: Vec<Member> = Vec::new();
        loop {
            let event = self.next_event()?;
            if event == Event::MappingEnd {
                break;
            }

            let is_merge =
                matches!(&event, Event::Scalar(key, ScalarStyle::Plain, ..) if key == "<<");
            let Node { line, kind } = self.read_node(event, depth)?;
            let (Kind::Text(key) | Kind::Bool(_, key)) = kind else {
                return Err(Error::new(line, "a key must be text"));
            };
            let event = self.next_event()?;
            let value = self.read_node(event, depth)?;
            if !is_merge {
                own.push(Member { line, key, value });
                continue;
            }

            let sources = if let Kind::List(items) = value.kind {
                items
            } else {
                vec![value]
            };
            for source in sources.into_iter().rev() {
                let Kind::Map(members) = source.kind else {
                    return Err(Error::new(
                        line,
                        "`<<` needs a mapping or a list of mappings",
                    ));
                };
                merged.extend(members);
            }
        }

        let mut keys: HashSet<String> = own.iter().map(|member| member.key.clone()).collect();
        merged.reverse();
        merged.retain(|member| keys.insert(member.key.clone()));
        merged.reverse();
        merged.extend(own);
        Ok(merged)
    }

    fn check_depth(&self, depth: usize) -> Result<(), Error> {
        if depth < MAX_DEPTH {
            Ok(())
        } else {
            Err(self.error("the document is nested too deeply"))
        }
    }

    /// Adds the size of `node`, which is copied for an anchor or alias, to the total. Fails if too large or too deep.
    fn count_alias_expansion(&mut self, node: &Node, depth: usize) -> Result<(), Error> {
        self.check_depth(depth)?;
        self.copied_bytes += size_of::<Member>();
        match &node.kind {
            Kind::Null | Kind::Tagged => {}
            Kind::Bool(_, text) | Kind::Text(text) => self.copied_bytes += text.len(),
            Kind::List(items) => {
                for item in items {
                    self.count_alias_expansion(item, depth + 1)?;
                }
            }
            Kind::Map(members) => {
                for member in members {
                    self.copied_bytes += member.key.len();
                    self.count_alias_expansion(&member.value, depth + 1)?;
                }
            }
        }
        if self.copied_bytes <= MAX_COPIED_BYTES {
            Ok(())
        } else {
            Err(self.error("aliases expand to too many values"))
        }
    }
}

fn is_supported_yaml_tag(tag: Option<&Tag>) -> bool {
    const KNOWN: [&str; 7] = ["str", "int", "float", "bool", "null", "seq", "map"];
    tag.is_none_or(|tag| {
        if tag.is_yaml_core_schema() {
            KNOWN.contains(&tag.suffix.as_str())
        } else {
            tag.suffix == "!"
        }
    })
}

/// Fails if `value`, which comes from [`Node::into_json`], contains a YAML value with an unsupported tag.
pub fn reject_tags(value: &Value) -> Result<(), Error> {
    if let Some(line) = value.as_u64() {
        let line = usize::try_from(line).unwrap_or_default();
        return Err(Error::new(line, UNSUPPORTED_TAG));
    }
    let items = value.as_array().into_iter().flatten();
    let members = value.as_object().into_iter().flat_map(Map::values);
    items.chain(members).try_for_each(reject_tags)
}

fn resolve_plain_yaml_scalar(text: String) -> Kind {
    match text.as_str() {
        "" | "~" | "null" | "Null" | "NULL" => Kind::Null,
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            Kind::Bool(true, text)
        }
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Kind::Bool(false, text)
        }
        _ => Kind::Text(text),
    }
}

impl Node {
    /// Converts the node to JSON, with every non-null scalar as a string. A boolean under one of the keys in `switches`
    /// becomes `"true"` or `"false"`; other booleans keep their spelling. A value with an unsupported YAML tag becomes
    /// a JSON number that gives its line, so that [`reject_tags`] can report it later.
    pub fn into_json(self, switches: &[&str]) -> Value {
        let member = |Member { key, value, .. }: Member| {
            if let Kind::Bool(is_on, _) = value.kind
                && switches.contains(&key.as_str())
            {
                return (key, Value::String(is_on.to_string()));
            }
            (key, value.into_json(switches))
        };
        match self.kind {
            Kind::Null => Value::Null,
            Kind::Tagged => Value::from(self.line),
            Kind::Bool(_, text) | Kind::Text(text) => Value::String(text),
            Kind::List(items) => items
                .into_iter()
                .map(|item| item.into_json(switches))
                .collect(),
            Kind::Map(members) => Value::Object(members.into_iter().map(member).collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    fn read(text: &str) -> Result<Value, String> {
        let node = super::read(text).map_err(|error| error.to_string())?;
        let value = node.into_json(&["insecure"]);
        super::reject_tags(&value).map_err(|error| error.to_string())?;
        Ok(value)
    }

    #[test]
    fn yaml_scalars_stay_strings_through_aliases() {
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
        for empty in ["", "# nothing\n", "---\n...\n", "---\n---\n"] {
            assert!(read(empty).unwrap().is_null(), "{empty:?}");
        }
    }

    #[test]
    fn invalid_yaml_error_names_line() {
        assert!(read("a: 1\nb: [").unwrap_err().starts_with("line "));
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for n in 1..12 {
            let row = vec![format!("*a{}", n - 1); 10].join(", ");
            bomb.push_str(&format!("a{n}: &a{n} [{row}]\n"));
        }
        assert!(read(&bomb).unwrap_err().ends_with("too many values"));
        let deep = "[".repeat(100) + &"]".repeat(100);
        assert!(
            read(&deep)
                .unwrap_err()
                .ends_with("the document is nested too deeply")
        );
    }

    #[test]
    fn alias_expansion_is_bounded() {
        let long = format!(
            "a: &a {}\nb: [{}]",
            "x".repeat(100_000),
            ["*a"; 200].join(", ")
        );
        assert!(read(&long).unwrap_err().ends_with("too many values"));
        let chain = (1..40).map(|n| format!("a{n}: &a{n} [*a{}]\n", n - 1));
        let chain = format!("a0: &a0 x\n{}", chain.collect::<String>());
        assert!(
            read(&chain)
                .unwrap_err()
                .ends_with("the document is nested too deeply")
        );
        assert!(read("a: &a [*a]").unwrap_err().starts_with("line 1: "));
    }

    #[test]
    fn edge_cases_parse_as_in_pyyaml() {
        let text =
            "{k: 0, <<: [{a: 1, k: 1}, {a: 2, b: 2}], c: 1, c: 2, '<<': x, insecure: On, d: On}";
        let expected = json!({"k": "0", "a": "1", "b": "2", "c": "2", "<<": "x", "insecure": "true", "d": "On"});
        assert_eq!(read(text).unwrap(), expected);
        assert_eq!(read("a: !!str null").unwrap(), json!({"a": "null"}));
    }

    #[test]
    fn unsupported_yaml_is_rejected() {
        for (text, expected) in [
            ("a: b\npassword: !vault x", "line 2: this YAML tag"),
            ("<<: text", "`<<` needs a mapping"),
            ("[a]: b", "a key must be text"),
            ("a: b\n---\nc: d", "a second document"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
