//! Parses a policy file, which is a YAML or JSON mapping from rule names to rules. A rule is a string or, in the legacy
//! form, a list of lists.

use glimpse_base::text::yaml::{self, Error, Kind, Member, Node};

/// The maximum size of a policy file, in bytes. A file with all default rules and their comments is about 30 KiB.
pub(super) const MAX_BYTES: u64 = 1 << 20;

/// A named rule in a policy file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileEntry {
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) rule: RuleText,
}

/// A rule as written in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RuleText {
    /// An expression in the policy language.
    Text(String),
    /// The legacy list form: the outer list is joined by `or`, and each inner list by `and`.
    List(Vec<Vec<String>>),
}

impl std::fmt::Display for RuleText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::List(list) if list.is_empty() => Ok(()),
            Self::List(list) => {
                let any = list.iter().filter(|all| !all.is_empty());
                let any: Vec<_> = any.map(|all| format!("({})", all.join(" and "))).collect();
                f.write_str(if any.is_empty() { "!" } else { "" })?;
                f.write_str(&any.join(" or "))
            }
        }
    }
}

/// Parses the entries in file order, including repeated names. An empty file has no entries.
pub(super) fn parse_policy_entries(text: &str) -> Result<Vec<FileEntry>, Error> {
    let Node { line, kind } = yaml::read(text)?;
    match kind {
        Kind::Null => Ok(Vec::new()),
        Kind::Map(members) => members.into_iter().map(parse_policy_file_entry).collect(),
        Kind::Bool(..) | Kind::Text(_) | Kind::List(_) | Kind::Tagged => Err(Error::new(
            line,
            "expected a mapping from rule names to rules",
        )),
    }
}

fn parse_policy_file_entry(member: Member) -> Result<FileEntry, Error> {
    let (line, name, value) = (member.line, member.key, member.value);
    if name.is_empty() {
        return Err(Error::new(line, "a rule name is empty"));
    }
    let rule = if let Kind::List(items) = value.kind {
        let alternatives = items.into_iter().map(parse_policy_check_list);
        RuleText::List(alternatives.collect::<Result<_, _>>()?)
    } else {
        RuleText::Text(yaml_to_rule_text(value, &format!("rule `{name}`"))?)
    };
    Ok(FileEntry { line, name, rule })
}

/// Reads one item of a rule in the list form: the checks that must all hold. oslo.policy skips an empty item.
fn parse_policy_check_list(node: Node) -> Result<Vec<String>, Error> {
    if let Kind::List(items) = node.kind {
        let checks = items
            .into_iter()
            .map(|item| yaml_to_rule_text(item, "a check"));
        return checks.collect();
    }
    let check = yaml_to_rule_text(node, "a check")?;
    Ok(Vec::from_iter((!check.is_empty()).then_some(check)))
}

/// Reads a rule's text and rejects a YAML null. oslo.policy treats null as "always allow", but it usually comes from an
/// unquoted `!`, by which the author meant "never allow".
fn yaml_to_rule_text(node: Node, what: &str) -> Result<String, Error> {
    let problem = match node.kind {
        Kind::Bool(_, text) | Kind::Text(text) => return Ok(text),
        Kind::Tagged => return Err(Error::new(node.line, yaml::UNSUPPORTED_TAG)),
        Kind::Null => "has no value; write \"\" for always, \"!\" for never",
        Kind::List(_) | Kind::Map(_) => "must be text or a list of lists of text",
    };
    Err(Error::new(node.line, format!("{what} {problem}")))
}
