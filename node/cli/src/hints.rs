//! Completes the commands that a message suggests, so that they select the same node when they are pasted.

/// The suggested commands that must run with the same configuration as this process.
const LOCAL_COMMANDS: &[&str] = &[
    "glimpse clock reset",
    "glimpse cluster drain",
    "glimpse cluster remove",
    "glimpse cluster snapshot",
    "glimpse doctor",
    "glimpse edge leave",
    "glimpse hold",
    "glimpse registry check",
    "glimpse registry migrate",
    "glimpse reload",
    "glimpse restore",
    "glimpse store",
    "glimpse worker",
];

/// Adds this process's `--config`, if it has one, to each such command that is in backticks or is the whole text.
pub fn with_config(text: &str) -> String {
    let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    match find_config_argument(arguments.skip(1)) {
        Some(file) => add_config(text, &file),
        None => text.to_owned(),
    }
}

/// Each subcommand declares `--config` in its own type, so the parsed arguments have no common place for it.
fn find_config_argument(mut arguments: impl Iterator<Item = String>) -> Option<String> {
    loop {
        let argument = arguments.next().filter(|argument| argument != "--")?;
        if argument == "--config" || argument == "-c" {
            return arguments.next();
        }
        for prefix in ["--config=", "-c=", "-c"] {
            if let Some(file) = argument.strip_prefix(prefix) {
                return Some(file.to_owned());
            }
        }
    }
}

fn add_config(text: &str, file: &str) -> String {
    let is_plain = file
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    let option = if is_plain {
        format!(" --config {file}")
    } else {
        format!(" --config '{}'", file.replace('\'', r"'\''"))
    };

    let mut parts = Vec::from_iter(text.split('`').map(str::to_owned));
    for part in &mut parts {
        if LOCAL_COMMANDS.iter().any(|local| part.starts_with(*local)) {
            part.push_str(&option);
        }
    }
    parts.join("`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_argument_is_found_in_every_spelling() {
        let find = |line: &str| find_config_argument(line.split(' ').map(str::to_owned));
        for option in ["--config a", "--config=a", "-c a", "-c=a", "-ca"] {
            assert_eq!(find(&format!("restore --confirm {option}")).unwrap(), "a");
        }
        assert_eq!(find("restore --confirm -- -ca"), None);
    }

    #[test]
    fn only_local_commands_get_the_quoted_file() {
        assert_eq!(
            add_config("run `glimpse reload` or `glimpse cluster token`", "it's"),
            r"run `glimpse reload --config 'it'\''s'` or `glimpse cluster token`"
        );
        assert_eq!(
            add_config("see `glimpse doctor node`", "a.toml"),
            "see `glimpse doctor node --config a.toml`"
        );
    }
}
