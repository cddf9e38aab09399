//! Reads the text files that people write: configuration, passwords, PEM, JSON and YAML.
//!
//! Editors add a byte-order mark or CRLF line ends, and PowerShell writes UTF-16. Such files are decoded to the same
//! text as plain UTF-8 with LF line ends. [`ini`] and [`yaml`] parse the configuration files of OpenStack services, and
//! [`terminal`] escapes text for output.

pub mod configparser;
pub mod ini;
pub mod messages;
pub mod terminal;
pub mod yaml;

use std::{
    fs::File,
    io::{self, ErrorKind, Read as _},
    path::Path,
};

use encoding_rs::UTF_8;

/// The size limit of [`read`], in bytes.
pub const MAX_BYTES: u64 = 4 << 20;

/// Reads and decodes a text file of at most [`MAX_BYTES`]. The error does not name the file. Does blocking I/O.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_at_most(path, MAX_BYTES)
}

/// Reads and [`decode`]s a text file of at most `max_bytes`. The error does not name the file. Does blocking I/O.
pub fn read_at_most(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<String> {
    decode(&read_file_within_limit(path.as_ref(), max_bytes)?)
}

/// Reads a PEM file as text. Invalid UTF-8 is replaced, because the text around a PEM block may be in any encoding.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = read_file_within_limit(path.as_ref(), MAX_BYTES)?;
    Ok(UTF_8.decode(&bytes).0.replace("\r\n", "\n"))
}

fn read_file_within_limit(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(max_bytes.saturating_add(1));
    if file.read_to_end(&mut bytes)? as u64 > max_bytes {
        let message = format!("the file is larger than {max_bytes} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, to text without the mark and with LF line ends. The error never
/// quotes the bytes, because they may be a password.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text.replace("\r\n", "\n"));
    }
    let valid = text
        .chars()
        .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
    let line = 1 + valid.filter(|c| *c == '\n').count();
    let message = format!(
        "line {line} is not valid {}: save the file as UTF-8",
        encoding.name()
    );
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_supported_encodings_decode_identically() {
        let saved = "\u{feff}a = \"é\"\r\nb\r\n";
        let utf16 =
            |bytes: fn(u16) -> [u8; 2]| Vec::from_iter(saved.encode_utf16().flat_map(bytes));
        for bytes in [
            saved.into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), "a = \"é\"\nb\n");
        }
    }

    #[test]
    fn invalid_encoding_error_names_line() {
        let error = decode(b"a\nsecr\xe9t").unwrap_err().to_string();
        assert_eq!(error, "line 2 is not valid UTF-8: save the file as UTF-8");
        decode(b"\xff\xfea").unwrap_err();
    }

    #[test]
    fn endless_file_is_rejected() {
        assert_eq!(
            read("/dev/zero").unwrap_err().kind(),
            ErrorKind::FileTooLarge
        );
    }
}
