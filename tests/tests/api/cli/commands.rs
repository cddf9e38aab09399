//! Tests for the output and exit codes of commands other than `serve`: `check`, `status`, `completions`, `man` and
//! `help`.

use glimpse_tests::{Node, Output, Setup, assert_contains, free_address, glimpse, glimpse_into};
use serde_json::Value;

/// Runs a command in a directory that contains only `glimpse.toml`, and asserts that it creates no files there.
async fn with_config(text: &str, args: &[&str], environment: &[(&str, &str)]) -> Output {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("glimpse.toml"), text).unwrap();
    let output = glimpse(folder.path(), args, environment).await;
    let left = std::fs::read_dir(folder.path()).unwrap().count();
    assert_eq!(left, 1, "{args:?} left something behind");
    output
}

async fn run_check(text: &str, environment: &[(&str, &str)]) -> (Option<i32>, Value) {
    let args = ["check", "--config", "glimpse.toml", "-o", "json"];
    let output = with_config(text, &args, environment).await;
    let report = serde_json::from_str(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}{}", output.stdout, output.stderr));
    (output.code, report)
}

fn problem_keys(problems: &Value) -> Vec<&str> {
    let rows = problems.as_array().unwrap().iter();
    rows.map(|row| row["key"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn config_check_names_every_invalid_key() {
    for (text, wanted) in [
        (
            "[limits]\nimage_size_capp = 1",
            &["limits.image_size_capp"][..],
        ),
        ("[api]\nlisten = \"nowhere\"", &["api.listen"]),
        ("[limits]\njson_timeout = \"0s\"", &["limits.json_timeout"]),
        (
            "[limits]\napi_limit_max = 5\nreserve_step = \"1KiB\"",
            &["limits.reserve_step", "limits.limit_param_default"],
        ),
        (
            "[auth]\npolicy_file = \"absent.yaml\"",
            &["auth.policy_file"],
        ),
        (
            "[[stores]]\nname = \"a\"\n[[stores]]\nname = \"a\"",
            &["stores"],
        ),
    ] {
        let (code, report) = run_check(text, &[]).await;
        assert_eq!(code, Some(2), "{text}: {report}");
        assert_eq!(report["ok"], false, "{text}");
        assert_eq!(report["config"], Value::Null, "{text}");
        let found = problem_keys(&report["problems"]);
        for key in wanted {
            let named = found.iter().any(|name| name.starts_with(key));
            assert!(named, "{text}: {key} is not among {found:?}");
        }
        let output = with_config(text, &["check", "-c", "glimpse.toml"], &[]).await;
        assert_eq!(output.code, Some(2));
        for key in wanted {
            assert!(output.stdout.contains(key), "{text}: {}", output.stdout);
        }
    }
}

/// Returns the keys that have warnings, except those that depend on the size of this machine's disk.
fn warning_keys(report: &Value) -> Vec<&str> {
    let mut found = problem_keys(&report["warnings"]);
    found.retain(|key| !["cache.size", "space"].contains(key));
    found
}

#[tokio::test]
async fn config_check_warns_about_likely_mistakes() {
    let text = "[cache]\nsize = \"1000000TiB\"\n[limits]\nuser_storage_quota = 10\n\
                [log]\nlevel = \"info,glimpse_nope=debug\"\n\
                [image_format]\ndisk_formats = [\"qcow3\"]\n";
    let (code, report) = run_check(text, &[]).await;
    assert_eq!(code, Some(0), "{report}");
    let found = problem_keys(&report["warnings"]);
    for key in [
        "image_format.disk_formats",
        "log.level",
        "limits.user_storage_quota",
        "cache.size",
    ] {
        assert!(found.contains(&key), "{key} is not among {found:?}");
    }
    let output = with_config(text, &["check", "-c", "glimpse.toml"], &[]).await;
    assert_eq!(output.code, Some(0));
    for expected_text in ["warning  cache.size", "qcow3"] {
        assert_contains(&output.stdout, expected_text);
    }
}

#[tokio::test]
async fn unknown_policy_rule_causes_warning() {
    let setup = Setup::new();
    let path = setup.folder().join("policy.yaml");
    std::fs::write(&path, "\"delete_imagee\": \"!\"\n").unwrap();
    let path = path.to_string_lossy().into_owned();
    let (code, report) = run_check(&format!("[auth]\npolicy_file = {path:?}"), &[]).await;
    assert_eq!(code, Some(0), "{report}");
    assert_eq!(warning_keys(&report), ["auth.mode", "auth.policy_file"]);
    let node = setup.set("auth.policy_file", path).start().await;
    let args = ["status", "--config", "glimpse.toml", "-o", "json"];
    let output = glimpse(node.folder(), &args, &[]).await;
    let status = output.json();
    assert_eq!(warning_keys(&status), ["auth.mode", "auth.policy_file"]);
    assert_contains(&output.stdout, "did you mean `delete_image`?");
}

#[tokio::test]
async fn invalid_policy_is_reported_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("policy.yaml");
    std::fs::write(&path, "get_image: role:x role:y\n").unwrap();
    let text = format!("[auth]\npolicy_file = {:?}", path.to_string_lossy());
    let output = with_config(&text, &["check", "-c", "glimpse.toml"], &[]).await;
    assert_eq!(output.code, Some(2), "{}", output.stdout);
    let line = format!("error    auth.policy_file: {}:1: rule", path.display());
    assert_contains(&output.stdout, &line);
}

#[tokio::test]
async fn environment_overrides_are_reported() {
    let variables = [("GLIMPSE_API__LISTEN", "127.0.0.1:1234")];
    let (_, report) = run_check("", &variables).await;
    let expected = serde_json::json!([
        {"key": "api.listen", "variable": "GLIMPSE_API__LISTEN"}
    ]);
    assert_eq!(report["overrides"], expected);
    let output = with_config("", &["check", "-c", "glimpse.toml"], &variables).await;
    let line = "note     api.listen: overridden by GLIMPSE_API__LISTEN\n";
    assert_contains(&output.stdout, line);
    let node = Setup::new()
        .env("GLIMPSE_LIMITS__LIMIT_PARAM_DEFAULT", "2")
        .start()
        .await;
    // Log lines are written asynchronously.
    node.wait_for_log("GLIMPSE_LIMITS__LIMIT_PARAM_DEFAULT")
        .await;
}

#[tokio::test]
async fn unwritable_stdout_causes_no_panic() {
    let folder = tempfile::tempdir().unwrap();
    for (args, code) in [
        (&["check", "-o", "json"][..], 0),
        (&["check"], 0),
        (&["completions", "bash"], 0),
        (&["status", "-o", "json"], 1),
    ] {
        // Nothing listens on this port.
        let address = free_address();
        let nobody = [("GLIMPSE_ADMIN__LISTEN", address.as_str())];
        let (reader, closed) = std::io::pipe().unwrap();
        drop(reader);
        let output = glimpse_into(closed, folder.path(), args, &nobody).await;
        assert_eq!(output.code, Some(code), "{args:?}: {}", output.stderr);
        assert_eq!(output.stderr, "", "{args:?}");
        let full = std::fs::File::options().write(true).open("/dev/full");
        let output = glimpse_into(full.unwrap(), folder.path(), args, &nobody).await;
        assert_eq!(output.code, Some(1), "{args:?}: {}", output.stderr);
        assert!(
            output.stderr.starts_with("glimpse: stdout: No space left"),
            "{args:?}: {}",
            output.stderr
        );
    }
}

#[tokio::test]
async fn config_check_names_invalid_variables_or_files() {
    let (code, report) = run_check("", &[("GLIMPSE_LIMITS__NO_SUCH_KEY", "1")]).await;
    assert_eq!(code, Some(2));
    assert!(
        report["problems"]
            .to_string()
            .to_lowercase()
            .contains("no_such_key"),
        "{report}"
    );
    let (code, report) = run_check("[limits\n", &[]).await;
    assert_eq!(code, Some(2));
    assert_eq!(problem_keys(&report["problems"]), ["--config"]);
    let args = ["check", "--config", "absent.toml"];
    let output = with_config("", &args, &[]).await;
    output.assert_stdout(2, "absent.toml");
}

#[tokio::test]
async fn check_prints_effective_configuration_with_warnings() {
    let (code, report) = run_check(
        "[limits]\nlimit_param_default = 7",
        &[("GLIMPSE_API__LISTEN", "127.0.0.1:1234")],
    )
    .await;
    assert_eq!(code, Some(0), "{report}");
    assert_eq!(report["ok"], true);
    assert_eq!(report["problems"], Value::Array(Vec::new()));
    assert_eq!(warning_keys(&report), ["auth.mode"]);
    assert_eq!(report["config"]["limits"]["limit_param_default"], 7);
    assert_eq!(report["config"]["api"]["listen"], "127.0.0.1:1234");
    let output = with_config("", &["check", "-c", "glimpse.toml"], &[]).await;
    output.assert_stdout(0, "warning  auth.mode");
    assert!(output.stdout.ends_with("ok\n"), "{}", output.stdout);
}

#[tokio::test]
async fn config_check_never_prints_secrets() {
    let secret = "hunter2-and-then-some";
    let text = format!("[auth.keystone]\npassword = \"{secret}\"\n");
    for (more, code) in [("", 0), ("no_such_key = 1", 2), ("[", 2)] {
        let text = format!("{text}{more}");
        for args in [
            &["check", "-c", "glimpse.toml", "-o", "json"][..],
            &["check", "-c", "glimpse.toml"],
        ] {
            let output = with_config(&text, args, &[]).await;
            assert_eq!(output.code, Some(code), "{more}: {}", output.stdout);
            let all = output.stdout + &output.stderr;
            assert!(!all.contains(secret), "{all}");
        }
    }
}

#[tokio::test]
async fn documented_configuration_passes_check() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/glimpse.example.toml");
    let output = with_config("", &["check", "-o", "json", "-c", path], &[]).await;
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
}

#[tokio::test]
async fn status_reports_whether_node_is_running() {
    let mut node = Node::start().await;
    node.client()
        .create_active(serde_json::json!({}), "data")
        .await;
    let folder = node.folder().to_owned();
    let args = ["status", "--config", "glimpse.toml", "-o", "json"];
    let output = glimpse(&folder, &args, &[]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let status = output.json();
    assert_eq!(status["pid"], node.pid());
    assert_eq!(status["ready"], true);
    assert_eq!(status["api"], node.address());
    assert_eq!(status["not_ready"], Value::Array(Vec::new()));
    assert_eq!(status["registry"]["images"], 1);
    assert_eq!(warning_keys(&status), ["auth.mode"]);
    let table = glimpse(&folder, &args[..3], &[]).await;
    assert_eq!(table.code, Some(0));
    let rows: Vec<Vec<&str>> = table
        .stdout
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert!(rows.contains(&vec!["images", "1"]), "{rows:?}");
    node.stop().await;
    let output = glimpse(&folder, &args[..3], &[]).await;
    output.assert_stderr(1, "admin.listen");
    let wrong = [("GLIMPSE_ADMIN__LISTEN", "nowhere")];
    for (environment, code) in [(&[][..], 1), (&wrong, 2)] {
        let output = glimpse(&folder, &args, environment).await;
        assert_eq!(output.code, Some(code));
        let status = output.json();
        assert_eq!(status["ready"], false);
        let error = status["error"].as_str().unwrap();
        assert!(error.contains("admin.listen"), "{error}");
        assert_eq!(output.stderr, "");
    }
    let off = [("GLIMPSE_ADMIN__LISTEN", "")];
    assert_eq!(glimpse(&folder, &args, &off).await.code, Some(1));
}

#[tokio::test]
async fn completions_are_written_for_every_shell() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = with_config("", &["completions", shell], &[]).await;
        assert_eq!(output.code, Some(0), "{shell}");
        for word in ["glimpse", "check", "status", "--config"] {
            // fish names an option without its dashes.
            let word = word.trim_start_matches('-');
            assert!(output.stdout.contains(word), "{shell} lacks {word}");
        }
    }
    assert_eq!(
        with_config("", &["completions", "tcsh"], &[]).await.code,
        Some(2)
    );
}

#[tokio::test]
async fn man_command_writes_pages_only_into_existing_directory() {
    let folder = tempfile::tempdir().unwrap();
    let output = glimpse(folder.path(), &["man", "."], &[]).await;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    for page in [
        "glimpse",
        "glimpse-serve",
        "glimpse-check",
        "glimpse-status",
    ] {
        let text = std::fs::read_to_string(folder.path().join(format!("{page}.1"))).unwrap();
        for expected_text in [".TH", "EXIT STATUS", "ENVIRONMENT", "FILES"] {
            assert!(
                text.contains(expected_text),
                "{page} lacks {expected_text}: {text}"
            );
        }
    }
    let output = glimpse(folder.path(), &["man", "absent"], &[]).await;
    output.assert_stderr(1, "absent");
}

#[tokio::test]
async fn usage_errors_exit_with_2_unlike_help() {
    let help = with_config("", &["--help"], &[]).await;
    assert_eq!(help.code, Some(0));
    for command in ["serve", "check", "status", "completions", "man"] {
        assert_contains(&help.stdout, command);
    }
    let version = with_config("", &["--version"], &[]).await;
    assert_eq!(version.code, Some(0));
    assert!(version.stdout.starts_with("glimpse "), "{}", version.stdout);
    for args in [
        &["sreve"][..],
        &["serve", "--cofnig", "x"],
        &["check", "-o", "xml"],
    ] {
        let output = with_config("", args, &[]).await;
        assert_eq!(output.code, Some(2), "{args:?}");
        assert!(!output.stderr.is_empty(), "{args:?}");
    }
}

/// `serve` rejects a configuration that `check` rejects, with the same message.
#[tokio::test]
async fn serve_rejects_same_configuration_as_check() {
    let text = "[limits]\nreserve_step = \"1KiB\"";
    let checked = with_config(text, &["check", "-c", "glimpse.toml"], &[]).await;
    let refusal = Setup::new()
        .set("limits.reserve_step", "1KiB")
        .start_expecting_failure()
        .await;
    assert_eq!((checked.code, refusal.code), (Some(2), Some(2)));
    let (_, expected_text) = checked
        .stdout
        .trim()
        .split_once("limits.reserve_step")
        .unwrap();
    let expected_text = expected_text.lines().next().unwrap();
    assert!(
        refusal.output.contains(expected_text),
        "{expected_text}: {}",
        refusal.output
    );
}

#[tokio::test]
async fn config_check_warns_about_unusable_values() {
    let settings = [
        ("api.public_endpoint", "'https://images.example.org/v2/'"),
        ("api.healthcheck_enable_files", "['absent']"),
        ("api.cors.allowed_origin", "['https://*.example.org']"),
        ("api.cors.allow_methods", "['FETCH']"),
        ("auth.policy_dirs", "['absent']"),
        ("auth.keystone.auth_url", "'http://127.0.0.1:500000'"),
        ("key_manager.endpoint", "'http://127.0.0.1/?a=b'"),
        ("cluster.copies", "2"),
        ("image_format.disk_formats", "['qcow3']"),
        ("import.conversion.program", "'absent-qemu-img'"),
        ("import.conversion.output_format", "'vmdk'"),
        ("import.inject.properties", "['a=b']"),
        ("import.uri_filter.allowed_schemes", "['ftp']"),
        ("import.uri_filter.disallowed_hosts", "['10.0.0.0/8']"),
        ("import.uri_filter.disallowed_ports", "[80]"),
        ("workers.snapshotter.directory", "'absent'"),
    ];
    let text = settings
        .map(|(key, value)| format!("{key} = {value}\n"))
        .concat()
        + "import.plugins = ['image_conversion']\nworkers.snapshotter.schedule = '@daily'";
    let (code, report) = run_check(&text, &[]).await;
    assert_eq!(code, Some(0), "{report}");
    let found = warning_keys(&report);
    for (key, _) in settings {
        assert!(found.contains(&key), "{key} is not among {found:?}");
    }
}

#[tokio::test]
async fn configuration_errors_avoid_rust_terms() {
    for (command, expected) in [
        ("check -c absent", "No such file or directory\n"),
        (
            "check -c glimpse.toml",
            "found a list, expected true or false",
        ),
    ] {
        let args = Vec::from_iter(command.split(' '));
        let output = with_config("api.gzip = []", &args, &[]).await;
        assert_eq!(output.code, Some(2), "{output:?}");
        assert!(
            output.stdout.contains(expected) || output.stderr.contains(expected),
            "{output:?}"
        );
    }
}
