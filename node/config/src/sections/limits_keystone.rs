//! `[limits.keystone]`: the account that reads unified limits, like Glance's `[oslo_limit]`. It works in every
//! `auth.mode`.

use std::path::PathBuf;

use glimpse_base::{Secret, values};

glimpse_base::section! {
    /// The `[limits.keystone]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct LimitsKeystoneConfig {
        /// Keystone's base URL. Empty uses the `[auth.keystone]` account.
        pub auth_url: String;
        /// Name of the user.
        pub username: String = "glance".to_owned();
        /// User ID, instead of name and domain.
        pub user_id: String;
        /// Password of the user. Prefer `password_file`.
        pub password: Secret;
        /// File with the password.
        pub password_file: Option<PathBuf>, with "values::optional_path";
        /// Project of the token. Without one, it has system scope.
        pub project_name: String;
        /// Project ID, instead of name and domain.
        pub project_id: String;
        /// User's domain name.
        pub user_domain_name: String = "Default".to_owned();
        /// User's domain ID, instead of its name.
        pub user_domain_id: String;
        /// Project's domain name.
        pub project_domain_name: String = "Default".to_owned();
        /// Project's domain ID, instead of its name.
        pub project_domain_id: String;
        /// Application credential ID, instead of user and password.
        pub application_credential_id: String;
        /// Application credential name, instead of its ID.
        pub application_credential_name: String;
        /// Application credential secret. Prefer `application_credential_secret_file`.
        pub application_credential_secret: Secret;
        /// File with the application credential's secret.
        pub application_credential_secret_file: Option<PathBuf>, with "values::optional_path";
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub cafile: Option<PathBuf>, with "values::optional_path";
        /// Client certificate (PEM file).
        pub certfile: Option<PathBuf>, with "values::optional_path";
        /// Private key (PEM file).
        pub keyfile: Option<PathBuf>, with "values::optional_path";
        /// Skip certificate verification.
        pub insecure: bool = false;
        /// This service's Keystone endpoint, which selects the limits' service and region.
        pub endpoint_id: String;
        /// Region of the limits without `endpoint_id`. Empty means `auth.keystone.region_name`.
        pub region_name: String;
    }
}
