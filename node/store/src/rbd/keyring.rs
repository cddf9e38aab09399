//! Recognizes keys that may be too new for the installed Ceph library, which reports only a generic error for them.

use super::ffi::Pool;

/// How a key of the type `aes256k` can begin. A key is Base64 text whose first two bytes are its type, here 2 and 0.
const AES256K_PREFIXES: [&str; 4] = ["AgA", "AgB", "AgC", "AgD"];

/// Describes a failed attempt to connect. Blocks.
///
/// The error does not show whether the key was the cause: Ceph 16 stops at a key that it cannot parse, but later
/// versions try to connect without it.
pub(super) fn describe_connect_failure(pool: &Pool) -> &'static str {
    if has_aes256k_key(pool) {
        "connecting to Ceph with a key of the type aes256k, which needs librbd of Ceph 19.2.6, 20.2.4 or later"
    } else {
        "connecting to Ceph with the keyring"
    }
}

/// Looks at the keys of all users, because one key that the library cannot parse makes it reject the whole keyring.
fn has_aes256k_key(pool: &Pool) -> bool {
    let [key, key_file, keyrings] =
        [c"key", c"keyfile", c"keyring"].map(|name| pool.config_option(name).unwrap_or_default());
    let mut paths = keyrings.split([',', ';', ' ']);
    let keyring = paths.find_map(|path| glimpse_base::text::read(path).ok());
    let texts = [Some(key), glimpse_base::text::read(key_file).ok(), keyring];
    let mut words = texts
        .iter()
        .flatten()
        .flat_map(|text| text.split(['=', '"', ' ', '\t', '\n']));
    words.any(|word| {
        AES256K_PREFIXES
            .iter()
            .any(|prefix| word.starts_with(prefix))
    })
}
