//! Validates that each site has a unique name and usable credentials, and that placement rules name only existing
//! sites.

use std::collections::BTreeSet;

use glimpse_keystone::cloud::credentials::validate_cloud_login_settings;

use crate::{Config, Problems, problems::is_header_safe_http_url};

impl Config {
    pub(super) fn check_sites(&self, found: &mut Problems) {
        let mut names = BTreeSet::new();
        for (index, site) in self.sites.iter().enumerate() {
            let mut refuse =
                |key, message: &str| found.add(format!("sites[{index}].{key}"), message);
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            if !(1..=64).contains(&site.name.len()) || !site.name.chars().all(is_plain) {
                refuse("name", "must be 1 to 64 letters, digits, '-', '_' or '.'");
            } else if !names.insert(&site.name) {
                refuse("name", "is already used by another site");
            }
            let may_be_empty = site.credentials.is_some() && site.endpoint.is_empty();
            if !may_be_empty && !is_header_safe_http_url(&site.endpoint) {
                let message = "must be a URL such as \"https://images.example.org\"";
                refuse("endpoint", message);
            }
            if let Err(cause) =
                validate_cloud_login_settings(site.credentials.as_deref(), &site.name)
            {
                refuse("credentials", &cause.to_string());
            }
        }
        for (index, rule) in self.placement.iter().enumerate() {
            for name in &rule.sites {
                if self.sites.iter().all(|site| site.name != *name) {
                    let key = format!("placement[{index}].sites");
                    found.add(key, format!("there is no site {name:?} in [[sites]]"));
                }
            }
        }
    }
}
