//! Tests of the rules that every command follows.

use clap::{Command, CommandFactory as _, Parser as _, error::ErrorKind};

use crate::cli::{Cli, man::help_example_lines};

/// Returns `command` and all commands below it in depth-first order, each with its full name.
pub(super) fn list_all_commands<'a>(
    name: &str,
    command: &'a Command,
) -> Vec<(String, &'a Command)> {
    let mut all = vec![(name.to_owned(), command)];
    for child in command.get_subcommands() {
        all.extend(list_all_commands(
            &format!("{name} {}", child.get_name()),
            child,
        ));
    }
    all
}

/// Returns the command tree, with each global option copied to the commands that inherit it.
fn build_command_tree() -> Command {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    root
}

/// Splits a line into words as a shell does, up to the first pipe, redirection or comment.
fn shell_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote: Option<char> = None;
    for character in line.chars() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '\'' | '"') => quote = Some(character),
            (None, '|' | '>' | '<' | '#') => break,
            (None, ' ') => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    assert_eq!(quote, None, "unclosed quote: {line}");
    words.extend(word);
    words
}

#[test]
fn help_examples_parse_successfully() {
    let mut wrong = Vec::new();
    for (name, command) in list_all_commands("glimpse", &build_command_tree()) {
        let short_help = command.clone().render_help().to_string();
        let lines = help_example_lines(command);
        if !short_help.contains("\nExample") || !lines.iter().any(|line| line.contains(&name)) {
            wrong.push(format!("{name} has no example"));
        }
        for line in lines.iter().filter(|line| line.starts_with("glimpse ")) {
            if let Err(error) = Cli::try_parse_from(shell_words(line))
                && error.kind() != ErrorKind::DisplayHelp
            {
                wrong.push(format!("{line}: {error}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn commands_share_standard_flags() {
    // The commands that are exempt from the conventions below. docs/reference/cli.md lists the same ones.
    let without_result = ["serve", "completions"];
    let without_node = [
        "cluster snapshot inspect",
        "completions",
        "config",
        "man",
        "replicate",
    ];
    let needs_files = [
        "backup",
        "check",
        "cluster",
        "edge revoke",
        "edge leave",
        "edge up",
        "glance-manage",
        "policy",
        "registry",
        "restore",
        "serve",
        "store",
    ];
    for (name, command) in list_all_commands("glimpse", &build_command_tree()) {
        if command.has_subcommands() {
            continue;
        }
        let is_in = |list: &[&str]| {
            list.iter()
                .any(|start| name.starts_with(&format!("glimpse {start}")))
        };
        let takes = |long: &str, short: Option<char>| {
            command
                .get_arguments()
                .any(|option| option.get_long() == Some(long) && option.get_short() == short)
        };
        let has_node = !is_in(&without_node);
        assert_eq!(
            takes("output", Some('o')),
            !is_in(&without_result),
            "{name}"
        );
        assert_eq!(takes("config", Some('c')), has_node, "{name}");
        assert_eq!(
            takes("endpoint", None),
            has_node && !is_in(&needs_files),
            "{name}"
        );
    }
}
