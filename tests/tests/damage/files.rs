//! Copies the files of a stopped node and damages them in various ways.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use glimpse_tests::{Node, Random};

/// The subdirectories of a node's directory that hold its state.
const ROOTS: [&str; 2] = ["data", "images"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Flip,
    Cut,
    Remove,
}

impl Action {
    pub const ALL: [Self; 3] = [Self::Flip, Self::Cut, Self::Remove];
}

#[derive(Debug)]
pub struct Damage {
    /// The file to damage, relative to the node's directory.
    pub file: PathBuf,
    action: Action,
    offset: usize,
    bit: usize,
}

impl Damage {
    pub fn flip(file: &Path, offset: usize, random: &mut Random) -> Self {
        Self {
            file: file.to_owned(),
            action: Action::Flip,
            offset,
            bit: random.below(8),
        }
    }

    pub fn file_name(&self) -> &str {
        self.file.file_name().unwrap().to_str().unwrap()
    }

    /// Returns whether `message` names the damaged file. A wildcard is accepted for a log segment, because a node that
    /// has lost its only segment cannot know its number.
    pub fn is_named_in(&self, message: &str) -> bool {
        message.contains(self.file_name())
            || self.file_name().ends_with(".log") && message.contains("log/*.log are missing")
    }

    pub fn apply(&self, node: &Node) {
        let path = node.folder().join(&self.file);
        let mut content = fs::read(&path).unwrap();
        match self.action {
            Action::Remove => return fs::remove_file(path).unwrap(),
            Action::Cut => content.truncate(self.offset),
            Action::Flip if content.is_empty() => content.push(1 << self.bit),
            Action::Flip => content[self.offset] ^= 1 << self.bit,
        }
        fs::write(path, content).unwrap();
    }
}

/// A copy of a node's state in memory.
#[derive(Default)]
pub struct Files {
    directories: Vec<PathBuf>,
    contents: BTreeMap<PathBuf, Vec<u8>>,
}

/// Returns the path with each long hexadecimal name, such as an id or a segment number, replaced by `*`.
fn file_kind(path: &Path) -> PathBuf {
    let general = |part: &std::ffi::OsStr| {
        let part = part.to_str().unwrap();
        let (stem, _) = part.split_once('.').unwrap_or((part, ""));
        let is_number = stem.len() >= 2 && stem.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
        if is_number {
            part.replacen(stem, "*", 1)
        } else {
            part.to_owned()
        }
    };
    path.iter().map(general).collect()
}

impl Files {
    pub fn read(node: &Node) -> Self {
        let mut files = Self::default();
        let mut left = ROOTS.map(PathBuf::from).to_vec();
        while let Some(relative) = left.pop() {
            let path = node.folder().join(&relative);
            if path.is_dir() {
                left.extend(
                    fs::read_dir(path)
                        .unwrap()
                        .map(|entry| relative.join(entry.unwrap().file_name())),
                );
                files.directories.push(relative);
            } else if path.is_file() {
                files.contents.insert(relative, fs::read(path).unwrap());
            }
        }
        files
    }

    /// Replaces the node's state with this copy, and empties `node.log`.
    pub fn restore(&self, node: &Node) {
        let folder = node.folder();
        for root in ROOTS {
            fs::remove_dir_all(folder.join(root)).unwrap();
        }
        for directory in &self.directories {
            fs::create_dir_all(folder.join(directory)).unwrap();
        }
        for (path, content) in &self.contents {
            fs::write(folder.join(path), content).unwrap();
        }
        fs::write(folder.join("node.log"), "").unwrap();
    }

    pub fn kinds(&self) -> Vec<PathBuf> {
        Vec::from_iter(BTreeSet::from_iter(
            self.contents.keys().map(|path| file_kind(path)),
        ))
    }

    /// Picks a file of the given kind and an offset in it. Three times out of four, it looks for an offset that holds
    /// data rather than preallocated zeros.
    pub fn choose(&self, kind: &Path, action: Action, random: &mut Random) -> Damage {
        let of_kind = Vec::from_iter(
            self.contents
                .iter()
                .filter(|(path, _)| file_kind(path) == kind),
        );
        let (file, content) = *random.pick(&of_kind);
        let mut offset = random.below(content.len().max(1));
        if !random.one_in(4) {
            let offsets =
                std::iter::repeat_with(|| random.below(content.len().max(1))).take(100_000);
            offset = { offsets }
                .find(|at| content.get(*at).is_some_and(|byte| *byte != 0))
                .unwrap_or(offset);
        }
        Damage {
            action,
            ..Damage::flip(file, offset, random)
        }
    }

    /// Returns the path of the last log segment and the byte range of its last frame.
    pub fn last_frame(&self) -> (PathBuf, Range<usize>) {
        const HEADER_BYTES: usize = 40;
        let mut files = self.contents.iter();
        let (path, content) = files
            .rfind(|(path, _)| file_kind(path) == Path::new("data/registry/log/*.log"))
            .unwrap();
        let mut frame = 0..0;
        let mut at = 0;
        while content[at..].starts_with(b"GLOG") {
            let length = u32::from_le_bytes(content[at + 24..at + 28].try_into().unwrap());
            frame = at..at + HEADER_BYTES + length as usize;
            at = frame.end.next_multiple_of(512);
        }
        assert!(!frame.is_empty());
        (path.clone(), frame)
    }
}
