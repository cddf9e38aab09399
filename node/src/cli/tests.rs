//! Tests of argument parsing and command output.

mod conventions;
mod reference;

use clap::{CommandFactory as _, Parser as _};
use glimpse_cli::output::{Output, table};
use serde_json::json;

use super::{Cli, Command, man};

#[test]
fn argument_definitions_are_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn missing_command_defaults_to_serve() {
    assert!(Cli::try_parse_from(["glimpse"]).unwrap().command.is_none());
}

#[test]
fn cli_parses_check_flags_and_rejects_invalid_arguments() {
    let cli = Cli::try_parse_from(["glimpse", "check", "--config", "a.toml", "-o", "json"]);
    let Some(Command::Check(common)) = cli.unwrap().command else {
        panic!("another command");
    };
    assert_eq!(
        common.config.config.as_ref().unwrap().to_str(),
        Some("a.toml")
    );
    assert_eq!(common.output(), Output::Json);
    for wrong in [
        &["glimpse", "sreve"][..],
        &["glimpse", "check", "-o", "xml"],
    ] {
        let error = Cli::try_parse_from(wrong).unwrap_err();
        assert_eq!(
            error.exit_code(),
            i32::from(glimpse_cli::arguments::EXIT_USAGE),
            "{wrong:?}"
        );
    }
}

#[test]
fn manual_pages_are_written_for_every_command() {
    let dir = tempfile::tempdir().unwrap();
    man::write_manual_pages(dir.path()).unwrap();
    for page in [
        "glimpse.1",
        "glimpse-serve.1",
        "glimpse-check.1",
        "glimpse-status.1",
        "glimpse-reload.1",
        "glimpse-policy.1",
        "glimpse-policy-list.1",
        "glimpse-policy-check.1",
        "glimpse-policy-explain.1",
        "glimpse-image-upload.1",
        "glimpse-task-cancel.1",
        "glimpse-store-check.1",
        "glimpse-completions.1",
        "glimpse-man.1",
    ] {
        let text = std::fs::read_to_string(dir.path().join(page)).unwrap();
        assert!(text.contains(".TH"), "{page}");
        assert!(text.contains(".SH \"EXIT STATUS\""), "{page}: {text}");
        let mut wanted = vec![".SH EXAMPLES\n.nf\n"];
        if matches!(
            page,
            "glimpse-serve.1" | "glimpse-check.1" | "glimpse-status.1" | "glimpse-store-check.1"
        ) {
            wanted.extend([".SH ENVIRONMENT", ".SH FILES", "[\\-c|\\-\\-config FILE]"]);
        }
        if matches!(page, "glimpse.1" | "glimpse-serve.1") {
            wanted.extend([".SH SIGNALS", "SIGTERM"]);
        }
        if matches!(page, "glimpse-image-upload.1" | "glimpse-task-cancel.1") {
            wanted.extend([".SH CLOUD", "OS_CLOUD", "clouds.yaml"]);
        }
        for wanted in wanted {
            assert!(text.contains(wanted), "{page} lacks {wanted}: {text}");
        }
    }
}

#[test]
fn table_prints_one_line_per_value() {
    let status = json!({
        "name": "node-1",
        "registry": {"applied": 7},
        "not_ready": [],
        "warnings": [{"key": "auth.mode", "message": "open"}],
    });
    let rows = [
        "name              node-1",
        "not_ready         -",
        "registry.applied  7",
        "warnings          auth.mode: open",
    ];
    assert_eq!(table(&status), rows.join("\n") + "\n");
}
