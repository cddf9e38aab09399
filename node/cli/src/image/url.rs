//! `glimpse image url`: signs a temporary URL, and prints it once the server has accepted it.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use glimpse_auth::temp_urls;
use glimpse_base::values::parse_duration;
use glimpse_client::Client;
use glimpse_config::{Config, TempUrlsConfig};
use jiff::Timestamp;
use reqwest::Method;
use serde_json::json;

use super::find::{find, id, refuse_foreign_match};
use crate::{
    client::ServerOptions,
    output::{CommandError, CommandResult},
    packaged::{EDGE_FILE, NODE_FILE, api_is_listening, find_usable_config},
};

/// The arguments of `glimpse image url`.
#[derive(Debug, Args)]
pub(super) struct TempUrl {
    /// Image name, ID or ID prefix
    image: String,
    /// How long a download can be started with the URL
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    expires: Duration,
    /// File with one of the server's keys [default: the first of `api.temp_urls.key_files` in the configuration]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl TempUrl {
    pub(super) async fn run(&self, client: &Client, server: &ServerOptions) -> CommandResult {
        let mut base = client.base().to_owned();
        let key = if let Some(file) = &self.key_file {
            TempUrlsConfig::read_key(file)
                .map_err(|cause| CommandError::Usage(cause.to_string()))?
        } else {
            let config = server.config_file().load()?;
            let is_local = base.ends_with(&format!("//{}", config.api.listen));
            let api = find_usable_config(config, &[NODE_FILE, EDGE_FILE], serves_temp_urls).api;
            let is_local = is_local || base.ends_with(&format!("//{}", api.listen));
            // Other machines may be unable to reach the address on which the local node listens.
            if is_local && !api.public_endpoint.is_empty() {
                base = api.public_endpoint.trim_end_matches('/').to_owned();
            }
            let message = "there is no key to sign with: use --key-file, or --config with api.temp_urls.key_files";
            let first = api.temp_urls.keys.first().cloned();
            first.ok_or_else(|| CommandError::Usage(message.to_owned()))?
        };

        // A URL publishes the image, and cannot be revoked on its own.
        let image = find(client, &self.image).await?;
        refuse_foreign_match(client, &self.image, &image).await?;
        let status = image["status"].as_str().unwrap_or_default();
        if status != "active" {
            return Err(format!("image {} is {status}, not active", self.image).into());
        }

        let now = Timestamp::now().as_second();
        let seconds = now.saturating_add_unsigned(self.expires.as_secs());
        let expires_at = Timestamp::from_second(seconds)
            .map_err(|_| CommandError::Usage("--expires is too long".to_owned()))?;
        let path = temp_urls::sign_temp_url(&key, id(&image), seconds.unsigned_abs());
        probe_temp_url(client, &path).await?;
        let url = format!("{base}{path}");
        let result = json!({"url": url, "expires_at": expires_at.to_string()});
        Ok(server.output().print(&result, 0, || format!("{url}\n")))
    }
}

fn serves_temp_urls(config: &Config) -> bool {
    !config.api.temp_urls.keys.is_empty() && api_is_listening(config)
}

/// Fails with the likely reason if the server does not serve the temporary URL `path`.
async fn probe_temp_url(client: &Client, path: &str) -> Result<(), CommandError> {
    let response = client.open(Method::HEAD, path, |request| request).await?;
    let status = response.status();
    let reason = match status.as_u16() {
        200 => return Ok(()),
        300 => "it has no temporary URLs; set api.temp_urls.key_files there",
        401 => {
            "it has another key, --expires exceeds its api.temp_urls.max_lifetime, or a clock is wrong"
        }
        403 | 404 => "the identity in its [api.temp_urls] may not download this image",
        _ => "see its log",
    };
    Err(format!("{} answered the URL with {status}: {reason}", client.base()).into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn config_without_key_serves_no_temp_urls() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let config =
            glimpse_glance::load_config(None, [("GLIMPSE_API__LISTEN".into(), address.into())])
                .unwrap();
        assert!(api_is_listening(&config));
        assert!(!serves_temp_urls(&config));
    }
}
