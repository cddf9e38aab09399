//! Turns a MySQL URL into connection settings. As in SQLAlchemy and PyMySQL, a parameter overrides the URL's other
//! parts, and an option file supplies what the URL lacks.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use percent_encoding::percent_decode_str;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use url::Url;

use super::{Address, TlsFiles, UNENCODED_AT, option_file};

/// The parameters that have an effect, separated by spaces.
const SUPPORTED: &str = "user password host port database unix_socket read_default_file read_default_group ssl_ca \
    ssl_capath ssl_cert ssl_key ssl_cipher ssl_mode ssl_disabled ssl_verify_cert ssl_verify_identity \
    ssl_check_hostname";

/// The parameters that matter only to the Python driver, or for which a node has settings of its own.
const IGNORED: &str = "charset collation plugin use_unicode binary_prefix local_infile client_flag program_name \
    max_allowed_packet autocommit sql_mode connect_timeout read_timeout write_timeout";

/// The settings of a connection, by the names of PyMySQL's arguments. No value is empty.
pub(super) struct Parameters {
    values: BTreeMap<&'static str, String>,
    /// Whether the URL itself has a parameter that asks for TLS.
    url_asks_for_tls: bool,
}

impl Parameters {
    /// Reads the URL and its option file. Unless `names_host` is set, the URL's host is only a placeholder.
    pub(super) fn read(url: &Url, names_host: bool) -> Result<Self> {
        let host = if names_host { url.host_str() } else { None };
        let host = host.unwrap_or_default();
        let port = url.port().map(|port| port.to_string());
        let mut values = BTreeMap::from([
            ("user", decode(url.username())),
            ("password", decode(url.password().unwrap_or_default())),
            ("host", host.trim_matches(['[', ']']).to_owned()),
            ("port", port.unwrap_or_default()),
            ("database", decode(url.path().trim_start_matches('/'))),
        ]);
        values.retain(|_, value| !value.is_empty());
        values.extend(read_query(url)?);
        let url_asks_for_tls = values
            .keys()
            .any(|name| name.starts_with("ssl") && *name != "ssl_disabled");

        if let Some(path) = url.query().and_then(option_file::path) {
            let group = values.get("read_default_group");
            let options = option_file::read(&path, group.map_or("client", String::as_str))?;
            ensure!(
                !options.contains_key("ssl_key_password"),
                "refers to {}, which sets ssl-password: decrypt the key, and remove that option",
                path.display()
            );
            for (name, value) in options {
                values.entry(name).or_insert(value);
            }
        }
        Ok(Self {
            values,
            url_asks_for_tls,
        })
    }

    /// Returns the server's address and settings. `password` overrides any other.
    pub(super) fn to_address(&self, password: Option<&str>) -> Result<Address> {
        let port = self.get("port").unwrap_or("3306").parse::<u16>();
        let mut options = MySqlConnectOptions::new()
            .host(self.get("host").unwrap_or("localhost"))
            .port(port.context("has an invalid port")?)
            .username(self.get("user").unwrap_or_default())
            .database(self.get("database").context("has no database name")?)
            .ssl_mode(self.tls_mode()?);
        if let Some(password) = password.or(self.get("password")) {
            options = options.password(password);
        }
        if let Some(path) = self.get("unix_socket") {
            options = options.socket(path);
        }

        let files = TlsFiles {
            ca: self.values.get("ssl_ca").cloned(),
            ca_directory: self.values.get("ssl_capath").cloned(),
            cert: self.values.get("ssl_cert").cloned(),
            key: self.values.get("ssl_key").cloned(),
        };
        Ok(Address::Server(Box::new(files.apply(options)?), files))
    }

    /// A URL that asks for TLS gets full verification, unless a parameter turns some of it off.
    fn tls_mode(&self) -> Result<MySqlSslMode> {
        let is_disabled = self.flag("ssl_disabled")?;
        let verify_cert = self.flag("ssl_verify_cert")?;
        let verify_identity = self.flag("ssl_verify_identity")?;
        let check_hostname = self.flag("ssl_check_hostname")?;
        if let Some(mode) = self.get("ssl_mode") {
            let known = "disabled, preferred, required, verify_ca or verify_identity";
            return mode
                .parse::<MySqlSslMode>()
                .map_err(|_| anyhow!("has an ssl_mode that is not {known}"));
        }

        let has_ca = self.get("ssl_ca").or(self.get("ssl_capath")).is_some();
        let verifies = (has_ca || self.url_asks_for_tls) && verify_cert != Some(false);
        let encrypts =
            self.url_asks_for_tls || self.get("ssl_cert").or(self.get("ssl_cipher")).is_some();
        Ok(if is_disabled == Some(true) {
            MySqlSslMode::Disabled
        } else if verify_identity == Some(true) {
            MySqlSslMode::VerifyIdentity
        } else if verifies && (verify_identity == Some(false) || check_hostname == Some(false)) {
            MySqlSslMode::VerifyCa
        } else if verifies {
            MySqlSslMode::VerifyIdentity
        } else if encrypts {
            MySqlSslMode::Required
        } else {
            MySqlSslMode::Preferred
        })
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Parses a boolean in SQLAlchemy's spellings, or in those that PyMySQL adds for `ssl_verify_cert`.
    fn flag(&self, name: &str) -> Result<Option<bool>> {
        let Some(value) = self.get(name) else {
            return Ok(None);
        };
        match value.trim().to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "y" | "t" | "1" | "required" | "optional" => Ok(Some(true)),
            "false" | "no" | "off" | "n" | "f" | "0" | "none" => Ok(Some(false)),
            _ => bail!("has an {name} that is neither true nor false"),
        }
    }
}

/// Returns the parameters that have an effect.
fn read_query(url: &Url) -> Result<BTreeMap<&'static str, String>> {
    let mut values = BTreeMap::new();
    for (key, value) in url.query_pairs() {
        // SQLAlchemy drops a parameter without a value. One with an `@` is the rest of a password.
        if value.is_empty() && !key.contains('@') {
            continue;
        }
        let name = match &*key {
            "db" => "database".to_owned(),
            "passwd" => "password".to_owned(),
            other => other.replace('-', "_"),
        };

        if let Some(known) = SUPPORTED.split(' ').find(|known| *known == name) {
            values.insert(known, value.into_owned());
        } else if !IGNORED.split(' ').any(|ignored| ignored == name) {
            // Do not quote the parameter's name if it may be part of a password.
            if url.query().is_some_and(|query| query.contains('@')) {
                bail!("has an unknown parameter, or {UNENCODED_AT}");
            }
            bail!(
                "has the unknown parameter {key:?}; docs/reference/database.md lists the supported parameters"
            );
        }
    }
    Ok(values)
}

fn decode(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}
