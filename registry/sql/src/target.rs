//! Parses a database URL in the format of Glance's `[database] connection` option.

use std::{fmt, fs::File, io::Read as _, path::PathBuf};

use anyhow::{Result, anyhow, bail};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use url::Url;

const UNENCODED_AT: &str = "cannot be parsed: write an @ in the password as %40";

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
pub struct Target(pub(crate) Address);

#[derive(Clone)]
pub(crate) enum Address {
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
                "" | ":memory:" => Err("has no file path".to_owned()),
                path => Ok(Self(Address::File(path.into()))),
            };
        }

        let url = Url::parse(&Self::encode_login(url))
            .map_err(|cause| format!("is not a valid URL: {cause}"))?;
        if !matches!(url.scheme().split('+').next(), Some("mysql" | "mariadb")) {
            return Err("must begin with sqlite:/// or mysql://".to_owned());
        }
        // Reject a password with an unencoded `@`, as in `user:a@b/c@host/name`. Parts of it would be parsed, and later
        // shown, as the host and the database name.
        let has_host = |part: &str| {
            part.split_once('@')
                .is_some_and(|(_, rest)| rest.contains('/'))
        };
        let mut parts = url.fragment().into_iter().chain([url.path()]);
        if parts.any(has_host) {
            return Err(UNENCODED_AT.to_owned());
        }

        let text = |part: &str| percent_decode_str(part).decode_utf8_lossy().into_owned();
        let name = text(url.path().trim_start_matches('/'));
        if name.is_empty() {
            return Err("has no database name".to_owned());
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
        let options =
            apply_mysql_url_parameters(options, &url).map_err(|error| error.to_string())?;
        Ok(Self(Address::Server(Box::new(options))))
    }

    /// Percent-encodes `/`, `?`, `#` and `@` in the user and password of a URL. SQLAlchemy accepts the first three
    /// unencoded, because it reads the password up to the next `@`.
    pub fn encode_login(url: &str) -> String {
        const RESERVED: &AsciiSet = &CONTROLS.add(b'/').add(b'?').add(b'#').add(b'@');
        match split_url_credentials(url) {
            Some((scheme, login, rest)) => {
                format!("{scheme}://{}{rest}", utf8_percent_encode(login, RESERVED))
            }
            None => url.to_owned(),
        }
    }

    /// Returns the database's SQL dialect.
    pub const fn dialect(&self) -> Dialect {
        match self.0 {
            Address::File(_) => Dialect::Sqlite,
            Address::Server(_) => Dialect::MySql,
        }
    }
}

/// Splits a URL into its scheme, its `user:password`, and the rest from `@` on. Returns `None` if it has no password.
fn split_url_credentials(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let (user, after_user) = rest.split_once(':')?;
    let (password, after) = after_user.split_once('@')?;
    // `user@host:port/name?unix_socket=a@b` has no password.
    let is_parameter = user.contains('@') && password.contains('?') && password.contains('=');
    if user.contains('/') || is_parameter {
        return None;
    }
    // A host name contains no `@`, so every `@` before the last one belongs to the password.
    let host = after.split(['/', '?', '#']).next()?;
    let more = host.rfind('@').map_or(0, |index| index + 1);
    let (login, rest) = rest.split_at_checked(user.len() + 1 + password.len() + more)?;
    Some((scheme, login, rest))
}

fn apply_mysql_url_parameters(
    mut options: MySqlConnectOptions,
    url: &Url,
) -> Result<MySqlConnectOptions> {
    let mut mode = None;
    let mut names_tls = false;

    for (key, value) in url.query_pairs() {
        names_tls |= key.starts_with("ssl");
        options = match &*key.replace('-', "_") {
            "ssl_ca" => match read_pem_only_if_bom(&value)? {
                Some(pem) => options.ssl_ca_from_pem(pem),
                None => options.ssl_ca(&*value),
            },
            "ssl_cert" => match read_pem_only_if_bom(&value)? {
                Some(pem) => options.ssl_client_cert_from_pem(pem),
                None => options.ssl_client_cert(&*value),
            },
            "ssl_key" => match read_pem_only_if_bom(&value)? {
                Some(pem) => options.ssl_client_key_from_pem(pem),
                None => options.ssl_client_key(&*value),
            },
            "ssl_mode" => {
                let known = "disabled, preferred, required, verify_ca or verify_identity";
                let parsed = value.parse();
                mode = Some(parsed.map_err(|_| anyhow!("has an ssl_mode that is not {known}"))?);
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
            // Do not quote the parameter's name in the error, because it may be part of a password.
            _ if url.query().is_some_and(|query| query.contains('@')) => {
                bail!("has an unknown parameter, or {UNENCODED_AT}");
            }
            _ => {
                let known = "ssl_ca, ssl_cert, ssl_key, ssl_mode, unix_socket";
                bail!("has the unknown parameter {key:?}; the supported parameters are {known}");
            }
        };
    }

    Ok(options.ssl_mode(mode.unwrap_or(if names_tls {
        MySqlSslMode::VerifyIdentity
    } else {
        MySqlSslMode::Preferred
    })))
}

/// Returns the decoded text of a PEM file that has a byte-order mark, which sqlx cannot read. Returns `None` for any
/// other file, which sqlx then reads at each connect, so it sees a renewed certificate and reports a missing file.
fn read_pem_only_if_bom(path: &str) -> Result<Option<Vec<u8>>> {
    let text = match glimpse_text::read_pem(path) {
        Ok(text) => text,
        Err(cause) if cause.raw_os_error().is_some() => return Ok(None),
        Err(cause) => bail!("refers to {path}, which cannot be read: {cause}"),
    };
    let mut start = [0; 2];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    let has_mark = read.is_ok() && matches!(start, [0xef, 0xbb] | [0xff, 0xfe] | [0xfe, 0xff]);
    Ok(has_mark.then(|| text.into_bytes()))
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Address::File(path) => write!(f, "sqlite:///{}", path.display()),
            Address::Server(it) => {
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
    fn displayed_url_omits_password() {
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
    fn database_url_tls_parameters_are_applied_or_rejected() {
        let mode = |query: &str| {
            let target = Target::parse(&format!("mysql://u:secret@db/g?{query}"), None)?;
            let Address::Server(options) = target.0 else {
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

    #[test]
    fn pem_is_inlined_only_with_bom() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        std::fs::write(path, b"M\xfcller\r\npem\r\n").unwrap();
        assert_eq!(read_pem_only_if_bom(path).unwrap(), None);
        std::fs::write(path, "\u{feff}pem\r\n").unwrap();
        assert_eq!(read_pem_only_if_bom(path).unwrap(), Some(b"pem\n".to_vec()));
    }

    #[test]
    fn database_url_passwords_are_parsed_like_sqlalchemy() {
        for (password, encoded) in [
            ("p#a/ss?x", "p%23a%2Fss%3Fx"),
            ("12/Secret?a=b", "12%2FSecret%3Fa=b"),
            ("a@b:%40", "a%40b:%40"),
        ] {
            let url = format!("mysql://u:{password}@db/g");
            assert_eq!(
                Target::encode_login(&url),
                format!("mysql://u:{encoded}@db/g")
            );
            let shown = Target::parse(&url, None).unwrap().to_string();
            assert_eq!(shown, "mysql://u@db:3306/g");
        }
        for password in ["a@b/Secret", "a@b/c?Secret", "a@Secret/c#d"] {
            let url = format!("mysql://u:{password}@db/g");
            let error = Target::parse(&url, None).err().unwrap();
            assert!(
                error.contains("%40") && !error.contains("Secret"),
                "{error}"
            );
        }
        for url in ["mysql://u@db:1/g?unix_socket=/a@b", "sqlite:///a:b@c"] {
            assert_eq!(Target::encode_login(url), url);
        }
    }
}
