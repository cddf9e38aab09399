//! The advice about `/raw` for cinder-volume. All of its backends share the Image API's URL.

use glimpse_base::{disk_space::DiskSpace, text::ini::DEFAULT};

use super::{
    advice::Advice,
    ceph::{CephCluster, DEFAULT_CEPH_CONF},
    service::Configuration,
};

/// The drivers that clone an RBD location.
const CEPH_DRIVERS: [&str; 2] = [
    "cinder.volume.drivers.rbd.RBDDriver",
    "cinder.volume.drivers.ceph.rbd_iscsi.RBDISCSIDriver",
];

/// `stores` are the clusters of the node's stores.
pub(super) fn advise(configuration: &Configuration, stores: &[CephCluster]) -> Advice {
    let options = &configuration.options;
    let mut advice = Advice::new(
        configuration,
        find_hazards(configuration, stores),
        DEFAULT,
        "glance_api_servers",
    );
    if !advice.safe {
        return advice;
    }

    for backend in options.list(DEFAULT, "enabled_backends") {
        let cluster = backend_cluster(configuration, &backend);
        if cluster.has_store(stores).is_none() {
            advice
                .unconfirmed_clusters
                .push(format!("{backend}: {}", cluster.describe()));
        }
    }

    // Cinder ignores the login in [glance] unless that group itself has an auth_type.
    if options.text("glance", "auth_type").is_empty() && !configuration.sends_service_token() {
        advice
            .obstacles
            .push("Cinder has no login for the Image API, so it sees no locations.".to_owned());
        advice.lines.push("# Before 2025.2, name this section [service_user], and add send_service_user_token = true.".to_owned());
        advice.lines.push("[glance]".to_owned());
        advice.lines.extend(configuration.login_lines());
    }

    advice.notes.push(describe_conversion_space(configuration));
    advice
}

fn find_hazards(configuration: &Configuration, stores: &[CephCluster]) -> Vec<String> {
    let mut hazards = Vec::new();
    let (mut safe, mut others) = (Vec::new(), Vec::new());
    for backend in configuration.options.list(DEFAULT, "enabled_backends") {
        if let Some(hazard) = find_backend_hazard(configuration, &backend, stores) {
            hazards.push(hazard);
            others.push(backend);
        } else {
            safe.push(backend);
        }
    }

    if safe.is_empty() && others.is_empty() {
        hazards.push(
            "These files have no enabled_backends, so they are not all that cinder-volume reads."
                .to_owned(),
        );
    } else if !safe.is_empty() && !others.is_empty() {
        hazards.push(format!(
            "All backends share one URL. To clone, keep `enabled_backends = {}` here, and start a second cinder-volume on \
             this host with one more file that has `enabled_backends = {}`. Then check that one, with --cinder-config for \
             each of its files.",
            others.join(","),
            safe.join(","),
        ));
    }
    hazards
}

fn backend_option(configuration: &Configuration, backend: &str, name: &str) -> String {
    let options = &configuration.options;
    let own = options.get(backend, name);
    own.unwrap_or_else(|| options.text("backend_defaults", name))
}

/// Without `rbd_ceph_conf`, Ceph looks for a file with the cluster's name.
fn backend_cluster(configuration: &Configuration, backend: &str) -> CephCluster {
    let file = backend_option(configuration, backend, "rbd_ceph_conf");
    let name = backend_option(configuration, backend, "rbd_cluster_name");
    match (file.as_str(), name.as_str()) {
        ("", "") => configuration.ceph_cluster(DEFAULT_CEPH_CONF),
        ("", name) => configuration.ceph_cluster(&format!("/etc/ceph/{name}.conf")),
        (file, _) => configuration.ceph_cluster(file),
    }
}

fn find_backend_hazard(
    configuration: &Configuration,
    backend: &str,
    stores: &[CephCluster],
) -> Option<String> {
    let option = |name: &str| backend_option(configuration, backend, name);
    let cluster = backend_cluster(configuration, backend);
    if !CEPH_DRIVERS.contains(&option("volume_driver").as_str()) {
        Some(format!(
            "The backend {backend} is not Ceph. Each of its volumes would need the image's whole virtual size in \
             image_conversion_dir."
        ))
    } else if !option("replication_device").is_empty() {
        Some(format!(
            "The backend {backend} has a replication_device. Ceph does not mirror a clone of a raw copy, so creating a \
             replicated volume from an image would fail."
        ))
    } else if cluster.has_store(stores) == Some(false) {
        Some(format!(
            "The node has no RBD store in the Ceph cluster of the backend {backend} ({}). Each of its volumes would \
             need the image's whole virtual size in image_conversion_dir.",
            cluster.describe()
        ))
    } else {
        None
    }
}

/// The configuration does not show whether tenants encrypt or rebuild volumes, so this can only state the limit.
fn describe_conversion_space(configuration: &Configuration) -> String {
    let directory =
        configuration.path_on_host(&configuration.options.text(DEFAULT, "image_conversion_dir"));
    let mut note = format!(
        "An encrypted volume is no clone, and needs the image's whole virtual size in {}. Rebuilding a volume needs it twice.",
        directory.display()
    );

    // Cinder creates the directory when it first needs it.
    if let Some(existing) = directory.ancestors().find(|path| path.exists())
        && let Ok(space) = DiskSpace::of(existing)
    {
        let gib = space.free as f64 / f64::from(1_u32 << 30);
        note += &format!(" {gib:.1} GiB are free there.");
    }
    note
}
