//! Tests with signatures from an independent implementation (`tests/signatures/make_vectors.py`) and with corrupted
//! certificates.

use serde_json::Value;
use sha2::{Digest as _, Sha224, Sha256, Sha384, Sha512};

use super::*;

fn vectors() -> Value {
    serde_json::from_str(include_str!("../../../../tests/signatures/vectors.json")).unwrap()
}

fn der(vector: &Value) -> Vec<u8> {
    let pem = vector["certificate"].as_str().unwrap();
    CertificateDer::from_pem_slice(pem.as_bytes())
        .unwrap()
        .to_vec()
}

fn signed(vector: &Value, method: &str, certificate: Vec<u8>) -> Signed {
    Signed {
        signature: vector["signatures"][method].as_str().unwrap().to_owned(),
        hash_method: method.to_owned(),
        key_type: vector["key_type"].as_str().unwrap().to_owned(),
        certificate,
    }
}

fn hash(method: &str, data: &[u8]) -> Vec<u8> {
    match method {
        "SHA-224" => Sha224::digest(data).to_vec(),
        "SHA-256" => Sha256::digest(data).to_vec(),
        "SHA-384" => Sha384::digest(data).to_vec(),
        _ => Sha512::digest(data).to_vec(),
    }
}

#[test]
fn signature_matches_only_signed_data() {
    let vectors = vectors();
    let data = vectors["data"].as_str().unwrap().as_bytes();
    let mut seen = 0;
    for vector in vectors["good"].as_array().unwrap() {
        for method in vector["signatures"].as_object().unwrap().keys() {
            let signed = signed(vector, method, der(vector));
            let signature = Signature::new(&signed).unwrap();
            let what = format!("{} {method}", signed.key_type);
            assert!(signature.matches_hash(&hash(method, data)), "{what}");
            assert!(!signature.matches_hash(&hash(method, &data[1..])), "{what}");
            for at in [0, signature.value.len() / 2, signature.value.len() - 1] {
                let mut other = Signature::new(&signed).unwrap();
                other.value[at] ^= 1;
                assert!(
                    !other.matches_hash(&hash(method, data)),
                    "{what}, byte {at}"
                );
            }
            seen += 1;
        }
    }
    assert_eq!(seen, 18);
}

#[test]
fn certificate_must_match_key_type() {
    let vectors = vectors();
    let good = vectors["good"].as_array().unwrap();
    for of in good {
        for with in good {
            let same = of["key_type"] == with["key_type"];
            let read = Signature::new(&signed(of, "SHA-256", der(with)));
            assert_eq!(read.is_ok(), same, "{of} {with}");
        }
    }
    let other = &vectors["other_curve"];
    let read = Signature::new(&signed(other, "SHA-256", der(other)));
    assert_eq!(read.unwrap_err(), InvalidSignature::Key(KeyType::P384));
}

#[test]
fn certificate_with_damaged_key_never_verifies() {
    let vectors = vectors();
    let data = vectors["data"].as_str().unwrap().as_bytes();
    for vector in vectors["good"].as_array().unwrap() {
        let whole = der(vector);
        let key = Signature::new(&signed(vector, "SHA-256", whole.clone())).unwrap();
        for at in (0..whole.len()).step_by(5) {
            for change in [1, 0x80] {
                let mut damaged = whole.clone();
                damaged[at] ^= change;
                // Corruption outside the public key need not affect verification.
                if let Ok(signature) = Signature::new(&signed(vector, "SHA-256", damaged))
                    && format!("{:?}", signature.key) != format!("{:?}", key.key)
                {
                    assert!(!signature.matches_hash(&hash("SHA-256", data)), "byte {at}");
                }
            }
            assert!(Signature::new(&signed(vector, "SHA-256", whole[..at].to_vec())).is_err());
        }
    }
}

#[test]
fn secret_id_accepts_uuid_or_url() {
    let id = "d152fa13-2b41-42ca-a934-6c21566c0f40";
    let parsed = Uuid::try_parse(id).unwrap();
    let url = format!("http://keys.example.org:9311/v1/secrets/{id}");
    assert_eq!(secret_id(id), Some(parsed));
    assert_eq!(secret_id(&url), Some(parsed));
    for other in ["", "x", "../consumers", &format!("{id}/payload")] {
        assert_eq!(secret_id(other), None, "{other}");
    }
}
