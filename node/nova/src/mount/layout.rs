//! The paths that the edge and the mount share, all below `.glimpse` in Nova's instances directory. There they are on
//! the same file system as Nova's image cache, and visible inside Nova's containers.
//!
//! Nova's user can put anything there, and both processes may run as root. They therefore open these paths with
//! [`Layout::open`], which follows no symbolic link.

use std::{
    fmt,
    fs::{self, File, FileTimes},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    str::FromStr,
};

use glimpse_base::ImageId;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::mount::chunk_map::read_boot_id;

pub(crate) const ROOT: &str = ".glimpse";
pub(crate) const VIEW: &str = "view";
/// The view shows an image's data under its name with this suffix, and under the name itself a link to that file.
pub(crate) const VIEW_FILE_SUFFIX: &str = ".img";
/// The extended attribute that the view's directory has while the mount has a standby.
pub(crate) const STANDBY_ATTRIBUTE: &str = "user.glimpse.standby";
/// The extended attribute with the boot ID that the mount sees.
pub(crate) const BOOT_ID_ATTRIBUTE: &str = "user.glimpse.boot_id";
/// The extended attribute with one line for each instance whose guest has a file of a mount that has died.
pub(crate) const LOST_GUESTS_ATTRIBUTE: &str = "user.glimpse.lost_guests";
/// The largest extended attribute that Linux allows.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;
const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;

/// The file name of a lazy image: `<image id>.<16 hex digits of the data tag>`. One name always means the same data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageName {
    /// The image's ID.
    pub id: ImageId,
    /// The first bytes of the digest that identifies the image's data.
    pub tag: [u8; 8],
}

impl ImageName {
    /// Returns the name for an image and the digest that identifies its data.
    pub fn new(id: ImageId, data_tag: &[u8; 32]) -> Self {
        let tag = std::array::from_fn(|at| data_tag[at]);
        Self { id, tag }
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.id, hex::encode(self.tag))
    }
}

/// The error for text that is not an [`ImageName`].
#[derive(Debug, thiserror::Error)]
#[error("not the file name of a lazy image")]
pub struct InvalidImageName;

impl FromStr for ImageName {
    type Err = InvalidImageName;

    /// Accepts only the spelling that `Display` produces.
    fn from_str(text: &str) -> Result<Self, InvalidImageName> {
        let (id, digits) = text.split_once('.').ok_or(InvalidImageName)?;
        let id = id.parse().map_err(|_| InvalidImageName)?;
        let mut tag = [0; 8];
        hex::decode_to_slice(digits, &mut tag).map_err(|_| InvalidImageName)?;
        let name = Self { id, tag };
        (name.to_string() == text)
            .then_some(name)
            .ok_or(InvalidImageName)
    }
}

/// Sets the times of a file of the layout, unless it has a second name. Nova's user could have put a hard link to any
/// other file there.
pub(super) fn set_times_unless_linked(file: &File, times: FileTimes) -> io::Result<()> {
    match file.metadata()?.nlink() {
        1 => file.set_times(times),
        _ => Ok(()),
    }
}

/// The shared paths for one instances directory.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Returns the layout below Nova's `instances_path`. It creates nothing.
    pub fn new(instances_path: &Path) -> Self {
        let root = instances_path.join(ROOT);
        Self { root }
    }

    /// Returns the directory that holds everything else.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the empty file with which `glimpse edge leave` ends all offers.
    pub(crate) fn leave_marker(&self) -> PathBuf {
        self.root.join("left")
    }

    /// Returns the directory of the backing files and chunk maps.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the path of the sparse file that holds an image's data.
    pub fn backing_file(&self, name: ImageName) -> PathBuf {
        self.images().join(name.to_string())
    }

    /// Returns the path of an image's chunk map.
    pub fn chunk_map(&self, name: ImageName) -> PathBuf {
        self.images().join(format!("{name}.map"))
    }

    /// Returns the path of an image's block map.
    pub(crate) fn block_map(&self, name: ImageName) -> PathBuf {
        self.images().join(format!("{name}.blocks"))
    }

    /// Returns the mount point.
    pub fn view(&self) -> PathBuf {
        self.root.join(VIEW)
    }

    /// Returns the path of the Unix socket on which the edge answers the mount.
    pub fn socket(&self) -> PathBuf {
        self.root.join("edge.sock")
    }

    /// Returns the path of the Unix socket for lookups. It is no longer than the other, because such paths are limited.
    pub(crate) fn lookup_socket(&self) -> PathBuf {
        self.root.join("look.sock")
    }

    /// Opens one of the layout's paths. Fails if it leads through a symbolic link, also if `.glimpse` itself is one. A
    /// new file is private. With `OFlags::PATH`, a link at the end of the path is opened itself.
    pub fn open(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let below_root = path.strip_prefix(&self.root).map_err(io::Error::other)?;
        // Without `NONBLOCK`, opening a named pipe would wait for a writer.
        let always = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let directory = always | OFlags::PATH | OFlags::DIRECTORY;
        let mut opened = rustix::fs::open(&self.root, directory, Mode::empty())?;
        let mut names = below_root.iter().peekable();
        while let Some(name) = names.next() {
            let flags = names.peek().map_or(always | flags, |_| directory);
            opened = rustix::fs::openat(&opened, name, flags, Mode::RUSR | Mode::WUSR)?;
        }
        Ok(opened.into())
    }

    /// Returns true if a running process serves the view. This call blocks until that process answers.
    pub(crate) fn is_view_mounted(&self) -> bool {
        is_fuse_mount(&self.view()).unwrap_or(false)
    }

    /// Returns true if the view's open files would survive the death of the mount. This call blocks until it answers.
    pub(crate) fn has_standby(&self) -> bool {
        read_attribute(&self.view(), STANDBY_ATTRIBUTE).is_some()
    }

    /// Returns true if the mount sees another boot ID than this process, and so takes its chunk maps for stale. This
    /// call blocks until the mount answers.
    pub(crate) fn has_other_boot_id(&self) -> bool {
        read_attribute(&self.view(), BOOT_ID_ATTRIBUTE)
            .is_some_and(|theirs| read_boot_id().is_ok_and(|own| own != theirs.as_bytes()))
    }

    /// Returns the instances whose guests have a file of a mount that has died. This call blocks until the mount answers.
    pub(crate) fn lost_guests(&self) -> Vec<String> {
        let names = read_attribute(&self.view(), LOST_GUESTS_ATTRIBUTE).unwrap_or_default();
        names.lines().map(str::to_owned).collect()
    }

    /// Returns the path without links under which the running mount would show an image. This call blocks until the
    /// mount answers.
    pub(crate) fn sample_view_file(&self) -> io::Result<PathBuf> {
        let view = self.view().canonicalize()?;
        let link = view.join(ImageName::new(ImageId([0; 16]), &[0; 32]).to_string());
        // A mount of release 0.3.0 has the file in place of the link.
        Ok(fs::read_link(&link).map_or(link, |target| view.join(target)))
    }
}

/// Returns an extended attribute that is text.
pub(crate) fn read_attribute(path: &Path, name: &str) -> Option<String> {
    let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
    let length = rustix::fs::getxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    String::from_utf8(value).ok()
}

/// Returns the target for a symbolic link in a directory directly below the instances directory, such as `_base`.
pub(crate) fn link_target(name: ImageName) -> PathBuf {
    format!("../{ROOT}/{VIEW}/{name}").into()
}

/// Returns the image that a symbolic link points to, if [`link_target`] made its target.
pub(crate) fn linked_image(target: &Path) -> Option<ImageName> {
    let name = target.file_name()?.to_str()?.parse().ok()?;
    (link_target(name) == target).then_some(name)
}

/// Returns true if a FUSE file system is mounted at `path`. Fails with `NotConnected` if its process has died.
pub(crate) fn is_fuse_mount(path: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statfs(path)?.f_type == FUSE_SUPER_MAGIC
        && fs::metadata(path)?.dev() != fs::metadata(path.join(".."))?.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "0a1b2c3d-0000-4000-8000-00000000000f.00112233445566ff";

    #[test]
    fn only_canonical_image_file_names_parse() {
        assert_eq!(NAME.parse::<ImageName>().unwrap().to_string(), NAME);
        let upper = NAME.to_uppercase();
        let map = format!("{NAME}.map");
        for other in [upper.as_str(), map.as_str(), &NAME[..51], "..", ""] {
            assert!(other.parse::<ImageName>().is_err(), "{other}");
        }
    }

    #[test]
    fn only_symlinks_into_mount_identify_images() {
        let name = NAME.parse().unwrap();
        assert_eq!(linked_image(&link_target(name)), Some(name));
        assert_eq!(linked_image(&Path::new("../other").join(NAME)), None);
    }
}
