//! Glance's encryption of locations with `metadata_encryption_key`.
//!
//! The format is a random IV followed by AES-CBC ciphertext. The plaintext is padded with one zero byte and then
//! non-zero bytes up to the end of a block. The ciphertext is not authenticated.

use aes::{
    Aes128, Aes192, Aes256,
    cipher::{
        BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt as _, BlockModeEncrypt as _,
        KeyInit, KeyIvInit as _, block_padding::NoPadding,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE};

const BLOCK: usize = 16;

/// An AES key for Glance's encryption of locations.
#[derive(Clone)]
pub struct Cipher {
    key: Vec<u8>,
    encrypt: CipherFn,
    decrypt: CipherFn,
}

/// Encrypts or decrypts whole blocks in place. The arguments are the key, the IV and the blocks.
type CipherFn = fn(&[u8], &[u8], &mut [u8]) -> Option<()>;

fn encrypt<C: BlockCipherEncrypt + KeyInit>(key: &[u8], iv: &[u8], data: &mut [u8]) -> Option<()> {
    let mode = cbc::Encryptor::<C>::new_from_slices(key, iv);
    let length = data.len();
    let result = mode.ok()?.encrypt_padded::<NoPadding>(data, length);
    result.ok().map(drop)
}

fn decrypt<C: BlockCipherDecrypt + KeyInit>(key: &[u8], iv: &[u8], data: &mut [u8]) -> Option<()> {
    let mode = cbc::Decryptor::<C>::new_from_slices(key, iv);
    mode.ok()?.decrypt_padded::<NoPadding>(data).ok().map(drop)
}

/// Returns true if a location's value is neither a URL nor could be an encrypted one. It then says nothing about the key.
pub(crate) fn is_garbled_location(value: &str) -> bool {
    let is_ciphertext = URL_SAFE
        .decode(value)
        .is_ok_and(|bytes| bytes.len() > BLOCK && bytes.len().is_multiple_of(BLOCK));
    !is_ciphertext && !value.contains("://")
}

impl Cipher {
    /// Creates a cipher. Returns `None` unless the key is 16, 24 or 32 bytes long.
    pub fn new(key: &[u8]) -> Option<Self> {
        let (encrypt, decrypt): (CipherFn, CipherFn) = match key.len() {
            16 => (encrypt::<Aes128>, decrypt::<Aes128>),
            24 => (encrypt::<Aes192>, decrypt::<Aes192>),
            32 => (encrypt::<Aes256>, decrypt::<Aes256>),
            _ => return None,
        };
        Some(Self {
            key: key.to_vec(),
            encrypt,
            decrypt,
        })
    }

    /// Returns a short fingerprint that identifies this key in the database of the given cluster.
    pub(crate) fn fingerprint(&self, cluster_id: &str) -> String {
        let mut hasher = blake3::Hasher::new_derive_key("glimpse 2026-12 metadata_encryption_key");
        let hash = hasher.update(cluster_id.as_bytes()).update(&self.key);
        hash.finalize().to_hex().chars().take(8).collect()
    }

    pub(crate) fn encrypt_bytes(&self, plain: &[u8]) -> Vec<u8> {
        let iv: [u8; BLOCK] = rand::random();
        let mut blocks = [plain, &[0]].concat();
        let padded_len = blocks.len().next_multiple_of(BLOCK);
        blocks.resize_with(padded_len, || rand::random_range(1..=u8::MAX));
        if (self.encrypt)(&self.key, &iv, &mut blocks).is_none() {
            // This cannot happen, because key and blocks have valid lengths. If it does, no plaintext must leak.
            blocks.clear();
        }
        [&iv, blocks.as_slice()].concat()
    }

    /// Decrypts `encrypted`. With the wrong key, returns `None` or garbage.
    pub(crate) fn decrypt_bytes(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (iv, blocks) = encrypted.split_at_checked(BLOCK)?;
        let mut blocks = blocks.to_vec();
        (self.decrypt)(&self.key, iv, &mut blocks)?;
        blocks.truncate(blocks.iter().rposition(|byte| *byte == 0)?);
        Some(blocks)
    }

    pub(crate) fn encrypt_url(&self, url: &str) -> String {
        URL_SAFE.encode(self.encrypt_bytes(url.as_bytes()))
    }

    pub(crate) fn decrypt_url(&self, value: &str) -> Option<String> {
        String::from_utf8(self.decrypt_bytes(&URL_SAFE.decode(value).ok()?)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glance_ciphertexts_decrypt_with_every_key_length() {
        for (length, value) in [
            (16, "okpBSgNM9DLAJKeCtUcCnl5ez5tM_nk1ooLnxcNZ-pg="),
            (24, "N6-RwfV9SbfePPdafMVnyeCSLhgr8bpqAZdgdecMDSI="),
            (32, "yoycIcLBxHRYeCuieM94zmlmc99r0HCYvL_vhA4gGFM="),
        ] {
            let cipher = Cipher::new("k".repeat(length).as_bytes()).unwrap();
            assert_eq!(
                cipher.decrypt_url(value).as_deref(),
                Some("file:///a/\u{e9}")
            );
            for plain in [&[][..], &[0; 15], &[0; 16], &[7; 17]] {
                assert_eq!(
                    cipher
                        .decrypt_bytes(&cipher.encrypt_bytes(plain))
                        .as_deref(),
                    Some(plain)
                );
            }
        }
        assert!(Cipher::new(b"short").is_none());
    }
}
