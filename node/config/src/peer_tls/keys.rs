//! Mutual TLS by raw public keys (RFC 7250), for peers that have no CA. Each peer makes its own key, and the caller
//! says which key belongs to which name. That can change at any time.
//!
//! A client connects only to a server that holds the key of the name that it asks for. A server only verifies that the
//! client holds the key that it presents. **Its caller must then check that key with [`KeyTls::name_of`].** It can thus
//! first ask its source about a key that is new, and tell a stranger why it is refused.
//!
//! Peers that meet only briefly can instead use each other's [`fingerprint`] as the name, and keep no list of keys.

use std::{collections::BTreeMap, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_base::tls::{ClientCheck, ServerCheck, Verifier, provider};
use parking_lot::RwLock;
use rustls::{
    DistinguishedName, Error, SignatureScheme,
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{TlsConfigs, renewal::tls_configs};

/// A peer's own key, and the keys that it trusts. A public key is written as its `SubjectPublicKeyInfo` in Base64.
pub struct KeyTls {
    public_key: String,
    fingerprint: String,
    verifier: Arc<Verifier<TrustedKeys>>,
    configs: TlsConfigs,
}

impl KeyTls {
    /// Uses a private key in PEM format, as `authority::generate_key` makes it. No key is trusted at first.
    pub fn new(private_key: &str) -> Result<Self, String> {
        Self::build(private_key, false)
    }

    /// Like [`Self::new`], but the name of a server is the [`fingerprint`] of its key.
    pub fn named_by_fingerprints(private_key: &str) -> Result<Self, String> {
        Self::build(private_key, true)
    }

    fn build(private_key: &str, names_are_fingerprints: bool) -> Result<Self, String> {
        let key = PrivateKeyDer::from_pem_slice(private_key.as_bytes());
        let key = key.map_err(|_| "there is no private key in PEM format")?;
        let key = provider().key_provider.load_private_key(key);
        let key = key.map_err(|cause| cause.to_string())?;
        let public = key
            .public_key()
            .ok_or("the key has no public part")?
            .to_vec();
        let public_key = STANDARD.encode(&public);
        let fingerprint = fingerprint(&public);

        // rustls passes a raw key wherever it would pass a certificate.
        let own = CertifiedKey::new(vec![CertificateDer::from(public)], key);
        let verifier = Arc::new(Verifier::for_raw_keys(TrustedKeys {
            trusted: RwLock::default(),
            names_are_fingerprints,
        }));
        let configs = tls_configs(
            Arc::new(OwnKey(Arc::new(own))),
            Arc::<Verifier<TrustedKeys>>::clone(&verifier),
            Arc::<Verifier<TrustedKeys>>::clone(&verifier),
        );
        Ok(Self {
            public_key,
            fingerprint,
            verifier,
            configs: configs.map_err(|cause| cause.to_string())?,
        })
    }

    /// Returns the public key by which the others recognize this peer.
    pub fn public_key(&self) -> &str {
        &self.public_key
    }

    /// Returns the [`fingerprint`] of this peer's key.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Replaces the trusted public keys, which are given by name. Connections that are already open stay open.
    pub fn trust(&self, keys: BTreeMap<String, String>) {
        *self.verifier.check().trusted.write() = keys;
    }

    /// Returns true if a key is trusted for `name`.
    pub fn has_key_of(&self, name: &str) -> bool {
        self.verifier.check().trusted.read().contains_key(name)
    }

    /// Returns the name for which the key that a peer presented is trusted, or `None` if it is a stranger's.
    pub fn name_of(&self, presented: &CertificateDer<'_>) -> Option<String> {
        let presented = STANDARD.encode(presented);
        let trusted = self.verifier.check().trusted.read();
        let (name, _) = trusted.iter().find(|(_, key)| **key == presented)?;
        Some(name.clone())
    }

    /// Returns the TLS configurations, which follow later changes of the trusted keys.
    pub fn configs(&self) -> TlsConfigs {
        self.configs.clone()
    }
}

/// Returns a hash of a `SubjectPublicKeyInfo` that is also a valid DNS name.
pub fn fingerprint(public_key: &[u8]) -> String {
    format!(
        "k{}",
        hex::encode(&blake3::hash(public_key).as_bytes()[..16])
    )
}

#[derive(Debug)]
struct OwnKey(Arc<CertifiedKey>);

impl ResolvesServerCert for OwnKey {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }
}

impl ResolvesClientCert for OwnKey {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct TrustedKeys {
    trusted: RwLock<BTreeMap<String, String>>,
    names_are_fingerprints: bool,
}

impl ServerCheck for TrustedKeys {
    fn check_server(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<(), Error> {
        let name = name.to_str().into_owned();
        if (self.names_are_fingerprints && name == fingerprint(key))
            || self.trusted.read().get(&name) == Some(&STANDARD.encode(key))
        {
            Ok(())
        } else {
            let cause = format!("the peer does not have the key that is known for {name}");
            Err(Error::General(cause))
        }
    }
}

impl ClientCheck for TrustedKeys {
    fn root_hints(&self) -> &[DistinguishedName] {
        &[]
    }

    fn check_client(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<(), Error> {
        // The server's caller checks the key after the handshake.
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, Connection, ServerConnection};

    use super::*;
    use crate::peer_tls::authority::generate_key;

    fn new_peer() -> KeyTls {
        KeyTls::new(&generate_key().unwrap()).unwrap()
    }

    fn trust(peer: &KeyTls, keys: &[(&str, &KeyTls)]) {
        let keys = keys.iter();
        let keys = keys.map(|(name, other)| ((*name).to_owned(), other.public_key().to_owned()));
        peer.trust(keys.collect());
    }

    fn transfer(from: &mut Connection, to: &mut Connection) -> Result<(), Error> {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets()?;
        }
        Ok(())
    }

    /// Connects to `server` as to the peer `name`, and returns the key that the server saw.
    fn connect(
        client: TlsConfigs,
        name: &'static str,
        server: TlsConfigs,
    ) -> Result<CertificateDer<'static>, Error> {
        let name = ServerName::try_from(name).unwrap();
        let mut client = Connection::from(ClientConnection::new(client.client, name)?);
        let mut server = Connection::from(ServerConnection::new(server.server)?);
        for _ in 0..2 {
            transfer(&mut client, &mut server)?;
            transfer(&mut server, &mut client)?;
        }
        assert!(!client.is_handshaking() && !server.is_handshaking());
        Ok(server.peer_certificates().unwrap()[0].clone())
    }

    #[test]
    fn client_accepts_only_the_current_key_of_the_name() {
        let [client, first, second] = [(); 3].map(|()| new_peer());
        let reaches =
            |name, server: &KeyTls| connect(client.configs(), name, server.configs()).is_ok();
        assert!(!reaches("One", &first));

        trust(&client, &[("One", &first), ("two", &second)]);
        assert!(reaches("One", &first) && !reaches("One", &second));

        trust(&client, &[("One", &second)]);
        assert!(reaches("One", &second) && !reaches("One", &first));
    }

    #[test]
    fn server_names_a_client_only_while_its_key_is_trusted() {
        let [client, server] = [(); 2].map(|()| new_peer());
        trust(&client, &[("server", &server)]);
        let presented = connect(client.configs(), "server", server.configs()).unwrap();
        assert_eq!(server.name_of(&presented), None);

        trust(&server, &[("client", &client), ("server", &server)]);
        assert_eq!(server.name_of(&presented).as_deref(), Some("client"));

        trust(&server, &[("server", &server)]);
        assert_eq!(server.name_of(&presented), None);
    }

    #[test]
    fn public_key_without_its_private_key_is_refused() {
        let [member, stranger] = [(); 2].map(|()| new_peer());
        trust(&member, &[("member", &member)]);
        trust(&stranger, &[("member", &member)]);
        let other_key = PrivateKeyDer::from_pem_slice(generate_key().unwrap().as_bytes()).unwrap();
        let other_key = provider().key_provider.load_private_key(other_key);
        let public = STANDARD.decode(member.public_key()).unwrap();
        let mismatched = CertifiedKey::new(vec![public.into()], other_key.unwrap());
        let mismatched = tls_configs(
            Arc::new(OwnKey(Arc::new(mismatched))),
            Arc::<Verifier<TrustedKeys>>::clone(&stranger.verifier),
            Arc::<Verifier<TrustedKeys>>::clone(&stranger.verifier),
        )
        .unwrap();

        assert!(connect(member.configs(), "member", member.configs()).is_ok());
        assert!(connect(mismatched.clone(), "member", member.configs()).is_err());
        assert!(connect(member.configs(), "member", mismatched).is_err());
    }
}
