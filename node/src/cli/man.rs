//! Generates the manual pages from the argument definitions, and adds sections that those cannot express, such as exit
//! codes and signals.

use std::{io, path::Path};

use clap::{Arg, Command, CommandFactory as _};
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};
use glimpse_base::whole_file::{self, IfExists, ORDINARY};

use super::Cli;

/// A manual section: its heading, and a list of terms with their descriptions.
type Section = (&'static str, &'static [(&'static str, &'static str)]);

const EXIT_STATUS: Section = (
    "EXIT STATUS",
    &[
        ("0", "Success. For serve: the node shut down cleanly."),
        (
            "1",
            "Runtime failure. For serve: the node could not start or shut down cleanly. For status: the node is \
             not ready or does not respond. For store check: a step failed. For doctor: a check found a problem \
             or could not run.",
        ),
        ("2", "The configuration or the command line is invalid."),
        (
            "3",
            "For config from-glance: an option that affects the node's behaviour could not be converted.",
        ),
    ],
);

const ENVIRONMENT: Section = (
    "ENVIRONMENT",
    &[
        ("GLIMPSE_CONFIG", "The default for --config."),
        (
            "GLIMPSE_SECTION__KEY",
            "Overrides a configuration key: GLIMPSE_API__LISTEN overrides listen in [api]. Write a list as \"a,b\" or \
         as a TOML array, and a table as a TOML inline table. A variable with this prefix that matches no key is \
         an error. check and serve report the overridden keys.",
        ),
    ],
);

const FILES: Section = (
    "FILES",
    &[
        (
            "FILE",
            "The configuration file, in TOML, as given by --config. configuration.md, which comes with Glimpse, \
             describes every key and its default.",
        ),
        (
            "/etc/glimpse/glimpse.toml, /etc/glimpse/edge.toml",
            "Used by a command that needs a node, if no file or key is given and the built-in settings lead to none.",
        ),
        (
            "./glimpse-data",
            "The registry, the cache and the default file store, unless node.data_dir or stores.path names another \
             directory. Only one process can use it at a time.",
        ),
    ],
);

const CLOUD: Section = (
    "CLOUD",
    &[
        (
            "clouds.yaml, secure.yaml",
            "Named clouds and their secrets. Glimpse uses the first file that it finds in the current directory, \
             in the openstack directory under $XDG_CONFIG_HOME, ~/.config or /etc/xdg, or in /etc/openstack. \
             OS_CLIENT_CONFIG_FILE and OS_CLIENT_SECURE_FILE select other files.",
        ),
        (
            "OS_CLOUD, OS_REGION_NAME",
            "The defaults for --os-cloud and --os-region-name.",
        ),
        (
            "OS_AUTH_URL, OS_USERNAME, OS_PASSWORD, OS_PROJECT_NAME, ...",
            "Define a cloud, or supply the settings that a named cloud omits. OS_AUTH_TYPE is password, \
             v3applicationcredential, token or none (with OS_ENDPOINT).",
        ),
        (
            "http_proxy, https_proxy, all_proxy, no_proxy",
            "Select an HTTP proxy for Keystone and the Image API, as for the openstack client.",
        ),
    ],
);

const SIGNALS: Section = (
    "SIGNALS",
    &[
        (
            "SIGTERM, SIGINT",
            "Shut down gracefully: accept no new connections, and give running transfers limits.drain_timeout to \
             finish. Uploads that make progress get limits.upload_shutdown_timeout. A second signal exits immediately \
             with status 1. Acknowledged writes are kept.",
        ),
        (
            "SIGHUP",
            "Reload the configuration. The log lists the changed keys that need a restart. An invalid \
             configuration changes nothing. `glimpse reload` does the same and prints the result.",
        ),
        (
            "SIGKILL",
            "Loses no acknowledged write. Unfinished writes are cleaned up after the next start.",
        ),
    ],
);

/// Writes a page for every command into a directory, and returns the file names.
pub(super) fn write_manual_pages(directory: &Path) -> io::Result<Vec<String>> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    let mut all: Vec<&Command> = vec![&command];
    let mut at = 0;
    while let Some(command) = all.get(at).copied() {
        all.extend(command.get_subcommands());
        at += 1;
    }
    let mut pages = Vec::new();
    for command in all {
        let name = command.get_display_name().unwrap_or(command.get_name());
        let name = format!("{name}.1");
        whole_file::write(
            &directory.join(&name),
            ORDINARY,
            IfExists::Replace,
            |file| render_manual_page(command, file),
        )?;
        pages.push(name);
    }
    Ok(pages)
}

fn render_manual_page(command: &Command, out: &mut impl io::Write) -> io::Result<()> {
    let usage = format_command_synopsis(command);
    // clap_mangen would reflow the examples into one paragraph, so they get their own section below.
    let without_examples = command.clone().after_help(None::<&'static str>);
    Man::new(without_examples.override_usage(usage))
        .source(concat!("glimpse ", env!("CARGO_PKG_VERSION")))
        .manual("Glimpse")
        .render(out)?;

    let name = command.get_display_name().unwrap_or_default();
    let uses_cloud = [
        "image",
        "catalog",
        "task",
        "metadefs",
        "mount",
        "replicate",
        "edge-prefetch",
        "edge-bootset-pin",
    ]
    .iter()
    .any(|part| name.starts_with(&format!("glimpse-{part}")));
    let sections: &[Section] = match command.get_name() {
        _ if uses_cloud => &[EXIT_STATUS, CLOUD],
        _ if name.starts_with("glimpse-worker") => &[EXIT_STATUS, ENVIRONMENT, FILES],
        "glimpse" | "serve" | "up" => &[EXIT_STATUS, ENVIRONMENT, FILES, SIGNALS],
        "check" | "doctor" | "status" | "reload" | "list" | "explain" | "store" | "stat" => {
            &[EXIT_STATUS, ENVIRONMENT, FILES]
        }
        _ => &[EXIT_STATUS],
    };

    let mut text = Roff::new();
    text.control("SH", ["EXAMPLES"]);
    text.control("nf", []);
    for line in help_example_lines(command) {
        text.text([roman(line)]);
    }
    text.control("fi", []);

    for (name, entries) in sections {
        text.control("SH", [*name]);
        for (term, meaning) in *entries {
            text.control("TP", []);
            text.text([bold(*term)]);
            text.text([roman(*meaning)]);
        }
    }
    text.to_writer(out)
}

/// Returns the lines of the examples at the end of a command's help, without their heading and indentation.
pub(super) fn help_example_lines(command: &Command) -> Vec<String> {
    let help = command.get_after_help().map(ToString::to_string);
    let help = help.unwrap_or_default();
    let lines = help.lines().map(str::trim);
    lines
        .filter(|line| !matches!(*line, "" | "Example:" | "Examples:"))
        .map(str::to_owned)
        .collect()
}

/// Builds the synopsis line of a command, with its options and their value names.
fn format_command_synopsis(command: &Command) -> String {
    let mut usage = command
        .get_bin_name()
        .unwrap_or(command.get_name())
        .to_owned();
    for argument in command.get_arguments() {
        let value = argument_value_placeholder(argument);
        usage.push_str(&match (argument.get_short(), argument.get_long()) {
            (Some(short), Some(long)) => format!(" [-{short}|--{long}{value}]"),
            (Some(short), None) => format!(" [-{short}{value}]"),
            (None, Some(long)) => format!(" [--{long}{value}]"),
            (None, None) => value,
        });
    }
    if command.has_subcommands() {
        usage.push_str(" [COMMAND]");
    }
    usage
}

/// Returns an argument's value placeholder with a leading space, such as ` FILE`, or an empty string if it takes no
/// value.
pub(super) fn argument_value_placeholder(argument: &Arg) -> String {
    if !argument.get_action().takes_values() {
        return String::new();
    }
    let names = argument.get_value_names().unwrap_or_default();
    names.iter().map(|name| format!(" {name}")).collect()
}
