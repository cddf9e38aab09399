//! The advice about `/raw` for nova-compute.

use std::path::Path;

use glimpse_base::text::ini::DEFAULT;
use glimpse_config::{nova_settings::NovaSettings, service_options::ServiceOptions};
use glimpse_nova::cache::unused::{is_filled_by_edge, sort_cached_images};

use super::{
    advice::Advice,
    ceph::{CephCluster, DEFAULT_CEPH_CONF},
    service::Configuration,
};

const GLANCE: &str = "glance";

/// `stores` are the clusters of the node's stores. `instances` replaces the directory that the configuration names.
pub(super) fn advise(
    configuration: &Configuration,
    stores: &[CephCluster],
    instances: Option<&Path>,
) -> Advice {
    let options = &configuration.options;
    let settings = NovaSettings::from_options(options);

    let cluster = match options.text("libvirt", "images_rbd_ceph_conf").as_str() {
        "" => configuration.ceph_cluster(DEFAULT_CEPH_CONF),
        file => configuration.ceph_cluster(file),
    };

    // The deprecated option takes precedence.
    let url_option = if options.list(GLANCE, "api_servers").is_empty() {
        "endpoint_override"
    } else {
        "api_servers"
    };
    let mut advice = Advice::new(
        configuration,
        find_hazards(options, &settings, &cluster, stores),
        GLANCE,
        url_option,
    );
    if !advice.safe {
        return advice;
    }
    if cluster.has_store(stores).is_none() {
        advice.unconfirmed_clusters.push(cluster.describe());
    }

    if !configuration.sends_service_token() {
        advice
            .obstacles
            .push("Nova sends no service token, so it sees no locations.".to_owned());
        advice
            .lines
            .extend(["[service_user]", "send_service_user_token = true"].map(str::to_owned));
        if !configuration.has_login("service_user") {
            advice.lines.extend(configuration.login_lines());
        }
    }

    let configured = configuration.path_on_host(&settings.instances_path);
    examine_image_cache(
        &mut advice,
        instances.unwrap_or(&configured),
        &settings.base_directory,
    );
    advice
}

fn find_hazards(
    options: &ServiceOptions,
    settings: &NovaSettings,
    cluster: &CephCluster,
    stores: &[CephCluster],
) -> Vec<String> {
    const DOWNLOADS: &str =
        "Nova would clone nothing, and download the whole virtual size of each image.";
    const UNVERIFIED: &str = "Nova verifies no clone, so it would boot unsigned images.";

    let mut hazards = Vec::new();
    let driver = options.text(DEFAULT, "compute_driver");
    if !driver.is_empty() && !driver.contains("libvirt") {
        hazards.push(format!("compute_driver is {driver}. {DOWNLOADS}"));
    } else if settings.images_type != "rbd" {
        hazards.push(format!(
            "images_type is {}, not rbd. {DOWNLOADS}",
            settings.images_type
        ));
    } else if cluster.has_store(stores) == Some(false) {
        let cluster = cluster.describe();
        hazards.push(format!(
            "The node has no RBD store in Nova's Ceph cluster ({cluster}). {DOWNLOADS}"
        ));
    }

    if settings.verifies_signatures {
        hazards.push(format!("verify_glance_signatures is on. {UNVERIFIED}"));
    } else if options.boolean(GLANCE, "enable_certificate_validation") == Some(true)
        && !options
            .list(GLANCE, "default_trusted_certificate_ids")
            .is_empty()
    {
        hazards.push(format!(
            "default_trusted_certificate_ids makes Nova verify each download. {UNVERIFIED}"
        ));
    }
    hazards
}

/// Nova imports a cached file instead of asking for a clone, and keeps it while any server on the host has that image.
fn examine_image_cache(advice: &mut Advice, instances: &Path, base_directory: &str) {
    let base = instances.join(base_directory);
    let shown = base.display();
    let found = if base_directory.contains('$') {
        Err("its name refers to an option that no file sets".to_owned())
    } else if let Err(cause) = instances.read_dir() {
        Err(format!(
            "{cause}; give the instances directory with --instances-path"
        ))
    } else {
        sort_cached_images(instances, &base).map_err(|cause| cause.to_string())
    };

    if is_filled_by_edge(instances) {
        advice.obstacles.push(format!(
            "An edge puts images into {shown}. End that with `glimpse edge leave`."
        ));
    }
    let images = match found {
        Ok(images) => images,
        Err(cause) => {
            advice.obstacles.push(format!(
                "Nova clones no image that has a file in {shown}, and that directory cannot be checked: {cause}."
            ));
            return;
        }
    };

    if !images.unused.is_empty() {
        let count = images.unused.len();
        advice.obstacles.push(format!(
            "Nova imports the images in {shown} instead of cloning them. Unused files: {count}."
        ));
        advice.files_to_remove = images
            .unused
            .iter()
            .map(|file| file.display().to_string())
            .collect();
    }
    if images.used > 0 {
        advice.notes.push(format!(
            "Files in {shown} that local disks need: {}. Their images are not cloned on this host.",
            images.used
        ));
    }
}
