use std::path::Path;

use super::*;
use crate::policy::{ReloadOutcome, Sources, Target};

fn allows(policy: &Policy, rule: &str, roles: &[&str]) -> bool {
    policy.allows(rule, &caller("p", roles), &Target::default())
}

#[test]
fn policy_file_overrides_defaults() {
    let policy = policy(
        "# as the sample generator writes it\n\
         ---\n\
         \"get_images\": \"role:auditor\"\n\
         # \"delete_image\": \"!\"\n\
         'add_image': '!'\n\
         copy_image: role:auditor or rule:mine\n\
         \"publicize_image\": \"\"\n\
         \"mine\": \"role:owner\"\n",
    )
    .unwrap();
    assert!(allows(&policy, "get_images", &["auditor"]));
    assert!(!allows(&policy, "get_images", &["admin"]));
    assert!(!allows(&policy, "add_image", &["admin"]));
    assert!(allows(&policy, "delete_image", &["admin"]));
    assert!(allows(&policy, "copy_image", &["auditor"]));
    assert!(allows(&policy, "copy_image", &["owner"]));
    assert!(!allows(&policy, "copy_image", &["admin"]));
    assert!(allows(&policy, "publicize_image", &[]));
    assert!(allows(&policy, "mine", &["owner"]));
}

#[test]
fn policy_rule_references_follow_overrides() {
    let policy = policy("context_is_admin: role:boss\n").unwrap();
    assert!(allows(&policy, "copy_image", &["boss"]));
    assert!(!allows(&policy, "copy_image", &["admin"]));
}

#[test]
fn json_policy_with_list_form_rules_is_parsed() {
    let policy = policy(
        "{\n\t\"a\": [[\"role:x\", \"role:y\"], [\"role:z\"], []],\n\
         \t\"b\": [], \"c\": [[]], \"d\": [\"role:x\", \"role:y\"],\n\
         \t\"e\": \"role:x\"\n}\n",
    )
    .unwrap();
    for (rule, roles, expected) in [
        ("a", &["x"][..], false),
        ("a", &["x", "y"], true),
        ("a", &["z"], true),
        ("b", &[], true),
        ("c", &["x"], false),
        ("d", &["y"], true),
        ("d", &["z"], false),
        ("e", &["x"], true),
    ] {
        assert_eq!(allows(&policy, rule, roles), expected, "{rule} {roles:?}");
    }
}

#[test]
fn yaml_block_syntax_is_parsed() {
    let policy =
        policy("a:\n- - role:x\n  - role:y\n- role:z\nb: >-\n  role:x\n  or role:y\n").unwrap();
    assert!(allows(&policy, "a", &["z"]));
    assert!(!allows(&policy, "a", &["x"]));
    assert!(allows(&policy, "b", &["y"]));
}

#[test]
fn empty_policy_file_keeps_default_rules() {
    for text in [
        "",
        "\n",
        "# nothing\n",
        "---\n",
        "{}",
        "---\n...\n",
        "\u{feff}# bom\n",
    ] {
        let policy = policy(text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
        assert!(allows(&policy, "copy_image", &["admin"]));
        assert!(!allows(&policy, "copy_image", &["member"]));
    }
}

#[test]
fn policy_errors_name_file_and_line() {
    for (text, expected) in [
        (
            "a: '@'\nb: role:x role:y\n",
            "policy.yaml:2: rule `b`: expected",
        ),
        (
            "a: '@'\n\n# c\nb: rule:nowhere\n",
            "policy.yaml:4: rule `b` refers to `rule:nowhere`",
        ),
        (
            "a: '@'\nb: http:x/\n",
            "policy.yaml:2: rule `b`: `http:x/` is not a valid URL",
        ),
        ("a:\n", "rule `a` has no value"),
        ("a: ~\n", "policy.yaml:1: rule `a` has no value"),
        ("a: !\n", "rule `a` has no value"),
        (
            "a: {b: c}\n",
            "policy.yaml:1: rule `a` must be text or a list",
        ),
        ("a: [[{b: c}]]\n", "policy.yaml:1: a check must be text"),
        ("a: &x {}\nb: *x\n", "policy.yaml:1: rule `a` must be text"),
        ("a: '@'\nb: *x\n", "policy.yaml:2:"),
        ("- a\n- b\n", "policy.yaml:1: expected a mapping"),
        ("just text\n", "policy.yaml:1: expected a mapping"),
        ("a: '@'\n---\nb: '@'\n", "a second document"),
        ("'': '@'\n", "policy.yaml:1: a rule name is empty"),
        ("a: !vault x\n", "policy.yaml:1: this YAML tag"),
        ("a: [\n", "policy.yaml:"),
        ("a: \"unclosed\n", "policy.yaml:"),
        ("a: @\n", "policy.yaml:1:"),
        (
            "a: rule:a\n",
            "policy.yaml:1: rule `a` refers to itself: a -> a",
        ),
        (
            "a: rule:b\nb: not rule:c\nc: role:x and rule:a\n",
            "refers to itself: a -> b -> c -> a",
        ),
        ("default: rule:get_task\n", "refers to itself"),
    ] {
        let error = policy_error(text);
        assert!(error.contains(expected), "{text:?}: {error}");
    }
}

#[test]
fn unused_rule_causes_warning() {
    let warnings = |text: &str| -> Vec<String> {
        let policy = policy(text).unwrap();
        let found = policy.warnings();
        found.iter().map(ToString::to_string).collect()
    };
    assert_eq!(warnings(""), [""; 0]);
    let used = "get_image: rule:mine\nmine: role:x or rule:deeper\ndeeper: role:y\n";
    assert_eq!(warnings(used), [""; 0]);
    let found = warnings("nope: '!'\ndelete_imagee: rule:own\nown: role:x\n");
    let [nope, misspelt] = found.as_slice() else {
        panic!("{found:?}");
    };
    assert!(
        nope.starts_with("auth.policy_file: policy.yaml:1: rule `nope` has no effect"),
        "{nope}"
    );
    assert!(!nope.contains("did you mean"), "{nope}");
    assert!(
        misspelt.contains("policy.yaml:2: rule `delete_imagee`"),
        "{misspelt}"
    );
    assert!(
        misspelt.ends_with("did you mean `delete_image`?"),
        "{misspelt}"
    );
}

#[test]
fn overlong_policy_reference_chains_are_rejected() {
    let chain = |n: usize| -> String {
        (0..n)
            .map(|i| format!("r{i}: rule:r{}\n", i + 1))
            .collect::<String>()
            + &format!("r{n}: '@'\n")
    };
    assert!(policy(&chain(30)).is_ok());
    assert!(policy_error(&chain(40)).contains("more than 32"));
    assert!(policy_error(&chain(20_000)).contains("more than 32"));
    // Repeat in reverse order, so that the end of the chain is defined first.
    let reversed: Vec<_> = chain(40).lines().rev().map(String::from).collect();
    assert!(policy_error(&reversed.join("\n")).contains("more than 32"));
}

#[test]
fn missing_binary_or_oversized_policy_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.yaml");
    let load = || Policy::load(file_sources(&path));
    let missing = load().unwrap_err().to_string();
    assert!(missing.contains("policy.yaml"), "{missing}");
    std::fs::write(&path, "a: role:x\n").unwrap();
    assert!(allows(&load().unwrap(), "a", &["x"]));
    std::fs::write(&path, [b'a', 0xff]).unwrap();
    assert!(load().is_err());
    std::fs::write(&path, vec![b'#'; (1 << 20) + 1]).unwrap();
    let large = load().unwrap_err().to_string();
    assert!(large.contains("larger than"), "{large}");
}

fn file_sources(path: &Path) -> Sources {
    Sources {
        file: Some(path.to_owned()),
        ..Sources::none()
    }
}

#[test]
fn policy_directories_override_in_name_order() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("policy.yaml", "a: role:file\nb: role:file\nc: role:file\n");
    std::fs::create_dir(dir.path().join("policy.d")).unwrap();
    write("policy.d/20.yaml", "c: role:second\nget_image: rule:c\n");
    write("policy.d/10.yaml", "b: role:first\nc: role:first\n");
    write("policy.d/.hidden", "[");
    write("policy.d/10.yaml~", "[");
    let sources = Sources {
        dirs: vec![dir.path().join("policy.d"), dir.path().join("nowhere")],
        ..file_sources(&dir.path().join("policy.yaml"))
    };
    let policy = Policy::load(sources).unwrap();
    for (rule, role) in [("a", "file"), ("b", "first"), ("c", "second")] {
        for other in ["file", "first", "second"] {
            assert_eq!(
                allows(&policy, rule, &[other]),
                role == other,
                "{rule} {other}"
            );
        }
    }
    let rules = policy.rules();
    let place = &rules.named("c").unwrap().place;
    assert!(place.ends_with("policy.d/20.yaml:1"), "{place}");
    // A reference to a rule in another file is valid, but a reference to a missing rule is not.
    write("policy.d/30.yaml", "d: rule:nowhere\n");
    assert!(matches!(policy.reread(), ReloadOutcome::Kept(cause) if cause.contains("30.yaml:1")));
    write("policy.d/30.yaml", "d: rule:a\n");
    assert_eq!(policy.reread(), ReloadOutcome::Replaced);
    assert!(allows(&policy, "d", &["file"]));
    std::fs::remove_file(dir.path().join("policy.d/20.yaml")).unwrap();
    assert_eq!(policy.reread(), ReloadOutcome::Replaced);
    assert!(allows(&policy, "c", &["first"]));
}

#[test]
fn policy_reload_applies_only_valid_changes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.yaml");
    std::fs::write(&path, "a: role:x\n").unwrap();
    let policy = Policy::load(file_sources(&path)).unwrap();
    let held = policy.rules();
    assert_eq!(policy.reread(), ReloadOutcome::Unchanged);
    std::fs::write(&path, "a: role:y\n").unwrap();
    assert_eq!(policy.reread(), ReloadOutcome::Replaced);
    assert!(allows(&policy, "a", &["y"]) && !allows(&policy, "a", &["x"]));
    // A snapshot taken earlier keeps the old rules.
    assert!(held.allows("a", &caller("p", &["x"]), &Target::default(), None));
    assert!(!policy.is_stale());
    for broken in ["a: role:z role:z\n", "a: [\n"] {
        std::fs::write(&path, broken).unwrap();
        assert!(
            matches!(policy.reread(), ReloadOutcome::Kept(_)),
            "{broken}"
        );
        // The failure is reported only once.
        assert_eq!(policy.reread(), ReloadOutcome::Unchanged);
        assert!(allows(&policy, "a", &["y"]));
        assert!(policy.is_stale());
        let warning = policy.warnings()[0].to_string();
        assert!(
            warning.contains("the previous rules stay in effect"),
            "{warning}"
        );
    }
    std::fs::remove_file(&path).unwrap();
    assert!(matches!(policy.reread(), ReloadOutcome::Kept(_)));
    // Replace the file by renaming another over it, as editors do.
    let other = dir.path().join("other");
    std::fs::write(&other, "a: role:w\n").unwrap();
    std::fs::rename(&other, &path).unwrap();
    assert_eq!(policy.reread(), ReloadOutcome::Replaced);
    assert!(allows(&policy, "a", &["w"]));
    assert!(!policy.is_stale() && policy.warnings().len() == 1);
    // Switching to other sources takes effect only if they load.
    std::fs::write(&other, "a: 1:1:\nb: rule:c\n").unwrap();
    assert!(policy.replace(file_sources(&other)).is_err());
    assert!(allows(&policy, "a", &["w"]));
    assert!(policy.replace(Sources::none()).is_ok());
    assert!(!allows(&policy, "a", &["w"]));
}

#[test]
fn policy_explanation_shows_each_check_outcome() {
    let policy = Policy::defaults();
    let target = Target {
        owner: Some("p"),
        ..Target::default()
    };
    let explain =
        |rule: &str, roles: &[&str]| policy.rules().explain(rule, &caller("p", roles), &target);
    let explained = explain("modify_image", &["reader"]).unwrap();
    assert_eq!(
        explained.to_string(),
        "no  modify_image\n\
         no    or\n\
         no      rule:context_is_admin\n\
         no        role:admin\n\
         no      and\n\
         no        role:member\n\
         yes       project_id:%(project_id)s\n"
    );
    assert_eq!(explain("nothing", &[]), None);
}

#[test]
fn yaml_aliases_are_resolved() {
    let text = "a: &x role:x\nb: *x\nc: [[*x, role:y], '']\n<<: {d: *x, a: '@'}\n";
    let policy = policy(text).unwrap();
    for rule in ["a", "b", "c", "d"] {
        assert!(allows(&policy, rule, &["x", "y"]), "{rule}");
        assert!(!allows(&policy, rule, &["y"]), "{rule}");
    }
}

#[test]
fn last_duplicate_rule_wins() {
    let dir = tempfile::tempdir().unwrap();
    let text =
        "\u{feff}add_image: role:x\r\nadd_image: role:y\r\nget_image: service_user_id:nova\r\n";
    std::fs::write(dir.path().join("10.yaml"), text).unwrap();
    std::fs::write(dir.path().join("10.yaml~"), "add_image: '@'").unwrap();
    let sources = Sources {
        dirs: vec![dir.path().to_owned()],
        ..Sources::none()
    };
    let policy = Policy::load(sources).unwrap();
    assert!(allows(&policy, "add_image", &["y"]) && !allows(&policy, "add_image", &["x"]));
    let warnings = policy.rules().warnings().join("\n");
    for expected in [
        "10.yaml:1: rule `add_image` has no effect: line 2 defines it again",
        "10.yaml~: this backup file is not read",
        "`service_user_id` is not supported",
    ] {
        assert!(warnings.contains(expected), "{warnings}");
    }
}

#[test]
fn exponentially_expanding_policy_rules_are_rejected() {
    let rules = (0..30).map(|n| format!("r{n}: rule:r{0} and rule:r{0}\n", n + 1));
    let text = rules.collect::<String>() + "r30: '@'\n";
    assert!(policy_error(&text).contains("rule `r0` expands to more than 100000 checks"));
}
