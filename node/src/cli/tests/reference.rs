//! Generates `docs/reference/commands.md` from the argument definitions, and checks that the file is current.

use std::collections::HashMap;

use clap::{Arg, Args as _, Command, CommandFactory as _};
use glimpse_cli::{admin::AdminOptions, arguments::ConfigAndOutput, client::ServerOptions};

use super::conventions::list_all_commands;
use crate::cli::{
    Cli,
    man::{argument_value_placeholder, help_example_lines},
};

const INTRODUCTION: &str = "# Commands

A test generates this page from the definitions behind `glimpse COMMAND --help`. To update it, run
`UPDATE_REFERENCE=1 cargo test -p glimpse-node reference`. [cli.md](cli.md) explains how to select a node and the
output format.

Each option is described once. The options of a command group apply to all of its commands.
";

#[derive(Default)]
struct Page {
    text: String,
    /// Maps the table row of each described option to the heading of its section.
    described: HashMap<String, String>,
}

impl Page {
    fn add_heading(&mut self, level: usize, title: &str) {
        self.text += &format!("\n{} {title}\n", "#".repeat(level));
    }

    /// Adds a table of the arguments of `command`. Options that an earlier section describes are only linked.
    fn add_argument_table(&mut self, title: &str, command: &Command) {
        let mut rows = String::new();
        let mut shared: Vec<(String, Vec<String>)> = Vec::new();
        for argument in command
            .get_arguments()
            .filter(|argument| !argument.is_hide_set())
        {
            let row = format_argument_row(argument);
            let Some((section, long)) = self.described.get(&row).cloned().zip(argument.get_long())
            else {
                rows += &row;
                self.described.insert(row, title.to_owned());
                continue;
            };
            let flag = format!("`--{long}`");
            match shared.iter().position(|(known, _)| *known == section) {
                Some(index) => shared[index].1.push(flag),
                None => shared.push((section, vec![flag])),
            }
        }
        if !rows.is_empty() {
            self.text += &format!("\n| Argument | Meaning |\n| --- | --- |\n{rows}");
        }
        let links = Vec::from_iter(shared.iter().map(|(section, flags)| {
            let anchor = section.to_lowercase().replace(' ', "-");
            format!("{} ([{section}](#{anchor}))", flags.join(", "))
        }));
        if !links.is_empty() {
            self.text += &format!("\nShared options: {}.\n", links.join("; "));
        }
    }

    fn add_command(&mut self, name: &str, command: &Command) {
        self.add_heading(name.split(' ').count().clamp(2, 3), name);
        if let Some(about) = command.get_long_about().or(command.get_about()) {
            let about = about.to_string();
            for paragraph in about.split("\n\n") {
                self.text += &format!("\n{}\n", format_sentence(paragraph));
            }
        }
        if !command.has_subcommands() {
            self.text += &format!(
                "\n```text\n{}\n```\n",
                help_example_lines(command).join("\n")
            );
        }
        self.add_argument_table(name, command);
    }
}

/// Puts `text` on one line and ends it with a full stop.
fn format_sentence(text: &str) -> String {
    let line = Vec::from_iter(text.split_whitespace()).join(" ");
    format!("{}.", line.trim_end_matches('.'))
}

fn format_argument_row(argument: &Arg) -> String {
    let value = argument_value_placeholder(argument);
    let value = if argument.is_require_equals_set() {
        format!("[={}]", value.trim_start())
    } else {
        value
    };
    let name = match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(long)) => format!("-{short}, --{long}{value}"),
        (Some(short), None) => format!("-{short}{value}"),
        (None, Some(long)) => format!("--{long}{value}"),
        (None, None) if argument.is_required_set() => value.trim_start().to_owned(),
        (None, None) => format!("[{}]", value.trim_start()),
    };
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.map(ToString::to_string).unwrap_or_default();
    let mut meaning = Vec::from_iter(help.split("\n\n").map(format_sentence)).join(" ");
    if argument.is_required_set() && !argument.is_positional() {
        meaning += " Required.";
    }
    let mut add = |label: &str, items: Vec<String>| {
        if !items.is_empty() {
            meaning += &format!(" {label}: `{}`.", items.join("`, `"));
        }
    };
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        add(
            "Values",
            values
                .iter()
                .map(|value| value.get_name().to_owned())
                .collect(),
        );
        let defaults = argument.get_default_values().iter();
        add(
            "Default",
            defaults
                .map(|value| value.to_string_lossy().into_owned())
                .collect(),
        );
    }
    let aliases = argument.get_visible_aliases().unwrap_or_default();
    add(
        "Also",
        aliases.iter().map(|alias| format!("--{alias}")).collect(),
    );
    let [name, meaning] = [name, meaning].map(|cell| cell.replace('|', "\\|"));
    format!("| `{name}` | {meaning} |\n")
}

fn render_reference() -> String {
    let mut page = Page::default();
    let empty = || Command::new("shared");
    for (title, options) in [
        ("Common options", ConfigAndOutput::augment_args(empty())),
        (
            "Admin listener options",
            AdminOptions::augment_args(empty()),
        ),
        ("Image API options", ServerOptions::augment_args(empty())),
    ] {
        page.add_heading(2, title);
        page.add_argument_table(title, &options);
    }
    // Do not call `build` on the command tree, so that a global option appears only on the group that defines it.
    for (name, command) in list_all_commands("glimpse", &Cli::command()) {
        page.add_command(&name, command);
    }
    format!("{INTRODUCTION}{}", page.text)
}

#[test]
fn command_reference_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
    let wanted = render_reference();
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, &wanted).unwrap();
    }
    let is_current = std::fs::read_to_string(path).unwrap() == wanted;
    assert!(
        is_current,
        "docs/reference/commands.md is stale: run `UPDATE_REFERENCE=1 cargo test -p glimpse-node reference`"
    );
}
