//! Tests of the oslo.config file format. `tests/libraries/compare_glance_conf.py` checks the same rules against the
//! library.

use crate::convert::{ini::DEFAULT, options::Options, substitute::Error, types};

fn parse_options(text: &str) -> Options {
    let mut options = Options::default();
    options
        .merge_ini_text(&format!("[DEFAULT]\n{text}"))
        .unwrap();
    options
}

#[test]
fn indented_lines_continue_values() {
    let options = parse_options(
        "a = 1 # no comment\n# a = 2\n; a = 3\n[g]\nlist = a,\n  b,\n\tc\n\nname: x = y\n\
         quoted = \" a b\"\nempty =\nwith-dash = 1\n[default]\na = 4\n",
    );
    assert_eq!(options.get(DEFAULT, "a").unwrap(), "1 # no comment");
    assert_eq!(
        types::parse_list(&options.get("g", "list").unwrap()),
        ["a", "b", "c"]
    );
    assert_eq!(options.get("g", "name").unwrap(), "x = y");
    assert_eq!(options.get("g", "quoted").unwrap(), " a b");
    assert_eq!(options.get("g", "empty").unwrap(), "");
    assert_eq!(options.get("g", "with_dash"), None);
    assert_eq!(options.get("g", "absent"), None);
}

/// Sets `[keystone_authtoken] password` alongside a few other options, and returns its expanded value and any expansion
/// error.
fn password(value: &str) -> (String, Option<Error>) {
    let group = "keystone_authtoken";
    let options = parse_options(&format!(
        "bind_host = h\nimage_tag_quota = 0_7\ndebug = yes\nsite = s\napi_limit_max = many\n\
         [{group}]\nusername = u@$bind_host\npassword = {value}"
    ));
    (
        options.get(group, "password").unwrap(),
        options.variable_expansion_error(group, "password"),
    )
}

#[test]
fn option_references_are_expanded() {
    for (value, expected) in [
        ("http://$bind_host:${bind_port}/", "http://h:9292/"),
        ("$username-${keystone_authtoken.username}", "u@h-u@h"),
        ("$image_tag_quota $debug ($public_endpoint)", "7 True ()"),
        (r"$$5 \$word $1 ${ $", "$5 $word $1 ${ $"),
    ] {
        assert_eq!(password(value), (expected.to_owned(), None));
    }
}

#[test]
fn invalid_option_reference_stays_unexpanded() {
    for (value, error) in [
        ("pa$word", Error::Unknown),
        ("$site", Error::Unknown),
        ("$bind_host.org", Error::Unknown),
        ("${DEFAULT.bind_host}", Error::Unknown),
        ("$api_limit_max", Error::Invalid),
        ("$service_token_roles", Error::Collection),
        ("$log_date_format", Error::UnknownDefault),
        ("$password$password$password", Error::TooLarge),
    ] {
        assert_eq!(password(value), (value.to_owned(), Some(error)));
    }
}

#[test]
fn oversized_glance_options_and_expansions_are_rejected() {
    let large = "x".repeat(10_000);
    let options = parse_options(&format!("log_dir = {large}\nlog_file = $log_dir$log_dir"));
    assert_eq!(
        options.variable_expansion_error(DEFAULT, "log_file"),
        Some(Error::TooLarge)
    );
    for text in [format!("a = {}", large.repeat(7)), "a = 1\n".repeat(5001)] {
        Options::default()
            .merge_ini_text(&format!("[g]\n{text}"))
            .unwrap_err();
    }
}

#[test]
fn repeated_keys_add_up_across_files() {
    let mut options = parse_options("[oslo_policy]\npolicy_dirs = a\npolicy_dirs = b\n");
    assert_eq!(options.values("oslo_policy", "policy_dirs"), ["a", "b"]);
    assert_eq!(options.get("oslo_policy", "policy_dirs").unwrap(), "b");
    options
        .merge_ini_text("[oslo_policy]\npolicy_dirs = c\n")
        .unwrap();
    assert_eq!(
        options.values("oslo_policy", "policy_dirs"),
        ["a", "b", "c"]
    );
}

#[test]
fn deprecated_option_name_overrides_only_earlier_files() {
    let mut options =
        parse_options("[task]\ntask_time_to_live = 1\n[DEFAULT]\ntask_time_to_live = 2");
    assert_eq!(options.get("task", "task_time_to_live").unwrap(), "1");
    options
        .merge_ini_text("[DEFAULT]\ntask_time_to_live = 3")
        .unwrap();
    assert_eq!(options.get("task", "task_time_to_live").unwrap(), "3");
}

#[test]
fn list_and_dict_options_parse_as_in_glance() {
    assert_eq!(
        types::parse_bracketed_list("['a', \"b,c\",d]").unwrap(),
        ["a", "b,c", "d"]
    );
    assert_eq!(types::parse_bracketed_list("[]").unwrap(), [""; 0]);
    types::parse_bracketed_list("['a]").unwrap_err();
    assert_eq!(types::parse_list(" "), [""; 0]);
    assert_eq!(types::parse_list("['a', b]"), ["['a'", "b]"]);
    assert_eq!(
        types::parse_dictionary("a:b, c : d:e").unwrap(),
        [("a", "b"), ("c", "d:e")].map(|(key, value)| (key.to_owned(), value.to_owned()))
    );
    for invalid in ["a:b,f", "a:b,a:c", ":b"] {
        types::parse_dictionary(invalid).unwrap_err();
    }
    assert_eq!(types::boolean("On"), Some(true));
    assert_eq!(types::boolean("maybe"), None);
}

#[test]
fn syntax_errors_show_only_line_number() {
    for (text, line) in [
        ("[g]\na = 1\nsecret", 3),
        ("a = secret\n", 1),
        ("[g\n", 1),
        ("[]\n", 1),
        ("  a = 1\n", 1),
        ("[g]\n= 1\n", 2),
    ] {
        let error = Options::default().merge_ini_text(text).unwrap_err();
        assert_eq!(error.line, line, "{text}");
        assert!(!error.to_string().contains("secret"));
    }
}
