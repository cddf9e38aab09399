//! The crypto provider, which is aws-lc-rs, and the rustls builders that need it.

use std::sync::{Arc, LazyLock};

use rustls::{
    CipherSuite, ClientConfig, ConfigBuilder, Error, RootCertStore, ServerConfig, WantsVerifier,
    client::{ServerCertVerifierBuilder, WebPkiServerVerifier},
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs},
    pki_types::CertificateDer,
    server::{ClientCertVerifierBuilder, WebPkiClientVerifier},
};

static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(prefer_aes_128(aws_lc_rs::default_provider())));

/// Puts the AES-128-GCM suites first. Encryption is the largest cost of a transfer, and AES-128 has 10 rounds where
/// AES-256, which most clients list first, has 14.
fn prefer_aes_128(mut provider: CryptoProvider) -> CryptoProvider {
    let preferred = [
        CipherSuite::TLS13_AES_128_GCM_SHA256,
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ];
    let suites = &mut provider.cipher_suites;
    suites.sort_by_key(|suite| !preferred.contains(&suite.suite()));
    provider
}

/// Returns the crypto provider of all connections.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// Returns the algorithms with which signatures are verified.
pub fn signature_algorithms() -> &'static WebPkiSupportedAlgorithms {
    &PROVIDER.signature_verification_algorithms
}

/// Installs the crypto provider for the whole process. This must happen before any `reqwest` client is built, even one
/// for plain HTTP. Repeated calls are harmless.
pub fn install_provider() {
    // An error only means that a provider is already installed.
    let _ = CryptoProvider::clone(&PROVIDER).install_default();
}

/// Starts a client's configuration, for TLS 1.2 and 1.3.
pub fn client_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
    ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()
}

/// Starts a server's configuration, for TLS 1.2 and 1.3.
pub fn server_builder() -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, Error> {
    ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()
}

/// Makes trust anchors of CA certificates. Fails if any of them is unusable.
pub fn root_store(authorities: &[CertificateDer<'_>]) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone())?;
    }
    Ok(Arc::new(roots))
}

/// Starts rustls's own verifier for the clients that have a certificate from one of `roots`.
pub fn client_verifier(roots: &Arc<RootCertStore>) -> ClientCertVerifierBuilder {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
}

/// Starts rustls's own verifier for the servers that have a certificate from one of `roots`.
pub fn server_verifier(roots: &Arc<RootCertStore>) -> ServerCertVerifierBuilder {
    WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), provider())
}
