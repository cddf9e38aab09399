use proptest::prelude::*;

use super::*;
use crate::policy::{SyntaxError, Target, check::Check, language};

fn parse(text: &str) -> Result<Check, SyntaxError> {
    language::parse_rule_text(text, &mut |_| 0)
}

/// Evaluates a rule for all eight combinations of the roles a, b and c. Bit 0 of the index stands for role a.
fn outcomes(rule: &str) -> [bool; 8] {
    let policy = policy(&format!("rule: \"{rule}\"")).unwrap();
    std::array::from_fn(|caller_bits| {
        let held = |bit: usize| caller_bits >> bit & 1 == 1;
        let roles: Vec<_> = (0..3)
            .filter(|bit| held(*bit))
            .map(|bit| ["a", "b", "c"][bit])
            .collect();
        policy.allows("rule", &caller("p", &roles), &Target::default())
    })
}

type RolePredicate = fn(bool, bool, bool) -> bool;

fn truth_table(f: RolePredicate) -> [bool; 8] {
    std::array::from_fn(|n| f(n & 1 == 1, n & 2 == 2, n & 4 == 4))
}

#[test]
fn policy_operators_follow_precedence() {
    let cases: [(&str, RolePredicate); 13] = [
        ("role:a or role:b and role:c", |a, b, c| a || (b && c)),
        ("role:a and role:b or role:c", |a, b, c| (a && b) || c),
        ("(role:a or role:b) and role:c", |a, b, c| (a || b) && c),
        ("role:a and (role:b or role:c)", |a, b, c| a && (b || c)),
        ("not role:a and role:b", |a, b, _| !a && b),
        ("not (role:a and role:b)", |a, b, _| !(a && b)),
        ("not role:a or role:b", |a, b, _| !a || b),
        ("not not role:a", |a, _, _| a),
        ("role:a and not role:b or role:c", |a, b, c| (a && !b) || c),
        ("((role:a))", |a, _, _| a),
        ("role:a OR role:b And role:c", |a, b, c| a || (b && c)),
        ("role:a and role:b and role:c", |a, b, c| a && b && c),
        (
            "role:a or role:b and role:c or not role:a and not role:b or !",
            |a, b, c| a || !b || c,
        ),
    ];
    for (rule, expected) in cases {
        assert_eq!(outcomes(rule), truth_table(expected), "{rule}");
    }
}

#[test]
fn always_and_never_policy_rules_ignore_roles() {
    assert_eq!(parse(""), Ok(Check::Always));
    assert_eq!(parse("@"), Ok(Check::Always));
    assert_eq!(parse("!"), Ok(Check::Never));
    assert_eq!(outcomes("not !"), [true; 8]);
    assert_eq!(outcomes("@ and !"), [false; 8]);
}

#[test]
fn malformed_rule_is_rejected() {
    for (rule, part) in [
        ("   ", "blank"),
        (
            "role:a role:b",
            "expected `and`, `or` or the end before `role:b`",
        ),
        ("role:a or", "missing at the end"),
        ("and role:a", "missing before `and`"),
        ("role:a or or role:b", "missing before `or`"),
        ("not", "missing at the end"),
        ("(role:a", "parentheses"),
        ("role:a)", "parentheses"),
        ("()", "missing before `)`"),
        ("(role:a role:b)", "before `role:b`"),
        ("admin", "`admin` is not a check"),
        ("'admin'", "not a check"),
        // Parentheses are separate tokens only at the ends of a word.
        ("not(role:a)", "no attribute `not(role`"),
        (":x", "not a check"),
        ("rule:", "not a check"),
        ("http:host/%(id)s", "is not a valid URL with a fixed host"),
        ("http://%(id)s/", "is not a valid URL with a fixed host"),
        ("http://host%(id)s/", "is not a valid URL with a fixed host"),
        ("role:a and https:", "is not a valid URL with a fixed host"),
        ("colour:red", "no attribute `colour`"),
        ("project_id:%()s", "a name is missing"),
        ("project_id:%(owner)d", "%(owner)d"),
        ("project_id:%(owner", "`%` must be part"),
        ("project_id:100%", "`%` must be part"),
    ] {
        let error = parse(rule).unwrap_err().to_string();
        assert!(error.contains(part), "{rule}: {error}");
    }
}

#[test]
fn misquoted_policy_check_denies_with_warning() {
    let rule = "role:a or 'public':'%(visibility)s'";
    assert_eq!(outcomes(rule), [false; 8]);
    let warnings = policy(&format!("get_image: {rule:?}")).unwrap().warnings();
    let expected = "remove the quotes after the colon";
    assert!(warnings[0].message.contains(expected), "{warnings:?}");
}

#[test]
fn policy_checks_compare_caller_and_target_attributes() {
    let context = Context {
        service_roles: vec!["service".into()],
        ..caller("p1", &["member", "cloud_p1"])
    };
    let id: glimpse_base::ImageId = "71c675ab-d94f-49cd-a114-e12490b328d9".parse().unwrap();
    let target = Target {
        owner: Some("p1"),
        visibility: Some("shared"),
        member_id: None,
        id: Some(id),
        image: None,
    };
    for (rule, expected) in [
        ("project_id:%(project_id)s", true),
        ("tenant:%(owner)s", true),
        ("project_id:p1", true),
        ("project_id:p", false),
        ("project_id:p12", false),
        ("project_id:%(member_id)s", false),
        ("not project_id:%(member_id)s", true),
        ("user_id:user-of-p1", true),
        ("user_id:user-of-%(owner)s", true),
        ("user:user-of-%(owner)sx", false),
        ("'shared':%(visibility)s", true),
        ("'public':%(visibility)s", false),
        ("None:%(member_id)s", false),
        ("role:MEMBER", true),
        ("role:mem", false),
        ("role:cloud_%(owner)s", true),
        ("roles:member", true),
        ("service_roles:service", true),
        ("role:service", false),
        ("is_admin:False", true),
        ("is_admin:True", false),
        ("is_admin_project:True", true),
        ("is_admin_project:False", false),
        ("system_scope:None", true),
        ("system_scope:all", false),
        ("domain_id:None", true),
        ("user_domain_id:None", true),
        ("project_id:None", false),
        ("+1:1", true),
        ("True:True", true),
        ("1:1", true),
        ("'71c675ab-d94f-49cd-a114-e12490b328d9':%(id)s", true),
        ("'50%':50%%", true),
        ("project_id:", false),
    ] {
        let policy = policy(&format!("rule: {rule:?}")).unwrap();
        assert_eq!(policy.allows("rule", &context, &target), expected, "{rule}");
    }
}

#[test]
fn policy_checks_can_read_any_image_attribute() {
    let mut image = super::image::image(Some("p1"), glimpse_model::image::Visibility::Shared);
    image.attributes.name = Some("jammy".into());
    image.attributes.min_ram = 512;
    image.attributes.os_hidden = true;
    image.size = Some(7);
    let properties = [("os_distro", Some("p1")), ("kernel_id", None)];
    for (name, value) in properties {
        let value = value.map(str::to_owned);
        image.attributes.properties.insert(name.into(), value);
    }
    let target = Target {
        image: Some(&image),
        ..Target::default()
    };
    for (rule, expected) in [
        ("'jammy':%(name)s", true),
        ("'active':%(status)s", true),
        ("512:%(min_ram)s", true),
        ("0:%(min_disk)s", true),
        ("7:%(size)s", true),
        ("True:%(os_hidden)s", true),
        ("True:%(protected)s", false),
        ("project_id:%(os_distro)s", true),
        ("role:%(os_distro)s_admin", true),
        ("'7-jammy':%(size)s-%(name)s", true),
        // Null matches `None`; a missing property matches nothing.
        ("None:%(virtual_size)s", true),
        ("None:%(disk_format)s", true),
        ("None:%(kernel_id)s", true),
        ("None:%(name)s", false),
        ("None:%(colour)s", false),
        ("not 'red':%(colour)s", true),
    ] {
        let policy = policy(&format!("rule: {rule:?}")).unwrap();
        let context = caller("p1", &["p1_admin"]);
        assert_eq!(policy.allows("rule", &context, &target), expected, "{rule}");
        assert!(!policy.allows("rule", &context, &Target::default()) || rule.starts_with("not"));
    }
    let warnings = policy("get_image: project_id:%(projct_id)s and 'x':%(name)s").unwrap();
    let warnings = warnings.warnings();
    let [one] = warnings.as_slice() else {
        panic!("{warnings:?}");
    };
    assert!(
        one.message
            .contains("`projct_id` is not an image attribute"),
        "{one}"
    );
}

#[test]
fn unqueried_remote_check_is_undecided() {
    for (rule, expected) in [
        ("http://host/", None),
        ("not http://host/", None),
        ("role:a or http://host/", Some(true)),
        ("http://host/ or role:a", Some(true)),
        ("http://host/%(id)s and role:b", Some(false)),
        ("role:a and https://host:8443/a/%(owner)s?x=%(id)s", None),
        ("not (http://host/ and role:b)", Some(true)),
        ("(http://host/ or role:b) and not role:a", Some(false)),
        ("http://host/ or not http://host/", None),
    ] {
        let policy = policy(&format!("rule: \"{rule}\"")).unwrap();
        let caller = caller("p", &["a"]);
        let target = Target::default();
        let rules = policy.rules();
        let explained = rules.explain("rule", &caller, &target).unwrap();
        assert_eq!(explained.holds, expected, "{rule}");
        assert_eq!(
            policy.allows("rule", &caller, &target),
            expected == Some(true),
            "{rule}"
        );
    }
}

#[test]
fn projectless_caller_never_owns_ownerless_image() {
    let policy = policy("rule: project_id:%(project_id)s").unwrap();
    assert!(!policy.allows("rule", &Context::default(), &Target::default()));
    let named_none = caller("None", &[]);
    assert!(!policy.allows("rule", &named_none, &Target::default()));
}

#[test]
fn role_matching_ignores_unicode_case() {
    let policy = policy("rule: role:ÄRZTE").unwrap();
    assert!(policy.allows("rule", &caller("p", &["ärzte"]), &Target::default()));
}

#[test]
fn policy_rule_nesting_is_bounded() {
    let deep = |n: usize| format!("{}role:a{}", "(".repeat(n), ")".repeat(n));
    assert!(parse(&deep(language::MAX_DEPTH - 1)).is_ok());
    assert_eq!(parse(&deep(language::MAX_DEPTH)), Err(SyntaxError::TooDeep));
    assert_eq!(parse(&deep(1_000_000)), Err(SyntaxError::TooDeep));
    assert_eq!(parse(&"not ".repeat(1_000_000)), Err(SyntaxError::TooDeep));
}

/// Generates a random rule with its expected result for each of the eight role combinations.
fn arbitrary_rules() -> impl Strategy<Value = (String, [bool; 8])> {
    let leaf = prop_oneof![
        (0..3usize).prop_map(|bit| {
            let name = ["role:a", "role:b", "role:c"][bit];
            (name.to_owned(), std::array::from_fn(|n| n >> bit & 1 == 1))
        }),
        Just(("@".to_owned(), [true; 8])),
        Just(("!".to_owned(), [false; 8])),
    ];
    leaf.prop_recursive(6, 40, 4, |inner| {
        prop_oneof![
            inner
                .clone()
                .prop_map(|(text, means)| (format!("not ({text})"), means.map(|m| !m))),
            (prop::collection::vec(inner, 2..4), any::<bool>()).prop_map(|(parts, and)| {
                let word = if and { " and " } else { " or " };
                let text: Vec<_> = parts.iter().map(|(text, _)| format!("({text})")).collect();
                let means = std::array::from_fn(|n| {
                    if and {
                        parts.iter().all(|(_, means)| means[n])
                    } else {
                        parts.iter().any(|(_, means)| means[n])
                    }
                });
                (text.join(word), means)
            }),
        ]
    })
}

proptest! {
    #[test]
    fn random_rules_evaluate_correctly((text, means) in arbitrary_rules()) {
        prop_assert_eq!(outcomes(&text), means, "{}", text);
    }

    #[test]
    fn arbitrary_text_never_panics(text in any::<String>()) {
        let _ = parse(&text);
        let _ = policy(&text);
        let _ = policy(&format!("a: {text:?}"));
    }

    #[test]
    fn rule_like_text_never_panics(
        text in "[()@! %:'\"a-c\\[\\]{},#&*\n-]{0,40}|((not|and|or|role:a|\\(|\\)|@|!|rule:b|%\\(owner\\)s|\\s){1,2}){0,12}"
    ) {
        let _ = parse(&text);
        let _ = policy(&text);
    }
}
