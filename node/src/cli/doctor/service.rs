//! Finds and reads the configuration of nova-compute and cinder-volume, from packages or from Kolla.

use std::path::{Path, PathBuf};

use glimpse_base::text::ini::DEFAULT;
use glimpse_config::{
    nova_settings::{self, read_nova_options},
    service_options::{ServiceFileError, ServiceOptions, default_files, files_in_directory},
};

use super::ceph::CephCluster;

const CINDER_STATE_PATH: &str = "/var/lib/cinder";

/// Where Docker and Podman keep their volumes by default.
const VOLUME_DIRECTORIES: [&str; 2] = [
    "/var/lib/docker/volumes",
    "/var/lib/containers/storage/volumes",
];

/// A service that can keep its disks in Ceph.
#[derive(Debug, Clone, Copy)]
pub(super) enum Service {
    Nova,
    Cinder,
}

impl Service {
    pub(super) fn project(self) -> &'static str {
        match self {
            Self::Nova => "nova",
            Self::Cinder => "cinder",
        }
    }

    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Nova => "nova-compute",
            Self::Cinder => "cinder-volume",
        }
    }

    /// Reads a single file together with the others that the service reads by default. Directories and several paths are
    /// read exactly as given, as on the service's command line.
    pub(super) fn read(self, paths: &[PathBuf]) -> Result<Configuration, ServiceFileError> {
        let mut files = Vec::new();
        for path in paths {
            if path.is_dir() {
                files.extend(files_in_directory(path)?);
            } else if paths.len() == 1 && path.exists() {
                files.extend(default_files(path, self.program())?);
            } else {
                files.push(path.clone());
            }
        }

        let options = match self {
            Self::Nova => read_nova_options(&files)?,
            Self::Cinder => {
                let mut options = ServiceOptions::default();
                options.set(DEFAULT, "state_path", CINDER_STATE_PATH);
                options.set(DEFAULT, "image_conversion_dir", "$state_path/conversion");
                options.read(&files, &[])?;
                options
            }
        };
        Ok(Configuration {
            service: self,
            files,
            options,
        })
    }

    /// Reads the configurations that this host has in the usual places.
    pub(super) fn find(self) -> Vec<Result<Configuration, ServiceFileError>> {
        let (project, program) = (self.project(), self.program());
        // A controller may have the same file for the other programs of the project. Only ours needs this option.
        let required = match self {
            Self::Nova => "compute_driver",
            Self::Cinder => "enabled_backends",
        };

        let mut found = Vec::new();
        for directory in [format!("/etc/{project}"), format!("/etc/kolla/{program}")] {
            let file = PathBuf::from(format!("{directory}/{project}.conf"));
            if matches!(file.try_exists(), Ok(false)) {
                continue;
            }
            match self.read(&[file]) {
                Ok(configuration) if configuration.options.text(DEFAULT, required).is_empty() => {}
                result => found.push(result),
            }
        }
        found
    }
}

/// The files of a service, and what they set.
pub(super) struct Configuration {
    pub(super) service: Service,
    pub(super) files: Vec<PathBuf>,
    pub(super) options: ServiceOptions,
}

impl Configuration {
    /// Kolla puts a `config.json` beside each container's files.
    pub(super) fn is_from_kolla(&self) -> bool {
        self.files
            .iter()
            .any(|file| file.with_file_name("config.json").exists())
    }

    /// Returns where this host has a path of the service. Kolla keeps the service's state in a volume.
    pub(super) fn path_on_host(&self, path: &str) -> PathBuf {
        let (state_path, volume) = match self.service {
            Service::Nova => (nova_settings::STATE_PATH, "nova_compute"),
            Service::Cinder => (CINDER_STATE_PATH, "cinder"),
        };
        if self.is_from_kolla()
            && let Ok(rest) = Path::new(path).strip_prefix(state_path)
        {
            for directory in VOLUME_DIRECTORIES {
                let data = Path::new(directory).join(volume).join("_data");
                if data.exists() {
                    return data.join(rest);
                }
            }
        }
        path.into()
    }

    /// Reads the `ceph.conf` that the service has at `path`. Kolla copies it there from beside the service's own files.
    pub(super) fn ceph_cluster(&self, path: &str) -> CephCluster {
        let path = Path::new(path);
        if self.is_from_kolla()
            && let Some(directory) = self.files.first().and_then(|file| file.parent())
            && let Ok(name) = path.strip_prefix("/etc/ceph")
        {
            let nested = directory.join("ceph").join(name);
            return CephCluster::read(if nested.exists() {
                nested
            } else {
                directory.join(name)
            });
        }
        CephCluster::read(path.into())
    }

    /// Returns true if the group has a login for Keystone, or refers to a group that has one.
    pub(super) fn has_login(&self, group: &str) -> bool {
        let other = self.options.text(group, "auth_section");
        let group = if other.is_empty() { group } else { &other };
        ["auth_type", "auth_plugin"]
            .iter()
            .any(|name| !self.options.text(group, name).is_empty())
    }

    pub(super) fn sends_service_token(&self) -> bool {
        self.options
            .boolean("service_user", "send_service_user_token")
            == Some(true)
            && self.has_login("service_user")
    }

    /// Returns the lines of a login as the service's own user. They never have its password.
    pub(super) fn login_lines(&self) -> Vec<String> {
        let mut lines = vec!["auth_type = password".to_owned()];
        for (name, alternative, placeholder) in [
            ("auth_url", "auth_url", "KEYSTONE_URL"),
            ("username", "user_id", self.service.project()),
            ("user_domain_id", "user_domain_name", "default"),
            ("project_name", "project_id", "service"),
            ("project_domain_id", "project_domain_name", "default"),
        ] {
            let known = [name, alternative].into_iter().find_map(|name| {
                let value = self.options.text("keystone_authtoken", name);
                (!value.is_empty()).then(|| format!("{name} = {value}"))
            });
            lines.push(known.unwrap_or_else(|| format!("{name} = {placeholder}")));
        }
        lines.push("password = PASSWORD".to_owned());
        lines
    }
}
