//! Parses the oslo.policy language into a [`Check`].
//!
//! A rule is either empty, which always holds, or checks combined with parentheses, `not`, `and` and `or`, in that
//! order of precedence. Words are separated by whitespace, and parentheses may be attached to them. A check is `@`
//! (always), `!` (never), `rule:<name>`, `role:<name>`, the URL of a remote server (see `remote`), or `<kind>:<match>`.
//!
//! The kind is an attribute of the caller or a quoted literal. The match is text in which `%(name)s` stands for an
//! attribute of the target: `project_id` (or `owner`), `visibility`, `member_id`, `id`, or any other attribute or
//! custom property of an image. A missing attribute matches nothing, and a null attribute matches the literal `None`.
//!
//! Glance logs an unparsable rule and then always denies it. Glimpse refuses to load such a rule. The one exception is
//! a check with quotes on both sides of the colon ([`find_misquoted_policy_check`]), which loads and makes its rule always deny.

use std::{
    fmt,
    iter::{Peekable, repeat_n},
    vec::IntoIter,
};

use super::check::{Attribute, CallerAttribute, Check, Part, Subject, Template};

/// The maximum nesting depth of a rule. It is limited because parsing and evaluation are recursive.
pub(super) const MAX_DEPTH: usize = 64;

/// Why a rule cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// The rule contains only whitespace.
    #[error("the rule is blank; write \"\" or \"@\" for always, \"!\" for never")]
    Blank,
    /// A check was expected.
    #[error("a check is missing {0}")]
    MissingCheck(String),
    /// Two checks without `and` or `or`.
    #[error("expected `and`, `or` or the end before `{0}`")]
    MissingOperator(String),
    /// `(` without `)` or the reverse.
    #[error("parentheses do not match")]
    Parentheses,
    /// A word is not of the form `kind:match`.
    #[error("`{0}` is not a check; a check is `kind:match`, `@` or `!`")]
    NotACheck(String),
    /// An `http:` or `https:` check is not a valid URL with a fixed host.
    #[error("`{0}` is not a valid URL with a fixed host")]
    Remote(String),
    /// The left side of `kind:match` is neither a literal nor a known attribute of the caller.
    #[error(
        "the caller has no attribute `{0}`; use one of {known}",
        known = CallerAttribute::NAMES.map(|(name, _)| name).join(", ")
    )]
    UnknownCaller(String),
    /// A placeholder has no name (`%()s`).
    #[error("`{0}`: a name is missing in `%()s`")]
    Nameless(String),
    /// A `%` is neither doubled nor the start of `%(name)s`.
    #[error("`{0}`: a `%` must be part of `%(name)s`, or doubled")]
    Template(String),
    /// The rule is nested deeper than `MAX_DEPTH`.
    #[error("the rule is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
}

/// Maps a rule name to an index, so that `rule:` checks need no lookup by name.
pub(super) type Intern<'a> = dyn FnMut(&str) -> usize + 'a;

/// Parses a rule in text form.
pub(super) fn parse_rule_text(text: &str, intern: &mut Intern<'_>) -> Result<Check, SyntaxError> {
    if text.is_empty() {
        return Ok(Check::Always);
    }
    if find_misquoted_policy_check(text).is_some() {
        return Ok(Check::Never);
    }
    let tokens = tokenize_rule(text)?;
    if tokens.is_empty() {
        return Err(SyntaxError::Blank);
    }
    let mut parser = Parser {
        tokens: tokens.into_iter().peekable(),
        intern,
    };
    let check = parser.parse_or(0)?;
    match parser.tokens.next() {
        None => Ok(check),
        Some(RuleToken::Close) => Err(SyntaxError::Parentheses),
        Some(token) => Err(SyntaxError::MissingOperator(token.to_string())),
    }
}

/// Returns the first check with quotes on both sides of the colon, such as `'public':'%(visibility)s'`. oslo.policy
/// mistakes such a check for one quoted string, and the whole rule then always denies.
pub(super) fn find_misquoted_policy_check(text: &str) -> Option<&str> {
    let words = text.split_whitespace();
    words.map(|word| word.trim_start_matches('(')).find(|word| {
        let kind = word.split_once(':').and_then(|(kind, _)| unquote(kind));
        kind.is_some() && unquote(word).is_some()
    })
}

/// Parses a rule in list form. The outer list is joined by `or` and each inner list by `and`; each string is a single
/// check.
pub(super) fn parse_list_form_rule(
    alternatives: &[Vec<String>],
    intern: &mut Intern<'_>,
) -> Result<Check, SyntaxError> {
    if alternatives.is_empty() {
        return Ok(Check::Always);
    }
    let mut any = Vec::new();
    for all in alternatives.iter().filter(|all| !all.is_empty()) {
        let checks = all
            .iter()
            .map(|text| parse_single_policy_check(text, intern));
        any.push(combine_policy_checks(
            checks.collect::<Result<_, _>>()?,
            Check::And,
        ));
    }
    Ok(if any.is_empty() {
        Check::Never
    } else {
        combine_policy_checks(any, Check::Or)
    })
}

/// Combines checks with the operator `node`. A single check is returned as is.
fn combine_policy_checks(mut checks: Vec<Check>, node: fn(Vec<Check>) -> Check) -> Check {
    match checks.len() {
        1 => checks.remove(0),
        _ => node(checks),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuleToken<'t> {
    Open,
    Close,
    And,
    Or,
    Not,
    Check(&'t str),
}

impl fmt::Display for RuleToken<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Open => "(",
            Self::Close => ")",
            Self::And => "and",
            Self::Or => "or",
            Self::Not => "not",
            Self::Check(text) => text,
        })
    }
}

/// Splits a rule into tokens. Parentheses at either end of a word are tokens; those inside a word belong to `%(name)s`.
fn tokenize_rule(text: &str) -> Result<Vec<RuleToken<'_>>, SyntaxError> {
    let mut tokens = Vec::new();
    for word in text.split_whitespace() {
        let rest = word.trim_start_matches('(');
        tokens.extend(repeat_n(RuleToken::Open, word.len() - rest.len()));
        // oslo.policy treats a word enclosed in quotes, such as `'admin'`, as a string and then rejects the whole
        // rule.
        if unquote(rest).is_some() {
            return Err(SyntaxError::NotACheck(rest.into()));
        }
        let check = rest.trim_end_matches(')');
        match check {
            "" => {}
            _ if check.eq_ignore_ascii_case("and") => tokens.push(RuleToken::And),
            _ if check.eq_ignore_ascii_case("or") => tokens.push(RuleToken::Or),
            _ if check.eq_ignore_ascii_case("not") => tokens.push(RuleToken::Not),
            _ => tokens.push(RuleToken::Check(check)),
        }
        tokens.extend(repeat_n(RuleToken::Close, rest.len() - check.len()));
    }
    Ok(tokens)
}

struct Parser<'t, 'i, 'n> {
    tokens: Peekable<IntoIter<RuleToken<'t>>>,
    intern: &'i mut Intern<'n>,
}

impl<'t> Parser<'t, '_, '_> {
    fn consume_token(&mut self, token: RuleToken<'t>) -> bool {
        self.tokens.next_if_eq(&token).is_some()
    }

    fn parse_or(&mut self, depth: usize) -> Result<Check, SyntaxError> {
        let mut any = vec![self.parse_and(depth)?];
        while self.consume_token(RuleToken::Or) {
            any.push(self.parse_and(depth)?);
        }
        Ok(combine_policy_checks(any, Check::Or))
    }

    fn parse_and(&mut self, depth: usize) -> Result<Check, SyntaxError> {
        let mut all = vec![self.parse_negation_or_operand(depth)?];
        while self.consume_token(RuleToken::And) {
            all.push(self.parse_negation_or_operand(depth)?);
        }
        Ok(combine_policy_checks(all, Check::And))
    }

    fn parse_negation_or_operand(&mut self, depth: usize) -> Result<Check, SyntaxError> {
        if depth >= MAX_DEPTH {
            return Err(SyntaxError::TooDeep);
        }
        if self.consume_token(RuleToken::Not) {
            return Ok(Check::Not(Box::new(
                self.parse_negation_or_operand(depth + 1)?,
            )));
        }
        if self.consume_token(RuleToken::Open) {
            let check = self.parse_or(depth + 1)?;
            if self.consume_token(RuleToken::Close) {
                return Ok(check);
            }
            return Err(match self.tokens.next() {
                None => SyntaxError::Parentheses,
                Some(token) => SyntaxError::MissingOperator(token.to_string()),
            });
        }
        match self.tokens.next() {
            Some(RuleToken::Check(text)) => parse_single_policy_check(text, self.intern),
            Some(token) => Err(SyntaxError::MissingCheck(format!("before `{token}`"))),
            None => Err(SyntaxError::MissingCheck("at the end".into())),
        }
    }
}

fn parse_single_policy_check(text: &str, intern: &mut Intern<'_>) -> Result<Check, SyntaxError> {
    match text.split_once(':') {
        None if text == "@" => Ok(Check::Always),
        None if text == "!" => Ok(Check::Never),
        None | Some(("", _) | ("rule", "")) => Err(SyntaxError::NotACheck(text.into())),
        Some(("rule", name)) => Ok(Check::Rule(intern(name))),
        Some(("role", name)) => Ok(Check::Role(parse_placeholder_template(name)?)),
        Some(("http" | "https", _)) => parse_http_policy_check(text),
        Some((kind, matched)) => Ok(Check::Equal(
            parse_policy_check_left_side(kind)?,
            parse_placeholder_template(matched)?,
        )),
    }
}

/// Parses an `http:` or `https:` check. The host must be a literal; only what follows it may depend on the target.
fn parse_http_policy_check(text: &str) -> Result<Check, SyntaxError> {
    let bad = || SyntaxError::Remote(text.into());
    let url = parse_placeholder_template(text)?;
    let Some(Part::Literal(fixed)) = url.0.first() else {
        return Err(bad());
    };
    let parsed = reqwest::Url::parse(fixed).map_err(|_| bad())?;
    let (_, rest) = fixed.split_once("://").ok_or_else(bad)?;
    match parsed.host_str() {
        Some(host) if !host.is_empty() && (rest.contains('/') || url.0.len() == 1) => {
            Ok(Check::Remote(url))
        }
        Some(_) | None => Err(bad()),
    }
}

/// Parses the left side of `kind:match`: a quoted literal, `True`, `False`, `None`, an integer or an attribute of the
/// caller.
fn parse_policy_check_left_side(kind: &str) -> Result<Subject, SyntaxError> {
    if let Some(text) = unquote(kind) {
        return Ok(Subject::Literal(text.into()));
    }
    if matches!(kind, "True" | "False" | "None") {
        return Ok(Subject::Literal(kind.into()));
    }
    if let Ok(number) = kind.parse::<i64>() {
        return Ok(Subject::Literal(number.to_string().into()));
    }
    CallerAttribute::parse(kind)
        .map(Subject::Caller)
        .ok_or_else(|| SyntaxError::UnknownCaller(kind.into()))
}

/// Returns the text between a pair of single or double quotes.
fn unquote(text: &str) -> Option<&str> {
    let mut quotes = ['\'', '"'].into_iter();
    quotes.find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

/// Parses the right side of `kind:match`: literal text with `%(name)s` placeholders, where `%%` stands for `%`.
fn parse_placeholder_template(text: &str) -> Result<Template, SyntaxError> {
    let bad = || SyntaxError::Template(text.into());
    let mut parts = Vec::new();
    let mut literal = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('%') {
        literal.push_str(before);
        if let Some(after) = after.strip_prefix('%') {
            literal.push('%');
            rest = after;
            continue;
        }
        let (name, after) = after
            .strip_prefix('(')
            .and_then(|after| after.split_once(")s"))
            .ok_or_else(bad)?;
        if !literal.is_empty() {
            parts.push(Part::Literal(std::mem::take(&mut literal).into()));
        }
        if name.is_empty() {
            return Err(SyntaxError::Nameless(text.into()));
        }
        parts.push(Part::Attribute(Attribute::parse(name)));
        rest = after;
    }
    literal.push_str(rest);
    if !literal.is_empty() {
        parts.push(Part::Literal(literal.into()));
    }
    Ok(Template(parts.into()))
}
