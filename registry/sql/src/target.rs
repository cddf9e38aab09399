//! Parses a database URL in the format of Glance's `[database] connection` option.

use std::{fmt, path::PathBuf};

use percent_encoding::percent_decode_str;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use url::Url;

/// The SQL dialect of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// SQLite.
    Sqlite,
    /// MySQL or MariaDB, including Galera.
    MySql,
}

/// A database's address and credentials. Its `Display` output omits the password.
#[derive(Clone)]
pub struct Target(pub(crate) Place);

#[derive(Clone)]
pub(crate) enum Place {
    File(PathBuf),
    Server(Box<MySqlConnectOptions>),
}

impl Target {
    /// Parses `sqlite:///relative`, `sqlite:////absolute` or `mysql[+driver]://user[:password]@host[:port]/name[?...]`.
    /// `password` overrides a password in the URL.
    ///
    /// # Errors
    /// Returns a message for the operator that contains no secrets. An unknown parameter is an error, because it might
    /// be a request for TLS.
    pub fn parse(url: &str, password: Option<&str>) -> Result<Self, String> {
        if let Some(rest) = url.strip_prefix("sqlite:///") {
            let path = rest.split('?').next().unwrap_or_default();
            return match path {
                "" | ":memory:" => Err("names no file".to_owned()),
                path => Ok(Self(Place::File(path.into()))),
            };
        }
        let url = Url::parse(url).map_err(|cause| format!("is no URL: {cause}"))?;
        if !matches!(url.scheme().split('+').next(), Some("mysql" | "mariadb")) {
            return Err("must begin with sqlite:/// or mysql://".to_owned());
        }
        let text = |part: &str| percent_decode_str(part).decode_utf8_lossy().into_owned();
        let name = text(url.path().trim_start_matches('/'));
        if name.is_empty() {
            return Err("names no database".to_owned());
        }
        let host = url.host_str().unwrap_or("localhost");
        let mut options = MySqlConnectOptions::new()
            .host(host.trim_matches(['[', ']']))
            .port(url.port().unwrap_or(3306))
            .username(&text(url.username()))
            .database(&name);
        if let Some(password) = password.map(str::to_owned).or(url.password().map(text)) {
            options = options.password(&password);
        }
        Ok(Self(Place::Server(Box::new(parameters(options, &url)?))))
    }

    /// Returns the database's SQL dialect.
    pub const fn dialect(&self) -> Dialect {
        match self.0 {
            Place::File(_) => Dialect::Sqlite,
            Place::Server(_) => Dialect::MySql,
        }
    }
}

fn parameters(mut options: MySqlConnectOptions, url: &Url) -> Result<MySqlConnectOptions, String> {
    let (mut mode, mut names_tls) = (None, false);
    for (key, value) in url.query_pairs() {
        names_tls |= key.starts_with("ssl");
        options = match &*key.replace('-', "_") {
            "ssl_ca" => match read_pem(&value)? {
                Some(pem) => options.ssl_ca_from_pem(pem),
                None => options.ssl_ca(&*value),
            },
            "ssl_cert" => match read_pem(&value)? {
                Some(pem) => options.ssl_client_cert_from_pem(pem),
                None => options.ssl_client_cert(&*value),
            },
            "ssl_key" => match read_pem(&value)? {
                Some(pem) => options.ssl_client_key_from_pem(pem),
                None => options.ssl_client_key(&*value),
            },
            "ssl_mode" => {
                let known = "disabled, preferred, required, verify_ca or verify_identity";
                let said = value.parse();
                mode = Some(said.map_err(|_| format!("has an ssl_mode that is not {known}"))?);
                options
            }
            // These PyMySQL options request verification, which any `ssl` parameter already implies here.
            "ssl_verify_cert" | "ssl_verify_identity" | "ssl_check_hostname"
                if value.eq_ignore_ascii_case("true") =>
            {
                options
            }
            "unix_socket" => options.socket(&*value),
            // These options matter only to the Python driver.
            "charset" | "plugin" => options,
            _ => {
                let known = "ssl_ca, ssl_cert, ssl_key, ssl_mode, unix_socket";
                return Err(format!("has the parameter {key:?}; known are {known}"));
            }
        };
    }
    Ok(options.ssl_mode(mode.unwrap_or(match names_tls {
        true => MySqlSslMode::VerifyIdentity,
        false => MySqlSslMode::Preferred,
    })))
}

/// Reads a PEM file. Returns `None` on an operating system error: the file may be meant for another machine, and
/// connecting reports the error.
fn read_pem(path: &str) -> Result<Option<Vec<u8>>, String> {
    match glimpse_text::read(path) {
        Ok(text) => Ok(Some(text.into_bytes())),
        Err(cause) if cause.raw_os_error().is_some() => Ok(None),
        Err(cause) => Err(format!("names {path}: {cause}")),
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::File(path) => write!(f, "sqlite:///{}", path.display()),
            Place::Server(it) => {
                let (user, host, port) = (it.get_username(), it.get_host(), it.get_port());
                let name = it.get_database().unwrap_or_default();
                write!(f, "mysql://{user}@{host}:{port}/{name}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_glance_are_read_and_shown_without_their_passwords() {
        for (url, shown) in [
            ("sqlite:////var/g.db?timeout=30", "sqlite:////var/g.db"),
            ("sqlite:///g.db", "sqlite:///g.db"),
            (
                "mysql+pymysql://glance:s%40cret@db/glance?charset=utf8&plugin=dbcounter",
                "mysql://glance@db:3306/glance",
            ),
        ] {
            assert_eq!(Target::parse(url, None).unwrap().to_string(), shown);
        }
    }

    #[test]
    fn what_could_be_a_wish_for_tls_is_followed_or_refused() {
        let mode = |query: &str| {
            let target = Target::parse(&format!("mysql://u:secret@db/g?{query}"), None)?;
            let Place::Server(options) = target.0 else {
                panic!("no server")
            };
            Ok::<_, String>(format!("{:?}", options.get_ssl_mode()))
        };
        assert_eq!(mode("").unwrap(), "Preferred");
        assert_eq!(mode("ssl_ca=/ca.pem").unwrap(), "VerifyIdentity");
        assert_eq!(mode("ssl_verify_cert=true").unwrap(), "VerifyIdentity");
        assert!(mode("ssl_ca=/dev/zero").unwrap_err().contains("larger"));
        assert_eq!(mode("ssl-mode=required&ssl-ca=c").unwrap(), "Required");
        for query in ["ssl=true", "ssl_mode=yes", "read_default_file=/etc/my.cnf"] {
            assert!(!mode(query).unwrap_err().contains("secret"));
        }
    }
}
