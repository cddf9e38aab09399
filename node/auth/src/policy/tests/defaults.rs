use std::{collections::HashSet, fmt::Write as _};

use super::{super::defaults::RULES, *};
use crate::policy::{Sources, Target};

#[test]
fn default_rule_names_are_unique() {
    let policy = Policy::defaults();
    let names: HashSet<_> = RULES.iter().map(|rule| rule.name).collect();
    assert_eq!(names.len(), 69);
    // An undefined rule denies, so allowing an admin shows that each rule is defined.
    let admin = caller("p", &["admin"]);
    for name in names {
        assert!(policy.allows(name, &admin, &Target::default()), "{name}");
    }
}

/// The expected strings are written out independently, to catch typos in the table's constants.
#[test]
fn default_rules_match_glance() {
    let a = "rule:context_is_admin";
    let p = "project_id:%(project_id)s";
    let m = "project_id:%(member_id)s";
    let v = "'community':%(visibility)s or 'public':%(visibility)s or 'shared':%(visibility)s";
    let groups = [
        (String::new(), "default metadef_default"),
        ("role:admin".into(), "context_is_admin"),
        ("role:service or role:admin".into(), "service_api"),
        (
            format!("{a} or (role:member and {p} and project_id:%(owner)s)"),
            "add_image",
        ),
        (
            format!("{a} or (role:member and {p})"),
            "delete_image modify_image upload_image communitize_image set_image_location \
             add_member delete_member deactivate reactivate",
        ),
        (
            format!("{a} or (role:reader and ({p} or {m} or {v}))"),
            "get_image",
        ),
        (
            format!("{a} or (role:member and ({p} or {m} or {v}))"),
            "download_image download_from_store",
        ),
        (
            format!("{a} or (role:reader and {p})"),
            "get_images get_image_location get_metadef_namespaces",
        ),
        (
            format!("{a} or role:reader and ({p} or {m})"),
            "get_member get_members",
        ),
        (format!("{a} or (role:member and {m})"), "modify_member"),
        (
            format!("rule:service_api or (role:member and {p} and project_id:%(owner)s)"),
            "add_image_location",
        ),
        (
            "rule:service_api".into(),
            "fetch_image_location generate_image_temp_url",
        ),
        (
            format!("{a} or rule:service_api"),
            "import_info_detail stores_info_detail",
        ),
        (
            a.into(),
            "publicize_image delete_image_location copy_image manage_image_cache \
             list_cached_nodes tasks_api_access cache_image cache_list cache_delete cache_clean \
             cache_prune metadef_admin",
        ),
        (
            "rule:default".into(),
            "get_task get_tasks add_task modify_task",
        ),
        (
            format!("{a} or (role:reader and ({p} or 'public':%(visibility)s))"),
            "get_metadef_namespace get_metadef_object get_metadef_objects get_metadef_property \
             get_metadef_properties get_metadef_tag get_metadef_tags list_metadef_resource_types \
             get_metadef_resource_type",
        ),
        (
            "rule:metadef_admin".into(),
            "modify_metadef_namespace add_metadef_namespace delete_metadef_namespace \
             modify_metadef_object add_metadef_object delete_metadef_object \
             add_metadef_resource_type_association remove_metadef_resource_type_association \
             modify_metadef_property add_metadef_property remove_metadef_property \
             modify_metadef_tag add_metadef_tag add_metadef_tags delete_metadef_tag \
             delete_metadef_tags",
        ),
    ];
    let mut seen = 0;
    for (check, names) in &groups {
        for name in names.split_whitespace() {
            let rule = RULES.iter().find(|rule| rule.name == name);
            assert_eq!(rule.map(|rule| rule.check), Some(check.as_str()), "{name}");
            seen += 1;
        }
    }
    assert_eq!(seen, RULES.len());
}

#[test]
fn project_scoped_rules_deny_non_project_tokens() {
    let policy = Policy::defaults();
    let context = Context {
        foreign_scope: true,
        ..caller("p", &["admin", "member", "reader", "service"])
    };
    let unscoped: HashSet<_> = [
        "default",
        "context_is_admin",
        "service_api",
        "metadef_default",
        "metadef_admin",
    ]
    .into();
    for rule in RULES {
        let allowed = policy.allows(rule.name, &context, &Target::default());
        assert_eq!(allowed, unscoped.contains(rule.name), "{}", rule.name);
    }
}

#[test]
fn unknown_rule_denies() {
    let policy = Policy::defaults();
    let admin = caller("p", &["admin"]);
    for name in ["", "get_imgae", "GET_IMAGE", "rule:get_image"] {
        assert!(!policy.allows(name, &admin, &Target::default()), "{name}");
    }
}

/// Generates the expected content of `docs/reference/policy.md`.
fn render_rule_reference() -> String {
    let mut text = "# Policy rules\n\n\
        This table lists every policy rule, its default, and the requests that it controls. If\n\
        `auth.enforce_new_defaults` is off, the deprecated default also grants access. To override a rule, see\n\
        [auth.md](auth.md).\n\n\
        This page is generated. Do not edit it by hand.\n\n\
        | Rule | Default | Deprecated default | Requests |\n| --- | --- | --- | --- |\n"
        .to_owned();
    let code = |text: &str| format!("`{text:?}`");
    for rule in RULES {
        let operations = rule.operations.iter().map(|call| format!("`{call}`"));
        let row = [
            format!("`{}`", rule.name),
            code(rule.check),
            rule.deprecated.map(code).unwrap_or_default(),
            operations.collect::<Vec<_>>().join(", "),
        ];
        let _ = writeln!(text, "| {} |", row.join(" | "));
    }
    text
}

#[test]
fn policy_rule_documentation_is_up_to_date() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/policy.md"
    );
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, render_rule_reference()).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap();
    assert_eq!(
        written,
        render_rule_reference(),
        "run the test with UPDATE_REFERENCE=1"
    );
    let rows = written.lines().filter(|line| line.starts_with("| `"));
    assert_eq!(rows.count(), 69);
}

#[test]
fn legacy_defaults_apply_only_when_enabled() {
    let old = Policy::load(Sources {
        enforce_new_defaults: false,
        ..Sources::none()
    })
    .unwrap();
    let new = Policy::defaults();
    let nobody = caller("p", &["guest"]);
    let asks = |policy: &Policy, rule: &str, owner| {
        let target = Target {
            owner: Some(owner),
            ..Target::default()
        };
        policy.allows(rule, &nobody, &target)
    };
    let allowed = |policy: &Policy, rule: &str| {
        // Members set their own status; all other operations are for the owner.
        asks(
            policy,
            rule,
            if rule == "modify_member" { "q" } else { "p" },
        )
    };
    for rule in RULES {
        // The legacy defaults `rule:default` and `rule:metadef_default` are empty, so they allow every caller.
        let opened = matches!(
            rule.deprecated,
            Some("rule:default" | "rule:metadef_default")
        );
        let wide = allowed(&new, rule.name);
        assert_eq!(allowed(&old, rule.name), wide || opened, "{}", rule.name);
    }
    // The legacy defaults ignore ownership, but it must still be enforced.
    assert!(!asks(&old, "modify_image", "q") && !asks(&old, "modify_member", "p"));
    assert!(asks(&old, "get_image", "q"));
    let explained = old.rules().explain(
        "modify_image",
        &nobody,
        &Target {
            owner: Some("q"),
            ..Target::default()
        },
    );
    assert_eq!(explained.unwrap().holds, Some(false));
    // Project-scoped rules still require a project-scoped token.
    let system = Context {
        foreign_scope: true,
        ..nobody.clone()
    };
    assert!(!old.allows("get_images", &system, &Target::default()));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.yaml");
    std::fs::write(
        &file,
        "default: '!'\nget_images: role:x\nmanage_image_cache: role:guest\n",
    )
    .unwrap();
    let overridden = Policy::load(Sources {
        file: Some(file),
        enforce_new_defaults: false,
        ..Sources::none()
    })
    .unwrap();
    // A legacy default uses the operator's version of the rule it refers to. A rule that the file overrides has no
    // legacy default.
    assert!(!allowed(&overridden, "get_image"));
    assert!(!allowed(&overridden, "get_images"));
    assert!(allowed(&overridden, "cache_list"));
    assert!(!allowed(&overridden, "cache_clean"));
}
