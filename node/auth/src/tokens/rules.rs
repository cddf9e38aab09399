//! Access rules of application credentials, which restrict the API calls that a token may be used for.

use http::Method;

use crate::keystone::AccessRule;

/// Returns true if any rule allows the call. `path` must be the decoded path that is used for routing, so that the
/// rules are checked against the operation that is actually performed.
pub(super) fn access_rules_allow(
    rules: &[AccessRule],
    service: &str,
    method: &Method,
    path: &str,
) -> bool {
    rules.iter().any(|rule| {
        rule.service == service
            && rule.method == method.as_str()
            && matches_path_template(rule.path.as_bytes(), path.as_bytes())
    })
}

/// One element of a path template.
enum TemplateElement {
    /// A literal byte.
    Byte(u8),
    /// `{name}` or `*`, which matches one or more bytes other than a slash.
    Segment,
    /// `**`, which matches any sequence of bytes, including an empty one.
    Rest,
}

/// Splits a template into its first element and the remainder.
fn split_first_template_element(template: &[u8]) -> Option<(TemplateElement, &[u8])> {
    let (first, rest) = template.split_first()?;
    if let Some(rest) = template.strip_prefix(b"**") {
        return Some((TemplateElement::Rest, rest));
    }
    if *first == b'*' {
        return Some((TemplateElement::Segment, rest));
    }
    if *first == b'{'
        && let Some(end) = rest.iter().position(|byte| *byte == b'}')
    {
        return Some((TemplateElement::Segment, &rest[end + 1..]));
    }
    Some((TemplateElement::Byte(*first), rest))
}

/// Returns true if the whole path matches an access rule's path template. After each element of the template, it
/// records how far into the path a match can reach, so it takes O(template length × path length) time.
fn matches_path_template(mut template: &[u8], path: &[u8]) -> bool {
    let mut ends = vec![false; path.len() + 1];
    ends[0] = true;
    while let Some((element, rest)) = split_first_template_element(template) {
        template = rest;
        let mut next = vec![false; ends.len()];
        let mut open = false;
        for offset in 0..ends.len() {
            match element {
                TemplateElement::Byte(byte) => {
                    next[offset] = offset > 0 && ends[offset - 1] && path[offset - 1] == byte;
                }
                TemplateElement::Segment => {
                    let in_segment = offset > 0 && path[offset - 1] != b'/';
                    open = in_segment && (open || ends[offset - 1]);
                    next[offset] = open;
                }
                TemplateElement::Rest => {
                    open |= ends[offset];
                    next[offset] = open;
                }
            }
        }
        ends = next;
    }
    ends[path.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_templates_match_as_in_keystone() {
        for (template, path, wanted) in [
            ("/v2/images", "/v2/images", true),
            ("/v2/images", "/v2/images/", false),
            ("/v2/images", "/v2.1/images", false),
            ("/v2.1/images", "/v2x1/images", false),
            ("/v2/images/{image_id}", "/v2/images/a", true),
            ("/v2/images/{image_id}", "/v2/images/", false),
            ("/v2/images/{image_id}", "/v2/images/a/file", false),
            ("/v2/images/{a}/tags/{b}", "/v2/images/x/tags/y", true),
            ("/v2/images/*", "/v2/images/a", true),
            ("/v2/images/*", "/v2/images/a/file", false),
            ("/v2/images/*/file", "/v2/images/a/file", true),
            ("/v2/*/x*", "/v2/a/xyz", true),
            ("/v2/**", "/v2/images/a/file", true),
            ("/v2/**", "/v2/", true),
            ("/v2/**", "/v1/", false),
            ("**", "", true),
            ("**/file", "/v2/images/a/file", true),
            ("**/file", "/v2/images/a/files", false),
            ("", "/", false),
            ("/{open", "/{open", true),
            ("/{open", "/x", false),
        ] {
            let found = matches_path_template(template.as_bytes(), path.as_bytes());
            assert_eq!(found, wanted, "{template} {path}");
        }
    }

    #[test]
    fn access_rule_allows_only_matching_calls() {
        let rule = |service: &str, method: &str| AccessRule {
            service: service.to_owned(),
            method: method.to_owned(),
            path: "/v2/images".to_owned(),
        };
        let asked =
            |rules: &[AccessRule]| access_rules_allow(rules, "image", &Method::GET, "/v2/images");
        assert!(asked(&[rule("image", "POST"), rule("image", "GET")]));
        assert!(!asked(&[rule("image", "POST"), rule("compute", "GET")]));
        assert!(!asked(&[]));
    }

    #[test]
    fn path_template_with_many_wildcards_terminates() {
        let template = "**a*".repeat(500);
        let path = "a".repeat(2000);
        assert!(!matches_path_template(
            format!("{template}b").as_bytes(),
            path.as_bytes()
        ));
    }
}
