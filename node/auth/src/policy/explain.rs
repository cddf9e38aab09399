//! Explains a policy decision as a tree of checks, each with its outcome.

use std::fmt::{self, Display};

use serde::Serialize;

use super::{
    Target,
    check::{Check, Question},
    rules::Rules,
};
use crate::Context;

/// A check with its outcome and its sub-checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Explained {
    /// The check in policy syntax, or the operator.
    pub check: String,
    /// Whether the check holds for this caller and target. `None` if that depends on a remote server, which is not
    /// contacted for an explanation.
    pub holds: Option<bool>,
    /// The operands of an operator, or the body of a referenced rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub below: Vec<Explained>,
}

impl Rules {
    /// Evaluates a rule for a caller and target, and returns the tree of its checks with their outcomes. Returns `None`
    /// if the rule does not exist, in which case it would deny every request.
    pub fn explain(&self, rule: &str, context: &Context, target: &Target<'_>) -> Option<Explained> {
        let found = self.named(rule)?;
        let question = Question {
            rules: self,
            rule,
            context,
            target,
            remote: None,
        };
        let foreign = found.project_scoped && context.foreign_scope;
        let scope = match foreign {
            true => " (needs a token scoped to a project)",
            false => "",
        };
        let checks = found.besides.iter().chain([&found.check]);
        let below: Vec<Explained> = checks.map(|check| explain(check, &question)).collect();
        let refused = foreign || below.iter().any(|check| check.holds == Some(false));
        let asked = below.iter().any(|check| check.holds.is_none());
        Some(Explained {
            check: format!("{rule}{scope}"),
            holds: match (refused, asked) {
                (true, _) => Some(false),
                (false, true) => None,
                (false, false) => Some(true),
            },
            below,
        })
    }
}

fn explain(check: &Check, question: &Question<'_>) -> Explained {
    let mut below: Vec<Explained> = Vec::new();
    if let Check::Rule(index) = check
        && let Some(rule) = question.rules.rule(*index)
    {
        below.push(explain(&rule.check, question));
    }
    let children = check.children().iter();
    below.extend(children.map(|child| explain(child, question)));
    Explained {
        check: check.label(question.rules),
        holds: check.holds(question),
        below,
    }
}

impl Explained {
    fn write(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let outcome = match self.holds {
            Some(true) => "yes",
            Some(false) => "no ",
            None => "?  ",
        };
        let (check, below) = (glimpse_host::terminal::plain(&self.check), &self.below);
        writeln!(f, "{outcome} {:indent$}{check}", "", indent = depth * 2)?;
        below.iter().try_for_each(|below| below.write(f, depth + 1))
    }
}

/// Prints one indented line per check.
impl Display for Explained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, 0)
    }
}
