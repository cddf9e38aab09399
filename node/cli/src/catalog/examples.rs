//! The packaged examples, and what they say about their keyrings.

use std::path::Path;

macro_rules! example {
    ($name:literal) => {
        (
            $name,
            include_str!(concat!("../../../../ops/catalog/", $name, ".toml")),
        )
    };
}

/// The name and text of each packaged example.
pub(super) const EXAMPLES: [(&str, &str); 13] = [
    example!("alma-9"),
    example!("alpine-3.24"),
    example!("centos-stream-9"),
    example!("cirros-0.6"),
    example!("debian-13"),
    example!("fedora-44"),
    example!("flatcar-stable"),
    example!("freebsd-15.1"),
    example!("opensuse-leap-16.0"),
    example!("rocky-9"),
    example!("talos-1.11"),
    example!("ubuntu-24.04"),
    example!("ubuntu-26.04"),
];

const KEYRING_KEY: &str = "keyring = ";

/// Returns the comment above an example's `keyring`, which says how to get it.
pub(super) fn keyring_steps(example: &str) -> Option<String> {
    let mut comment: Vec<&str> = Vec::new();
    for line in example.lines() {
        if line.starts_with(KEYRING_KEY) {
            return Some(comment.join("\n"));
        }
        match line.strip_prefix("# ") {
            Some(text) => comment.push(text),
            None => comment.clear(),
        }
    }
    None
}

/// Returns the name of the example whose keyring has the same file name.
pub(super) fn find_example_with_keyring(keyring: &Path) -> Option<&'static str> {
    for (name, example) in EXAMPLES {
        let mut lines = example.lines();
        if let Some(path) = lines.find_map(|line| line.strip_prefix(KEYRING_KEY))
            && Path::new(path.trim_matches('"')).file_name() == keyring.file_name()
        {
            return Some(name);
        }
    }
    None
}
