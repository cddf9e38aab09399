//! Explains a policy decision as a tree of checks, each with its outcome.

use std::fmt::{self, Display};

use serde::Serialize;

use super::{
    Target,
    check::{Check, EvalContext},
    rules::Rules,
};
use crate::Context;

/// A check with its outcome and its sub-checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The check in policy syntax, or the operator.
    pub check: String,
    /// Whether the check holds for this caller and target. `None` if that depends on a remote server, which is not
    /// contacted for an explanation.
    pub holds: Option<bool>,
    /// The operands of an operator, or the body of a referenced rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub below: Vec<Explanation>,
}

impl Rules {
    /// Evaluates a rule for a caller and target, and returns the tree of its checks with their outcomes. Returns `None`
    /// if the rule does not exist, in which case it would deny every request.
    pub fn explain(
        &self,
        rule: &str,
        context: &Context,
        target: &Target<'_>,
    ) -> Option<Explanation> {
        let found = self.named(rule)?;
        let eval = EvalContext {
            rules: self,
            rule,
            context,
            target,
            remote: None,
            is_partial_context: false,
        };
        let foreign = found.project_scoped && context.foreign_scope;
        let scope = if foreign {
            " (needs a token scoped to a project)"
        } else {
            ""
        };
        let checks = found.extra_check.iter().chain([&found.check]);
        let below: Vec<Explanation> = checks
            .map(|check| explain_policy_check(check, &eval))
            .collect();
        let denied = foreign || below.iter().any(|check| check.holds == Some(false));
        let undecided = below.iter().any(|check| check.holds.is_none());
        Some(Explanation {
            check: format!("{rule}{scope}"),
            holds: match (denied, undecided) {
                (true, _) => Some(false),
                (false, true) => None,
                (false, false) => Some(true),
            },
            below,
        })
    }
}

fn explain_policy_check(check: &Check, eval: &EvalContext<'_>) -> Explanation {
    let mut children = check.children();
    if let Check::Rule(index) = check
        && let Some(rule) = eval.rules.rule(*index)
    {
        children = std::slice::from_ref(&rule.check);
    }
    let explain = |child: &Check| explain_policy_check(child, eval);
    Explanation {
        check: check.label(eval.rules),
        holds: check.evaluate(eval),
        below: children.iter().map(explain).collect(),
    }
}

impl Explanation {
    fn write_indented_tree(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let outcome = match self.holds {
            Some(true) => "yes",
            Some(false) => "no ",
            None => "?  ",
        };
        let check = glimpse_base::text::terminal::escape_inline(&self.check);
        writeln!(f, "{outcome} {:indent$}{check}", "", indent = depth * 2)?;
        let mut children = self.below.iter();
        children.try_for_each(|child| child.write_indented_tree(f, depth + 1))
    }
}

/// Prints one indented line per check.
impl Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_indented_tree(f, 0)
    }
}
