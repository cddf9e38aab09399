//! Access rules of application credentials, which restrict the API calls that a token may be used for.

use http::Method;

use crate::keystone::AccessRule;

/// Maximum number of steps for matching all rules against one path, because a tenant chooses the rules and the path. A
/// step is about one byte of the path that a rule looks at, and an ordinary rule needs about a hundred.
const MAX_STEPS: usize = 1_000_000;

/// Returns true if any rule allows the call. `path` must be the decoded path that is used for routing, so that the
/// rules are checked against the operation that is actually performed. The call is denied if no rule has matched after
/// [`MAX_STEPS`].
pub(super) fn access_rules_allow(
    rules: &[AccessRule],
    service: &str,
    method: &Method,
    path: &str,
) -> bool {
    let mut steps = 0;
    rules.iter().any(|rule| {
        rule.service == service
            && rule.method == method.as_str()
            && matches_path_template(rule.path.as_bytes(), path.as_bytes(), &mut steps)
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

/// Returns true if the whole path matches an access rule's path template. It adds its work to `steps`, and returns
/// false once they exceed [`MAX_STEPS`].
fn matches_path_template(mut template: &[u8], path: &[u8], steps: &mut usize) -> bool {
    // The offsets in the path at which the elements so far can end, in ascending order.
    let mut ends = vec![0];
    while let Some(&first_end) = ends.first()
        && *steps <= MAX_STEPS
    {
        let Some((element, rest)) = split_first_template_element(template) else {
            return ends.last() == Some(&path.len());
        };
        template = rest;

        match element {
            TemplateElement::Byte(byte) => {
                if byte == b'{' {
                    // The rest of the template was searched for a closing brace.
                    *steps += template.len();
                }
                ends.retain_mut(|end| {
                    let is_match = path.get(*end) == Some(&byte);
                    *end += 1;
                    is_match
                });
            }
            TemplateElement::Segment => ends = segment_ends(path, &ends),
            TemplateElement::Rest => ends = (first_end..=path.len()).collect(),
        }
        *steps += 1 + ends.len();
    }
    false
}

/// Returns the offsets at which a segment wildcard can end if it begins at one of `starts`. Both are in ascending order.
fn segment_ends(path: &[u8], starts: &[usize]) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut offset = 0;
    for &start in starts {
        // A later start in the same segment adds no new ends, so no byte is read twice.
        offset = offset.max(start);
        while path.get(offset).is_some_and(|byte| *byte != b'/') {
            offset += 1;
            ends.push(offset);
        }
    }
    ends
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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
            let found = matches_path_template(template.as_bytes(), path.as_bytes(), &mut 0);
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
        let template = "**a*".repeat(500) + "b";
        let path = "a".repeat(30_000);
        let mut steps = 0;
        for _ in 0..300 {
            assert!(!matches_path_template(
                template.as_bytes(),
                path.as_bytes(),
                &mut steps
            ));
        }
        assert!(
            (MAX_STEPS..MAX_STEPS + 2 * path.len()).contains(&steps),
            "{steps}"
        );
    }

    #[test]
    fn literal_rule_stops_at_first_mismatch() {
        let template = format!("/v2/images/{}", "x".repeat(110));
        let path = format!("/v2/images/{}", "a".repeat(30_000));
        let mut steps = 0;
        assert!(!matches_path_template(
            template.as_bytes(),
            path.as_bytes(),
            &mut steps
        ));
        assert!(steps < 30, "{steps}");
    }

    #[test]
    fn last_of_many_ordinary_rules_allows() {
        let rules: Vec<_> = (0..5000)
            .map(|project| AccessRule {
                service: "image".to_owned(),
                method: "GET".to_owned(),
                path: format!("/v2/images/*/members/{project:032}"),
            })
            .collect();
        let path = format!("/v2/images/{}/members/{:032}", "a".repeat(36), 4999);
        assert!(access_rules_allow(&rules, "image", &Method::GET, &path));
    }

    /// The definition of a match, which tries every length for every wildcard.
    fn matches_by_definition(template: &[u8], path: &[u8]) -> bool {
        let Some((element, rest)) = split_first_template_element(template) else {
            return path.is_empty();
        };
        (0..=path.len()).any(|length| {
            let (taken, left) = path.split_at(length);
            let fits = match element {
                TemplateElement::Byte(byte) => taken == [byte],
                TemplateElement::Segment => length > 0 && !taken.contains(&b'/'),
                TemplateElement::Rest => true,
            };
            fits && matches_by_definition(rest, left)
        })
    }

    proptest! {
        #[test]
        fn matching_agrees_with_definition(template in "[a/*{}]{0,6}", path in "[ab/]{0,6}") {
            let (template, path) = (template.as_bytes(), path.as_bytes());
            let found = matches_path_template(template, path, &mut 0);
            prop_assert_eq!(found, matches_by_definition(template, path));
        }
    }
}
