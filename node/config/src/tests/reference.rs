//! Generates `docs/reference/configuration.md` from `ops/glimpse.example.toml`, and fails if the page is stale.

use std::mem::take;

use toml::Table;

use super::EXAMPLE;
use crate::{NbdConfig, NovaRule, Placement, SiteConfig, WebhookConfig, is_live};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/configuration.md"
);

const UPDATE: &str = "UPDATE_REFERENCE=1 cargo test -p glimpse-config reference";

const INTRODUCTION: &str = "\
# Configuration keys

This page lists every key with its default. A key with \"yes\" under Reloads takes effect on `glimpse reload`; the
others need a restart. An edge reloads only [some keys](../edge.md#reload) outside `[edge]`.
[configure.md](../configure.md) explains values, environment variables and old key names.

The page is generated from [glimpse.example.toml](../../ops/glimpse.example.toml). To change it, edit that file and run
";

struct Section {
    /// The header as written, such as `[api]` or `[[stores]]`.
    header: String,
    description: String,
    /// Whether the example shows the section only in comments.
    is_commented: bool,
    keys: Vec<Key>,
}

struct Key {
    name: String,
    default: String,
    description: String,
}

impl Section {
    fn name(&self) -> &str {
        self.header.trim_matches(['[', ']'])
    }
}

fn is_name(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    !text.is_empty() && text.chars().all(is_plain)
}

/// Parses `name = value`. A trailing comment becomes the description.
fn parse_key(text: &str) -> Option<Key> {
    // A `#` may also be inside a string, so the comment starts at the first one that follows a complete value.
    let ends = text.match_indices('#').map(|(at, _)| at);
    ends.chain([text.len()]).find_map(|end| {
        let (pair, comment) = text.split_at(end);
        let (name, value) = pair.parse::<Table>().ok()?.into_iter().next()?;
        Some(Key {
            name,
            default: value.to_string(),
            description: comment.trim_start_matches('#').trim().to_owned(),
        })
    })
}

/// Splits a file into sections. A comment describes the header or key directly below it.
fn parse(file: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let mut comments: Vec<String> = Vec::new();
    let mut unfinished = String::new();
    for line in file.lines() {
        let is_comment = line.starts_with('#');
        let text = line.strip_prefix('#').unwrap_or(line).trim();
        let is_header = text.starts_with(if is_comment { "[[" } else { "[" })
            && text.ends_with(']')
            && is_name(text.trim_matches(['[', ']']));
        if line.is_empty() {
            comments.clear();
            continue;
        }
        if is_header {
            sections.push(Section {
                header: text.to_owned(),
                description: take(&mut comments).join(" "),
                is_commented: is_comment,
                keys: Vec::new(),
            });
            continue;
        }
        let key = if !is_comment {
            // A list may span several lines.
            unfinished += &format!("{text}\n");
            parse_key(&unfinished)
        } else if sections.last().is_some_and(|last| last.is_commented) && text.contains(" = ") {
            parse_key(text)
        } else {
            None
        };
        if let Some(mut key) = key {
            unfinished.clear();
            comments.push(take(&mut key.description));
            key.description = take(&mut comments).join(" ").trim().to_owned();
            sections.last_mut().unwrap().keys.push(key);
        } else if is_comment {
            comments.push(text.trim_start_matches('#').trim().to_owned());
        }
    }
    assert!(unfinished.is_empty(), "cannot parse {unfinished}");
    sections
}

/// Turns each `docs/NAME.md` into a link.
fn link_pages(text: &str) -> String {
    let mut parts = text.split("docs/");
    let mut linked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        linked += &match part.split_once(".md").filter(|(page, _)| is_name(page)) {
            Some((page, rest)) => format!("[{page}.md](../{page}.md){rest}"),
            None => format!("docs/{part}"),
        };
    }
    linked
}

/// Converts a comment to Markdown that fits in a table cell. Code spans are kept.
fn markdown(comment: &str) -> String {
    let parts = comment
        .split('`')
        .enumerate()
        .map(|(index, part)| match index % 2 {
            0 => link_pages(&part.replace('*', "\\*").replace('<', "\\<")),
            _ => part.to_owned(),
        });
    Vec::from_iter(parts).join("`").replace('|', "\\|")
}

fn render(sections: &[Section]) -> String {
    let mut page = format!("{INTRODUCTION}`{UPDATE}`.\n");
    for section in sections {
        page += &format!("\n## `{}`\n", section.header);
        if !section.description.is_empty() {
            page += &format!("\n{}\n", markdown(&section.description));
        }
        if section.is_commented {
            page += "\nThis list is empty by default. The table shows an example entry.\n";
        }
        if !section.keys.is_empty() {
            page += "\n| Key | Default | Description | Reloads |\n| --- | --- | --- | --- |\n";
        }
        for key in &section.keys {
            let (name, description) = (&key.name, markdown(&key.description));
            let default = key.default.replace('|', "\\|");
            let reloads = match is_live(&format!("{}.{name}", section.name())) {
                true => "yes",
                false => "no",
            };
            page += &format!("| `{name}` | `{default}` | {description} | {reloads} |\n");
        }
    }
    page
}

#[test]
fn the_page_matches_the_example_file() {
    let page = render(&parse(EXAMPLE));
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(PAGE).unwrap() == page;
    assert!(is_current, "{PAGE} is stale; run `{UPDATE}`");
}

#[test]
fn every_key_of_the_commented_out_lists_is_described() {
    let sections = parse(EXAMPLE);
    for (name, defaults) in [
        ("placement", Table::try_from(Placement::default())),
        ("sites", Table::try_from(SiteConfig::default())),
        (
            "notifications.webhooks",
            Table::try_from(WebhookConfig::default()),
        ),
        ("edge.nbd", Table::try_from(NbdConfig::default())),
        ("edge.nova.images", Table::try_from(NovaRule::default())),
    ] {
        let section = sections.iter().find(|it| it.name() == name).unwrap();
        let described = section
            .keys
            .iter()
            .filter(|key| !key.description.is_empty());
        let mut found = Vec::from_iter(described.map(|key| key.name.clone()));
        found.sort();
        let mut expected = Vec::from_iter(defaults.unwrap().keys().cloned());
        expected.sort();
        assert_eq!(found, expected, "{name}");
    }
}

#[test]
fn comments_above_and_after_a_key_become_its_description() {
    let file = [
        "# The heading of the file.",
        "",
        "# Logging (docs/monitoring.md).",
        "[log]",
        "# A level, or *;",
        "# `a|*` is code.",
        "level = \"a#b\"",
        "# A list.",
        "list = [",
        "  1,",
        "]",
        "",
        "# Rules.",
        "# [[placement]]",
        "# copies = 1  # How many; see #2.",
        "# # Where.",
        "# store = \"local\"",
    ];
    let page = render(&parse(&file.join("\n")));
    for expected in [
        "## `[log]`\n\nLogging ([monitoring.md](../monitoring.md)).\n",
        "| `level` | `\"a#b\"` | A level, or \\*; `a\\|*` is code. | yes |\n",
        "| `list` | `[1]` | A list. | no |\n",
        "## `[[placement]]`\n\nRules.\n",
        "| `copies` | `1` | How many; see #2. | no |\n",
        "| `store` | `\"local\"` | Where. | no |\n",
    ] {
        assert!(page.contains(expected), "{expected} is not in {page}");
    }
    assert!(!page.contains("heading"), "{page}");
}
