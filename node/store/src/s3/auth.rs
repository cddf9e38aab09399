//! Request signing (AWS Signature Version 4) and credential lookup for the `s3` driver.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use glimpse_base::text::{configparser, ini::DEFAULT};
use glimpse_config::sections::s3::Config;
use http::request::Parts;
use parking_lot::Mutex;
use reqsign_aws_v4::{
    Credential, DefaultCredentialProvider, ProfileCredentialProvider, RequestSigner,
    StaticCredentialProvider,
};
use reqsign_core::{
    Context, Error, FileRead, HttpSend, OsEnv, ProvideCredential as _, Signer,
    crypto::CryptoProvider,
};

use crate::{
    Result, StoreError,
    remote::{
        Settings,
        http_client::{HttpClient, Request},
        read_credentials_file,
    },
};

/// Minimum interval between reloads of credentials that the server has rejected.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Signs the requests of one store.
pub(super) struct Auth {
    context: Context,
    /// The signer with its cached credentials, and when the cached credentials were last discarded.
    signer: Mutex<(Signer<Credential>, Option<Instant>)>,
}

impl Auth {
    /// Creates the signer without looking up credentials yet. Blocks.
    pub(super) fn new(config: &Config, timeout: Duration) -> Result<Self> {
        // Servers that provide credentials are verified against the system's CAs, whatever the store's TLS settings.
        // They get a quarter of the timeout, so that missing credentials are reported before the whole call times out.
        let settings = Settings {
            timeout: timeout / 4,
            ..Settings::default()
        };
        let system = ProviderIo(Arc::new(HttpClient::new(&settings)?));
        let context = Context::new()
            .with_crypto(RingHasher)
            .with_file_read(CredentialFiles);
        let v4 = RequestSigner::new("s3", &config.region);
        let (context, signer) = if !config.access_key.is_empty() {
            let (access_key, secret_key) = (config.access_key.reveal(), config.secret_key.reveal());
            let keys = StaticCredentialProvider::new(access_key, secret_key);
            (context.clone(), Signer::new(context, keys, v4))
        } else if !config.credentials_file.is_empty() {
            let file = file_provider(config);
            (context.clone(), Signer::new(context, file, v4))
        } else {
            let context = context.with_env(OsEnv).with_http_send(system);
            let chain = DefaultCredentialProvider::builder().no_sso().no_process();
            (context.clone(), Signer::new(context, chain.build(), v4))
        };
        let signer = Mutex::new((signer, None));
        Ok(Self { context, signer })
    }

    pub(super) async fn sign(&self, head: &mut Parts, region: &str) -> Result<()> {
        let signer = self.signer.lock().0.clone();
        let signer = signer.with_request_signer(RequestSigner::new("s3", region));
        // Discard the error's text, which may quote a credentials file.
        let message = "no S3 credentials were found, or their file is malformed";
        let missing = |_| StoreError::Denied(message.to_owned());
        signer.sign(head, None).await.map_err(missing)
    }

    /// Discards the cached credentials after the server has rejected them, since new ones may be available.
    pub(super) fn discard_credentials(&self) {
        let (signer, renewed) = &mut *self.signer.lock();
        if renewed.is_none_or(|at| at.elapsed() >= MIN_RELOAD_INTERVAL) {
            *signer = signer.clone().with_context(self.context.clone());
            *renewed = Some(Instant::now());
        }
    }
}

fn file_provider(config: &Config) -> ProfileCredentialProvider {
    ProfileCredentialProvider::new()
        .with_credentials_file(&config.credentials_file)
        .with_profile(&config.profile)
}

/// Returns why the store cannot load its keys from its `credentials_file`, if it has one. Contacts no server.
pub async fn find_credentials_file_problem(config: &Config) -> Option<String> {
    if config.credentials_file.is_empty() {
        return None;
    }
    let context = Context::new().with_file_read(CredentialFiles);
    match file_provider(config).provide_credential(&context).await {
        Ok(Some(keys)) if !keys.access_key_id.is_empty() && !keys.secret_access_key.is_empty() => {
            None
        }
        Ok(_) => Some(format!(
            "must set aws_access_key_id and aws_secret_access_key in the section [{}]",
            config.profile
        )),
        // Discard the error's text, which may quote the file.
        Err(_) => Some(
            "is malformed; write each setting as `key = value` below a section header".to_owned(),
        ),
    }
}

/// File access for the credential providers.
#[derive(Debug)]
struct CredentialFiles;

impl FileRead for CredentialFiles {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>, Error> {
        let text = read_credentials_file(path).await?;
        // Any other file, such as the token of a web identity, is passed on as it is.
        Ok(normalize_ini(&text).unwrap_or(text).into_bytes())
    }
}

/// Rewrites an INI file in the strict syntax that the providers need. The AWS tools use Python's reader, which also
/// accepts indented keys and `key: value`, and gives each section the keys of `[DEFAULT]`. Returns `None` if that reader
/// would reject the text.
fn normalize_ini(text: &str) -> Option<String> {
    let sections = configparser::parse(text).ok()?;
    let defaults = sections.iter().find(|section| section.name == DEFAULT);
    let mut strict = String::new();
    for section in &sections {
        strict += &format!("[{}]\n", section.name);
        // The providers use the last value of a key.
        let inherited = defaults.iter().flat_map(|defaults| &defaults.entries);
        for entry in inherited.chain(&section.entries) {
            strict += &format!("{} = {}\n", entry.key, entry.value.replace('\n', "\n "));
        }
    }
    Some(strict)
}

/// HTTP access for the credential providers.
#[derive(Debug, Clone)]
struct ProviderIo(Arc<HttpClient>);

impl HttpSend for ProviderIo {
    async fn http_send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<Bytes>, Error> {
        let failed = |error: StoreError| Error::unexpected(error.to_string());
        let (mut head, body) = request.into_parts();
        head.headers.insert("content-length", body.len().into());
        let request = Request::new(head.method.clone(), []).body(vec![body]);
        let response = self.0.send(head, &request).await.map_err(failed)?;
        let head = http::Response::builder().status(response.status());
        Ok(head.body(
            self.0
                .read_limited_body(response)
                .await
                .map_err(failed)?
                .into(),
        )?)
    }
}

/// Hash functions from `aws_lc_rs`, which TLS already depends on.
#[derive(Debug)]
struct RingHasher;

impl CryptoProvider for RingHasher {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20], Error> {
        hash_to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32], Error> {
        hash_to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20], Error> {
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key);
        hash_to_array(hmac::sign(&key, input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32], Error> {
        hash_to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}

fn hash_to_array<const N: usize>(hash: impl AsRef<[u8]>) -> Result<[u8; N], Error> {
    let array = hash.as_ref().try_into();
    array.map_err(|_| Error::unexpected("the hash has an unexpected length"))
}
