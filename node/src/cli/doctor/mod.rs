//! `glimpse doctor`. A node or an edge runs the checks, but only the hosts of Nova and Cinder can tell whether `/raw` is
//! safe for them. There, `doctor clones` reads the service's files itself, and changes nothing.

mod advice;
mod ceph;
mod cinder;
mod nova;
mod service;

use std::path::PathBuf;

use clap::Args;
use glimpse_cli::{
    doctor::{DoctorCommand, DoctorReport, run_checks},
    output::{CommandError, CommandResult, print_message},
};
use glimpse_config::service_options::ServiceFileError;
use serde_json::json;

use self::{
    advice::Advice,
    ceph::CephCluster,
    service::{Configuration, Service},
};

#[derive(Debug, Args)]
pub(super) struct Doctor {
    #[command(flatten)]
    listener: DoctorCommand,
    /// For clones: a configuration file or directory of nova-compute; repeat it in the service's order
    #[arg(long, value_name = "PATH")]
    nova_config: Vec<PathBuf>,
    /// For clones: a configuration file or directory of cinder-volume; repeat it in the service's order
    #[arg(long, value_name = "PATH")]
    cinder_config: Vec<PathBuf>,
    /// For clones: Nova's instances directory on this host, if Nova's container has it at another path
    #[arg(long, value_name = "DIR")]
    instances_path: Option<PathBuf>,
}

impl Doctor {
    pub(super) fn run(&self) -> CommandResult {
        let is_about_clones = self.listener.checks == ["clones"];
        let is_for_this_host = is_about_clones && !self.listener.common.names_listener();
        let names_files = !(self.nova_config.is_empty() && self.cinder_config.is_empty());

        let (node, configurations) = if is_for_this_host && names_files {
            let named = self.read_named_services();
            (
                None,
                named.map_err(|cause| CommandError::Usage(cause.to_string()))?,
            )
        } else if is_for_this_host {
            self.check_this_host()?
        } else if names_files || self.instances_path.is_some() {
            let message = "--nova-config, --cinder-config and --instances-path are only for `doctor clones` without \
                --config or --endpoint";
            return Err(CommandError::Usage(message.to_owned()));
        } else {
            if is_about_clones && find_services().next().is_some() {
                print_message(
                    "warning: with --config or --endpoint, this host's Nova and Cinder are not checked",
                );
            }
            (Some(run_checks(&self.listener)?), Vec::new())
        };
        let services = self.advise(&configurations);

        let mut is_healthy = !services.iter().any(Advice::is_harmful);
        let mut checks = json!({});
        let mut texts = Vec::new();
        if let Some(node) = node {
            is_healthy &= node.is_healthy;
            checks = node.checks;
            texts.push(node.text);
        }
        texts.extend(services.iter().map(Advice::text));

        let report = json!({"well": is_healthy, "checks": checks, "services": services});
        let output = self.listener.common.output();
        Ok(output.print(&report, u8::from(!is_healthy), || texts.join("\n")))
    }

    fn read_named_services(&self) -> Result<Vec<Configuration>, ServiceFileError> {
        let mut services = Vec::new();
        for (service, paths) in [
            (Service::Nova, &self.nova_config),
            (Service::Cinder, &self.cinder_config),
        ] {
            if !paths.is_empty() {
                services.push(service.read(paths)?);
            }
        }
        Ok(services)
    }

    /// Reads the services that have their files in the usual places, and checks the node if this host has one.
    fn check_this_host(&self) -> Result<(Option<DoctorReport>, Vec<Configuration>), CommandError> {
        let node = run_checks(&self.listener);

        let mut services = Vec::new();
        for found in find_services() {
            match found {
                Ok(configuration) => services.push(configuration),
                // The user may have meant the node, whose check does not need root.
                Err(cause) if node.is_ok() => {
                    print_message(&format!("warning: cannot check {cause}"))
                }
                Err(cause) => return Err(CommandError::Usage(format!("cannot check {cause}"))),
            }
        }

        if services.is_empty() && node.is_err() {
            print_message(
                "found no configuration of nova-compute or cinder-volume; name one with --nova-config or --cinder-config",
            );
        }
        if services.is_empty() {
            return Ok((Some(node?), services));
        }

        // Most hosts of these services have no node, but `GLIMPSE_CONFIG` says that this one should.
        if let Err(cause) = &node
            && self.listener.common.config().path().is_some()
        {
            print_message(&format!(
                "warning: the node of GLIMPSE_CONFIG is not checked: {cause}"
            ));
        }
        Ok((node.ok(), services))
    }

    fn advise(&self, configurations: &[Configuration]) -> Vec<Advice> {
        if configurations.is_empty() {
            return Vec::new();
        }
        let stores = match self.listener.common.config().or_packaged_config().load() {
            Ok(config) => CephCluster::of_stores(&config.stores),
            Err(cause) => {
                print_message(&format!("warning: cannot read the node's stores: {cause}"));
                Vec::new()
            }
        };

        let instances = self.instances_path.as_deref();
        configurations
            .iter()
            .map(|configuration| match configuration.service {
                Service::Nova => nova::advise(configuration, &stores, instances),
                Service::Cinder => cinder::advise(configuration, &stores),
            })
            .collect()
    }
}

fn find_services() -> impl Iterator<Item = Result<Configuration, ServiceFileError>> {
    [Service::Nova, Service::Cinder]
        .into_iter()
        .flat_map(Service::find)
}
