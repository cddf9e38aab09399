//! `glimpse edge up`: writes an edge's configuration, checks the upstream and the local machine, and starts serving.

use std::{
    io::ErrorKind,
    net::SocketAddr,
    path::{Path, PathBuf, absolute},
};

use clap::Args;
use glimpse_base::{
    values::{format_size, parse_size},
    whole_file::IfExists,
};
use glimpse_cli::{
    arguments::OutputFormat,
    client::block_on,
    json::{items, text},
    output::{CommandError, CommandResult, print_cloud_warnings, print_message},
};
use glimpse_client::{Client, Login, NO_IMAGE_API};
use glimpse_config::{ClusterTls, Config, EdgeSiteConfig, Problem};
use glimpse_keystone::cloud::{self, Cloud};
use reqwest::Method;
use serde_json::{Value, json};

use super::authority::{self, PUBLIC_FILE_MODE, path_error, write_pending_file};
use crate::cli::{host_checks, serve::serve_until_stopped};

const HEADING: &str =
    "# Written by `glimpse edge up`. All keys are in docs/reference/configuration.md.\n\n";

#[derive(Debug, Args)]
pub(in crate::cli) struct Up {
    /// URL of the upstream Image API, including any path prefix
    #[arg(
        long,
        value_name = "URL",
        required_unless_present = "os_cloud",
        conflicts_with = "os_cloud"
    )]
    upstream: Option<String>,
    /// Look up the upstream in the Keystone catalog of this cloud in clouds.yaml; the edge stores no credentials
    #[arg(long, value_name = "NAME")]
    os_cloud: Option<String>,
    /// Region of the cloud
    #[arg(long, value_name = "NAME", conflicts_with = "upstream")]
    os_region_name: Option<String>,
    /// Endpoint type in Keystone's catalog: public, internal or admin
    #[arg(long, value_name = "NAME", conflicts_with = "upstream")]
    os_interface: Option<String>,
    /// CA certificates for the upstream (PEM) [default: the cloud's or the system's]
    #[arg(long, value_name = "FILE")]
    cafile: Option<PathBuf>,
    /// Listen address of the Image API
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9292")]
    listen: SocketAddr,
    /// Address of the admin listener, which serves status and metrics
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9295")]
    admin_listen: SocketAddr,
    /// Data directory, which holds the cache
    #[arg(long, value_name = "DIR", default_value = "glimpse-edge")]
    data_dir: PathBuf,
    /// Size of the disk cache, such as 100GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    cache_size: Option<u64>,
    /// Listen address for the other edges of the site
    #[arg(long, value_name = "ADDRESS", requires = "site_ca")]
    site_listen: Option<SocketAddr>,
    /// An edge of the site, or a DNS name for several; can be repeated and can include this edge
    #[arg(long = "peer", value_name = "HOST:PORT", requires = "site_listen")]
    peers: Vec<String>,
    /// Directory of the site CA (ca.pem, ca.key), which is created if missing. The edge's certificate is written next
    /// to the configuration file
    #[arg(long, value_name = "DIR", requires = "site_listen")]
    site_ca: Option<PathBuf>,
    /// Configuration file to write; an existing file with different settings is never replaced
    #[arg(short, long, value_name = "FILE", default_value = glimpse_cli::arguments::CONFIG_FILE)]
    config: PathBuf,
    /// Only write and check the configuration; start the edge later with `glimpse serve --config FILE`
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    output: OutputFormat,
}

pub(super) fn configure_and_start_edge(up: &Up) -> CommandResult {
    let report = block_on(up.validate_and_write_edge_config())?;
    // The edge starts even if standard output is closed.
    let code = up.output.output.print(&report, 0, String::new);
    if up.no_start {
        return Ok(code);
    }
    let config = glimpse_glance::load_config(Some(&up.config), std::env::vars_os())?;
    Ok(serve_until_stopped(config))
}

impl Up {
    /// Checks and writes the configuration, and returns the report for `-o json`.
    async fn validate_and_write_edge_config(&self) -> Result<Value, CommandError> {
        let _notice = glimpse_cli::progress::WaitNotice::start("the upstream to respond");
        let (upstream, ca_file) = self.build_upstream_client().await?;

        let file = expand_to_absolute_path(&self.config)?;
        let [cert, key, ca] = ["cert.pem", "key.pem", "ca.pem"].map(|end| file.with_extension(end));
        let site = ClusterTls { cert, key, ca };
        let settings = self.build_config_table(upstream.base(), ca_file, &site)?;
        let is_known = existing_config_file_matches(&file, &settings)?;

        // For an edge that is already set up, failed checks are only warnings: it must be able to start while offline,
        // and it may already be running.
        let warn_or_fail = |cause: String| {
            if is_known {
                print_message(&format!("warning: {cause}"));
                Ok(())
            } else {
                Err(cause)
            }
        };
        match probe_upstream_image_api(&upstream).await {
            Ok(kind) => print_message(&format!("{} is {kind}", upstream.base())),
            Err(cause) => warn_or_fail(format!("upstream {}: {cause}", upstream.base()))?,
        }

        if let Some(dir) = &self.site_ca {
            let site = EdgeSiteConfig {
                tls: site,
                ..EdgeSiteConfig::default()
            };
            authority::ensure_edge_site_certificate(&expand_to_absolute_path(dir)?, &site)?;
        }

        // For a known edge, the new file is only loaded and then dropped.
        let if_exists = if is_known {
            IfExists::Replace
        } else {
            IfExists::Fail
        };
        let written = write_pending_file(
            &file,
            &format!("{HEADING}{settings}"),
            PUBLIC_FILE_MODE,
            if_exists,
        )
        .map_err(|cause| path_error(&file, cause))?;
        let config =
            glimpse_glance::load_config(Some(written.temporary_path()), std::env::vars_os())?;
        let problems = edge_startup_problems(&config);
        if !problems.is_empty() {
            warn_or_fail(problems.join("\n"))?;
        }

        if !is_known {
            written.finish().map_err(|cause| path_error(&file, cause))?;
            print_message(&format!("wrote {}", file.display()));
        }

        Ok(json!({
            "config": file.to_string_lossy(),
            "written": !is_known,
            "upstream": upstream.base(),
            "listen": config.api.listen,
            "admin_listen": config.admin.listen,
        }))
    }

    /// Returns an unauthenticated client for the upstream, and the path of the CA file used to verify it, if any.
    async fn build_upstream_client(&self) -> Result<(Client, Option<String>), CommandError> {
        let name = self.os_cloud.as_deref();
        let region = self.os_region_name.as_deref();
        let mut cloud = match name {
            Some(_) => cloud::find(name, region, false, &cloud::environment())
                .map_err(CommandError::Usage)?,
            None => Cloud::default(),
        };
        print_cloud_warnings(&cloud);
        cloud.ask_for_missing_password();

        let cafile = self.cafile.as_ref().map(|path| path.to_string_lossy());
        for (key, value) in [
            ("region_name", region),
            ("interface", self.os_interface.as_deref()),
            ("cacert", cafile.as_deref()),
        ] {
            if let Some(value) = value {
                cloud.set(key, value);
            }
        }

        let login = Login::from_cloud(&cloud).map_err(CommandError::Usage)?;
        let url = match self.upstream.as_deref().or_else(|| login.endpoint(&cloud)) {
            Some(url) => url.to_owned(),
            None => Client::new(&cloud, login, None).await?.base().to_owned(),
        };
        // Validate the URL before it is printed, because it might contain credentials.
        if !(url.starts_with("http://") || url.starts_with("https://")) || url.contains('@') {
            let cause = "the upstream must be a URL such as https://images.example.org, without credentials";
            return Err(CommandError::Usage(cause.to_owned()));
        }

        // Connect the way the edge will, using none of the cloud's settings except its CA file.
        let mut trust = Cloud::default();
        let ca_file = cloud
            .text(&["cacert"])
            .map(|path| absolute_path_string(Path::new(path)))
            .transpose()?;
        trust.set("cacert", ca_file.as_deref().unwrap_or_default());
        let login = Login::Ready(None);
        let client = Client::new(&trust, login, Some(url)).await?;
        Ok((client, ca_file))
    }

    fn build_config_table(
        &self,
        upstream: &str,
        ca_file: Option<String>,
        tls: &ClusterTls,
    ) -> Result<toml::Table, CommandError> {
        let mut settings = json!({
            "node": {"data_dir": absolute_path_string(&self.data_dir)?},
            "api": {"listen": self.listen},
            "admin": {"listen": self.admin_listen},
            "edge": {"upstream": upstream},
        });
        if let Some(size) = self.cache_size {
            settings["cache"] = json!({"size": format_size(size)});
        }
        if let Some(path) = ca_file {
            settings["edge"]["ca_file"] = path.into();
        }
        if let Some(listen) = self.site_listen {
            let [cert, key, ca] =
                [&tls.cert, &tls.key, &tls.ca].map(|path| absolute_path_string(path));
            let tls = json!({"cert": cert?, "key": key?, "ca": ca?});
            settings["edge"]["site"] = json!({"listen": listen, "peers": self.peers, "tls": tls});
        }
        toml::Table::try_from(settings).map_err(|cause| cause.to_string().into())
    }
}

/// Returns true if the file already contains these settings, and false if it does not exist. Fails if it has other
/// content.
fn existing_config_file_matches(file: &Path, settings: &toml::Table) -> Result<bool, CommandError> {
    match glimpse_base::text::read(file) {
        Err(cause) if cause.kind() == ErrorKind::NotFound => Ok(false),
        Err(cause) => Err(path_error(file, cause)),
        Ok(text) if text.parse().is_ok_and(|had: toml::Table| had == *settings) => Ok(true),
        Ok(_) => Err(CommandError::Usage(path_error(
            file,
            "the file has different settings and was not changed; use it with `glimpse serve --config`, or remove it",
        ).to_string())),
    }
}

/// Checks that the upstream is an Image API, and describes whether it supports Glimpse's chunk extension.
async fn probe_upstream_image_api(upstream: &Client) -> Result<&'static str, CommandError> {
    let get = async |path| upstream.call(Method::GET, path, |request| request).await;
    let versions = get("/versions").await?;
    let document: Value = serde_json::from_slice(&versions.body).unwrap_or_default();
    if !items(&document["versions"]).any(is_image_api_v2_entry) {
        let status = versions.status;
        return Err(
            format!("{NO_IMAGE_API}: /versions returned {status} and lists no version 2").into(),
        );
    }
    // Under a wrong path prefix, every path returns the version list, so check a real endpoint too.
    let status = get("/v2/images?limit=1").await?.status;
    if !matches!(status.as_u16(), 200 | 401 | 403) {
        return Err(format!(
            "{NO_IMAGE_API}: /v2/images returned {status}; check the path of the URL"
        )
        .into());
    }
    Ok(if upstream_supports_chunk_extension(upstream).await {
        "a Glimpse service: each chunk is verified separately, and image changes apply immediately"
    } else {
        "an Image API without chunks: images are verified as a whole, and changes apply after \
             edge.authorization_ttl"
    })
}

/// Returns true if a version entry belongs to the Image API v2. Nova also has a v2, but its entries include
/// `min_version`.
fn is_image_api_v2_entry(version: &Value) -> bool {
    text(&version["id"]).starts_with("v2.") && version.get("min_version").is_none()
}

/// Returns true if the upstream is Glimpse and so offers the chunk extension. It probes the events route, the only
/// extension route that needs no token. The request subscribes to nothing, so the response ends immediately.
async fn upstream_supports_chunk_extension(upstream: &Client) -> bool {
    let none = json!({"tickets": {}});
    let answer = upstream.call(Method::POST, "/v2/glimpse/v1/events", |request| {
        request.json(&none)
    });
    answer.await.is_ok_and(|answer| answer.status == 200)
}

/// Returns the problems that would keep the edge from starting on this machine.
fn edge_startup_problems(config: &Config) -> Vec<String> {
    let findings = host_checks::check_config_against_machine(config, None, None);
    // An edge that already runs on the data directory causes only warnings, but this command does not replace it.
    let mut found = [findings.errors, findings.warnings].concat();
    found.retain(|problem| problem.key == "node.data_dir" || problem.key.ends_with(".listen"));
    found.iter().map(Problem::to_string).collect()
}

/// Expands `~` and makes a path absolute, so that the configuration works from any directory.
fn expand_to_absolute_path(path: &Path) -> Result<PathBuf, CommandError> {
    let in_home = path.strip_prefix("~").ok().zip(std::env::home_dir());
    let path = in_home.map_or_else(|| path.to_owned(), |(rest, home)| home.join(rest));
    absolute(&path).map_err(|cause| path_error(&path, cause))
}

fn absolute_path_string(path: &Path) -> Result<String, CommandError> {
    let text = expand_to_absolute_path(path)?
        .into_os_string()
        .into_string();
    text.map_err(|_| path_error(path, "paths in a configuration must be valid UTF-8"))
}
