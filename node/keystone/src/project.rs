//! Tells a project's ID from its name without asking Keystone.

/// The number of hexadecimal digits from which a project is taken as an ID. Keystone's IDs have up to 64 characters.
const MIN_ID_DIGITS: usize = 32;

/// Returns true if `project` has the form of the IDs that Keystone generates, with or without the dashes of a UUID.
pub fn looks_like_id(project: &str) -> bool {
    let digits = project.replace('-', "");
    digits.len() >= MIN_ID_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}
