//! Validates that each site has a unique name and usable credentials, and that placement rules name only existing
//! sites.

use super::is_url;
use crate::{Config, Problem, cloud::credentials, sections::sites::load_site_cloud};

impl Config {
    pub(super) fn check_sites(&self, found: &mut Vec<Problem>) {
        for (index, site) in self.sites.iter().enumerate() {
            let mut wrong =
                |key, what: &str| found.push(Problem::new(format!("sites[{index}].{key}"), what));
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            if !(1..=64).contains(&site.name.len()) || !site.name.chars().all(is_plain) {
                wrong("name", "must be 1 to 64 letters, digits, '-', '_' and '.'");
            } else if self
                .sites
                .iter()
                .take(index)
                .any(|other| other.name == site.name)
            {
                wrong("name", "is that of another site");
            }
            let may_be_empty = site.credentials.is_some() && site.endpoint.is_empty();
            if !may_be_empty && !is_url(&site.endpoint) {
                wrong(
                    "endpoint",
                    "must be a URL such as \"https://images.example.org\"",
                );
            }
            if let Err(cause) = load_site_cloud(site).and_then(|cloud| credentials::check(&cloud)) {
                wrong("credentials", &cause);
            }
        }
        for (index, rule) in self.placement.iter().enumerate() {
            for name in &rule.sites {
                if self.sites.iter().all(|site| site.name != *name) {
                    let key = format!("placement[{index}].sites");
                    found.push(Problem::new(key, format!("there is no site {name:?}")));
                }
            }
        }
        if self.workers.site_replicator.at_once == 0 {
            found.push(Problem::new(
                "workers.site_replicator.at_once",
                "must be at least 1",
            ));
        }
    }
}
