use glimpse_config::RuleFormat;

use super::*;
use crate::policy::{ReloadOutcome, Sources, protection::Action};

/// Loads a policy with two custom rules and a protection file with the given text.
fn protected_policy(
    text: &str,
    format: RuleFormat,
) -> (tempfile::TempDir, Result<Policy, PolicyError>) {
    let dir = tempfile::tempdir().unwrap();
    let (file, policy) = (dir.path().join("protections"), dir.path().join("policy"));
    std::fs::write(&file, text).unwrap();
    std::fs::write(&policy, "mine: role:x\nyours: not rule:mine\n").unwrap();
    let loaded = Policy::load(Sources {
        file: Some(policy),
        protection: Some((file, format)),
        ..Sources::none()
    });
    (dir, loaded)
}

fn set_all_actions(value: &str) -> String {
    let keys = ["create", "read", "update", "delete"];
    keys.map(|key| format!("{key} = {value}\n")).concat()
}

#[test]
fn first_matching_protection_section_decides() {
    let text = format!(
        "# as shipped\n[^x_.*]\ncreate = Admin, member\nread: @\nupdate = admin,\n  billing\ndelete =\n\
         [x_secret]\n{}[color|colour]\n{}[os_glance_mine]\n{}",
        set_all_actions("@"),
        set_all_actions("service"),
        set_all_actions("!")
    );
    let (_dir, policy) = protected_policy(&text, RuleFormat::Roles);
    let policy = policy.unwrap();
    let may = |action, name: &str, role: &str| policy.may(action, name, &caller("p", &[role]));
    use Action::{Create, Delete, Read, Update};
    for (action, name, role, expected) in [
        (Create, "x_a", "member", true),
        (Create, "x_a", "admin", true),
        (Create, "x_a", "reader", false),
        (Read, "x_a", "nobody", true),
        (Update, "x_a", "billing", true),
        (Update, "x_a", "member", false),
        (Delete, "x_a", "admin", false),
        // The first matching section wins, not the most specific one.
        (Delete, "x_secret", "admin", false),
        // A pattern may match anywhere in the name.
        (Update, "my_colour_x", "service", true),
        (Update, "my_colour_x", "admin", false),
        (Delete, "the_x_secret", "anybody", true),
        (Read, "other", "admin", false),
        (Read, "os_glance_mine", "nobody", true),
        (Read, "os_glance_import_task", "nobody", true),
    ] {
        assert_eq!(
            may(action, name, role),
            expected,
            "{action:?} {name} {role}"
        );
    }
    let service = Context {
        service_roles: vec!["service".into()],
        ..caller("p", &["reader"])
    };
    assert!(!policy.may(Update, "colour", &service));
}

#[test]
fn protections_can_name_policy_rules() {
    let text = format!(
        "[DEFAULT]\ndelete = !\n[^a]\ncreate = mine\nread = @\nupdate = yours\n[.*]\n{}",
        set_all_actions("mine")
    );
    let (dir, policy) = protected_policy(&text, RuleFormat::Policies);
    let policy = policy.unwrap();
    let may = |action, name: &str, role: &str| policy.may(action, name, &caller("p", &[role]));
    assert!(may(Action::Create, "a", "x") && !may(Action::Create, "a", "y"));
    assert!(may(Action::Update, "a", "y") && !may(Action::Update, "a", "x"));
    assert!(may(Action::Read, "a", "y") && !may(Action::Delete, "a", "x"));
    assert!(may(Action::Read, "b", "x") && !may(Action::Read, "b", "y"));
    assert_eq!(policy.warnings(), []);
    // Rules and protections are replaced together, or neither is.
    std::fs::write(dir.path().join("policy"), "mine: role:y\n").unwrap();
    assert!(matches!(policy.reread(), ReloadOutcome::Kept(cause) if cause.contains("yours")));
    assert!(may(Action::Create, "a", "x"));
    std::fs::write(
        dir.path().join("protections"),
        set_all_actions("@").replace("c", "[.*]\nc"),
    )
    .unwrap();
    assert_eq!(policy.reread(), ReloadOutcome::Replaced);
    assert!(may(Action::Create, "zzz", "nobody"));
}

#[test]
fn invalid_protection_file_error_names_line() {
    for (text, format, expected) in [
        (
            "[a]\ncreate = x\nread = x\nupdate = x\n",
            RuleFormat::Roles,
            ":1: [a] has no `delete`",
        ),
        (
            "[a]\nread = @, !\n",
            RuleFormat::Roles,
            ":1: [a] has no `create`",
        ),
        (
            "[a]\ncreate = @, !\nread=\nupdate=\ndelete=\n",
            RuleFormat::Roles,
            ":2: [a] create: `@` and `!`",
        ),
        (
            "[a]\ncreat = x\n",
            RuleFormat::Roles,
            ":2: `creat` is not one of create, read",
        ),
        (
            "create = x\n",
            RuleFormat::Roles,
            ":1: `create` is outside any section",
        ),
        (
            "[a]\n[a]\n",
            RuleFormat::Roles,
            ":2: section [a] is defined twice",
        ),
        (
            "[a]\nread = x\nread = y\n",
            RuleFormat::Roles,
            ":3: [a] has `read` twice",
        ),
        ("[a]\njunk\n", RuleFormat::Roles, ":2: `junk` is neither"),
        ("[]\n", RuleFormat::Roles, ":1: a section has no name"),
        (
            "[a(]\ncreate=\nread=\nupdate=\ndelete=\n",
            RuleFormat::Roles,
            ":1: [a(] is not a valid regular expression",
        ),
        (
            "[a]\ncreate = mine, yours\nread=\nupdate=\ndelete=\n",
            RuleFormat::Policies,
            ":2: [a] create: only one rule name is allowed",
        ),
        (
            "[a]\ncreate =\nread = nowhere\nupdate=\ndelete=\n",
            RuleFormat::Policies,
            ":3: rule `a:read` refers to `rule:nowhere`",
        ),
    ] {
        let (_dir, policy) = protected_policy(text, format);
        let error = policy.unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    let gone = Policy::load(Sources {
        protection: Some(("/nowhere/protections".into(), RuleFormat::Roles)),
        ..Sources::none()
    });
    let error = gone.unwrap_err();
    assert_eq!(error.key(), "auth.property_protection_file");
}

#[test]
fn protection_file_accepts_evenly_indented_keys() {
    let text = "[.*]\n  create = admin,\n    member\n  read = @\n  update = admin\n  delete = !\n";
    let (_dir, policy) = protected_policy(text, RuleFormat::Roles);
    let policy = policy.unwrap();
    let may = |action| policy.may(action, "x", &caller("p", &["member"]));
    assert!(may(Action::Create) && may(Action::Read));
    assert!(!may(Action::Update) && !may(Action::Delete));
}

#[test]
fn names_must_be_indented_further_than_their_key() {
    for names in ["  member", " keys:creator"] {
        let text = format!("[.*]\n  create = admin,\n{names}\nread = @\nupdate = !\ndelete = !\n");
        let (_dir, policy) = protected_policy(&text, RuleFormat::Roles);
        let message = policy.unwrap_err().to_string();
        assert!(message.contains(":3: "), "{message}");
        assert!(message.contains("further than its key"), "{message}");
    }
}

#[test]
fn indented_entries_are_not_taken_for_names() {
    let start = format!("[DEFAULT]\n{}[.*]\n  create = x\n", set_all_actions("@"));
    let (_dir, policy) = protected_policy(&format!("{start}  Read:x\n"), RuleFormat::Roles);
    let member = caller("p", &["member"]);
    assert!(!policy.unwrap().may(Action::Read, "x", &member));
    for mistake in ["raed=x", "raed:x", "raed: x", "read x"] {
        let (_dir, policy) = protected_policy(&format!("{start}  {mistake}\n"), RuleFormat::Roles);
        assert!(policy.is_err(), "{mistake}");
    }
}
