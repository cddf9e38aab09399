//! The `ADMIN_TOKEN` file, which holds the secret that the admin listener requires for every `POST` and for
//! tenants' data in the web console.
//!
//! The token is 32 random bytes in hexadecimal. Nothing else depends on its value, so a node replaces a missing or
//! damaged file when it starts.

use std::{
    fmt,
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Read},
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::Path,
};

use rustix::fs::OFlags;

use super::{
    error::{DataDirError, path_error},
    files::replace,
};

/// The name of the token's file in the data directory.
pub const FILE_NAME: &str = "ADMIN_TOKEN";

/// The request header in which a client sends a random value, to get an [`AdminToken::proof`] with the 401 response.
pub const CHALLENGE_HEADER: &str = "glimpse-challenge";

/// The number of bytes that are read from a token file.
const MAX_FILE_BYTES: u64 = 256;

/// The admin listener's credential. Tokens are compared in constant time, as `blake3::Hash` guarantees.
#[derive(Clone, PartialEq, Eq)]
pub struct AdminToken(blake3::Hash);

impl fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdminToken(..)")
    }
}

impl AdminToken {
    /// Parses 64 hexadecimal digits, ignoring the white space around them.
    pub fn parse(text: &[u8]) -> Option<Self> {
        blake3::Hash::from_hex(text.trim_ascii()).ok().map(Self)
    }

    /// Reads the token of the data directory at `root`, which this process must have open. Creates a new token if the
    /// file is missing or damaged.
    pub fn read_or_create(root: &Path) -> Result<Self, DataDirError> {
        let path = root.join(FILE_NAME);
        match Self::read_regular_file(&path) {
            Err(cause) if cause.kind() == ErrorKind::NotFound => {}
            Err(cause) if cause.kind() == ErrorKind::InvalidData => {
                tracing::warn!(path = %path.display(), %cause, "replacing the damaged admin token");
            }
            result => return result.map_err(path_error(&path)),
        }
        let token = Self(blake3::Hash::from_bytes(rand::random()));
        replace(root, FILE_NAME, &format!("{}\n", token.expose()))?;
        Ok(token)
    }

    /// Reads a token from a path that may be untrusted. It refuses links, devices and pipes, and so never waits for
    /// another process.
    pub fn read_regular_file(path: &Path) -> io::Result<Self> {
        if !fs::symlink_metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        // The flags matter if the file is replaced after the check.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
        Self::read(file?)
    }

    /// Reads a token from an open file. Fails with `InvalidData` if the file holds anything else.
    pub fn read(file: impl Read) -> io::Result<Self> {
        let mut text = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut text)?;
        let cause = "it does not hold 64 hexadecimal digits";
        Self::parse(&text).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, cause))
    }

    /// Returns the secret, as it is sent after `Bearer`.
    pub fn expose(&self) -> String {
        self.0.to_hex().to_string()
    }

    /// Returns a value that shows that the listener at `listen` has this token, without revealing the token. It covers
    /// the address so that another server cannot pass on the listener's proof as its own.
    pub fn proof(&self, challenge: &[u8], listen: SocketAddr) -> String {
        let mut hasher = blake3::Hasher::new_keyed(self.0.as_bytes());
        hasher.update(format!("{listen}\n").as_bytes());
        hasher.update(challenge);
        hasher.finalize().to_hex().to_string()
    }
}

/// Describes a failure to read the token at `path`. If permission was denied, it also names the user who has it.
pub fn describe_read_error(path: &Path, cause: &io::Error) -> String {
    let user = format_user_name_and_uid(rustix::process::geteuid().as_raw());
    let mut message = format!(
        "{user} cannot read the admin token {}: {cause}",
        path.display()
    );
    // The file's owner is hidden if its directory is closed, so use the nearest directory that is visible.
    if cause.kind() == ErrorKind::PermissionDenied
        && let Some(found) = path.ancestors().find_map(|path| fs::metadata(path).ok())
    {
        message += &format!(
            ". Run this command as {}",
            format_user_name_and_uid(found.uid())
        );
    }
    message
}

fn format_user_name_and_uid(uid: u32) -> String {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let uid = uid.to_string();
    let entry = users
        .lines()
        .find(|line| line.split(':').nth(2) == Some(uid.as_str()));
    match entry.and_then(|line| line.split_once(':')) {
        Some((name, _)) => format!("user {name} (uid {uid})"),
        None => format!("uid {uid}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_error_names_file_owner() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join(FILE_NAME);
        let message = describe_read_error(&path, &ErrorKind::PermissionDenied.into());
        let owner = format_user_name_and_uid(temp.path().metadata().unwrap().uid());
        assert!(message.contains(path.to_str().unwrap()), "{message}");
        assert!(
            message.ends_with(&format!("Run this command as {owner}")),
            "{message}"
        );
    }

    #[test]
    fn admin_token_must_be_regular_file() {
        let temp = tempfile::tempdir().unwrap();
        let token = AdminToken::read_or_create(temp.path()).unwrap();
        let (path, link) = (temp.path().join(FILE_NAME), temp.path().join("link"));
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert_eq!(AdminToken::read_regular_file(&path).unwrap(), token);
        assert!(AdminToken::read_regular_file(&link).is_err());
        assert!(AdminToken::read_regular_file(temp.path()).is_err());
    }
}
