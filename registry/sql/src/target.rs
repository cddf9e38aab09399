//! Parses a database URL in the format of Glance's `[database] connection` option.

mod option_file;
mod parameters;
mod tls_files;

use std::{fmt, path::PathBuf};

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sqlx::mysql::MySqlConnectOptions;
use url::Url;

use self::parameters::Parameters;
pub(crate) use self::tls_files::TlsFiles;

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
    Server(Box<MySqlConnectOptions>, TlsFiles),
}

impl Target {
    /// Parses `sqlite:///relative`, `sqlite:////absolute` or `mysql[+driver]://user[:password]@host[:port]/name[?...]`.
    /// `password` overrides a password in the URL. Reads the option file that the URL names.
    ///
    /// # Errors
    /// Returns a message for the operator that contains no secrets. An unknown parameter is an error, because it might
    /// be a request for TLS.
    pub fn parse(url: &str, password: Option<&str>) -> Result<Self, String> {
        if let Some(("sqlite" | "sqlite+pysqlite", rest)) = url.split_once(":///") {
            let path = rest.split('?').next().unwrap_or_default();
            return match path {
                "" | ":memory:" => Err("has no file path".to_owned()),
                path => Ok(Self(Address::File(path.into()))),
            };
        }

        // SQLAlchemy accepts a login without a host, as in `user@/name?unix_socket=PATH`. `Url` does not.
        let encoded = Self::encode_login(url);
        let (parsed, names_host) = match encoded.split_once("@/") {
            Some((login, rest)) if login.matches('/').count() == 2 => {
                (Url::parse(&format!("{login}@localhost/{rest}")), false)
            }
            _ => (Url::parse(&encoded), true),
        };
        let url = parsed.map_err(|cause| format!("is not a valid URL: {cause}"))?;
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

        let address = Parameters::read(&url, names_host)
            .and_then(|parameters| parameters.to_address(password));
        address.map(Self).map_err(|error| error.to_string())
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

    /// Returns the MySQL option file that [`Self::parse`] reads for a URL with this query.
    pub fn option_file(query: &str) -> Option<PathBuf> {
        option_file::path(query)
    }

    /// Returns the database's SQL dialect.
    pub const fn dialect(&self) -> Dialect {
        match self.0 {
            Address::File(_) => Dialect::Sqlite,
            Address::Server(..) => Dialect::MySql,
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

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Address::File(path) => write!(f, "sqlite:///{}", path.display()),
            Address::Server(options, _) => {
                let (user, host, port) = (
                    options.get_username(),
                    options.get_host(),
                    options.get_port(),
                );
                let name = options.get_database().unwrap_or_default();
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
            let Address::Server(options, _) = target.0 else {
                panic!("no server")
            };
            Ok::<_, String>(format!("{:?}", options.get_ssl_mode()))
        };
        assert_eq!(mode("").unwrap(), "Preferred");
        assert_eq!(mode("ssl_ca=/ca.pem").unwrap(), "VerifyIdentity");
        assert_eq!(mode("ssl_verify_cert=true").unwrap(), "VerifyIdentity");
        assert!(mode("ssl_ca=/dev/zero").unwrap_err().contains("larger"));
        assert_eq!(mode("ssl-mode=required&ssl-ca=c").unwrap(), "Required");
        for query in ["ssl=true", "ssl_mode=yes", "read_default_file=/absent.cnf"] {
            assert!(!mode(query).unwrap_err().contains("secret"));
        }
    }

    #[test]
    fn database_url_parameters_are_read_like_pymysql() {
        for (query, mode) in [
            ("ssl_ca=/ca.pem&ssl_verify_cert", "VerifyIdentity"),
            ("ssl_ca=", "Preferred"),
            ("ssl_cert=/cert.pem&ssl_key=/key.pem", "VerifyIdentity"),
            ("ssl_cert=/cert.pem&ssl_verify_cert=false", "Required"),
            ("ssl_verify_identity=1&ssl_verify_cert=0", "VerifyIdentity"),
            ("ssl_ca=/ca.pem&ssl_check_hostname=False", "VerifyCa"),
            ("ssl_ca=/ca.pem&ssl_verify_cert=no", "Required"),
            ("ssl_ca=/ca.pem&ssl_disabled=True", "Disabled"),
            ("ssl_disabled=false", "Preferred"),
            (
                "binary_prefix=true&use_unicode=1&read_timeout=9",
                "Preferred",
            ),
        ] {
            let options = server_options(&format!("mysql://u@db/g?{query}"));
            assert_eq!(format!("{:?}", options.get_ssl_mode()), mode, "{query}");
        }

        let options = server_options("mysql+pymysql://u:p@/g?unix_socket=/run/db.sock");
        assert_eq!(options.get_socket().unwrap().to_str(), Some("/run/db.sock"));
        let target = Target::parse("mysql://u@db/g?user=v&host=other&port=1&db=h", None);
        assert_eq!(target.unwrap().to_string(), "mysql://v@other:1/h");
    }

    #[test]
    fn option_file_fills_what_the_url_lacks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[DEFAULT]\nport = 1\n[client]\nssl=0\n!includedir /etc/my.cnf.d\n# host = old\nHost: db\n\
                    user = 'u'\ndatabase=g\n[verified]\nssl-ca = /ca.pem\n[known]\nssl_cert = /cert.pem\n";
        std::fs::write(file.path(), text).unwrap();
        let query = format!("read_default_file={}", file.path().display());

        for (start, shown) in [
            ("mysql://", "mysql://u@db:1/g"),
            ("mysql://v:p@/h", "mysql://v@db:1/h"),
            ("mysql://v@other:2/h", "mysql://v@other:2/h"),
        ] {
            let target = Target::parse(&format!("{start}?{query}"), None);
            assert_eq!(target.unwrap().to_string(), shown);
        }
        for (group, mode) in [
            ("client", "Preferred"),
            ("verified", "VerifyIdentity"),
            ("known", "Required"),
        ] {
            let url = format!("mysql://u@db/g?{query}&read_default_group={group}");
            assert_eq!(format!("{:?}", server_options(&url).get_ssl_mode()), mode);
        }
    }

    #[test]
    fn query_selects_the_option_file() {
        let in_home = format!(
            "{}/.my.cnf",
            std::env::var("HOME").as_deref().unwrap_or("~")
        );
        for (query, expected) in [
            ("charset=utf8&read_default_file=", None),
            ("read_default_group=g", Some("/etc/my.cnf")),
            ("read_default_file=%2Fa&read_default_group=g", Some("/a")),
            ("read_default_group=g&read-default-file=/a", Some("/a")),
            ("read_default_file=~/.my.cnf", Some(in_home.as_str())),
        ] {
            let expected = expected.map(PathBuf::from);
            assert_eq!(Target::option_file(query), expected, "{query}");
        }
    }

    fn server_options(url: &str) -> MySqlConnectOptions {
        let Address::Server(options, _) = Target::parse(url, None).unwrap().0 else {
            panic!("no server")
        };
        *options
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
