//! The advice about `/raw` for cinder-volume. All of its backends share the Image API's URL.

use glimpse_base::{disk_space::DiskSpace, text::ini::DEFAULT};
use glimpse_config::service_options::ServiceOptions;

use super::{advice::Advice, service::Configuration};

/// The drivers that clone an RBD location.
const CEPH_DRIVERS: [&str; 2] = [
    "cinder.volume.drivers.rbd.RBDDriver",
    "cinder.volume.drivers.ceph.rbd_iscsi.RBDISCSIDriver",
];

pub(super) fn advise(configuration: &Configuration) -> Advice {
    let options = &configuration.options;
    let mut advice = Advice::new(
        configuration,
        find_hazards(options),
        DEFAULT,
        "glance_api_servers",
    );
    if !advice.safe {
        return advice;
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

fn find_hazards(options: &ServiceOptions) -> Vec<String> {
    let mut hazards = Vec::new();
    let (mut safe, mut others) = (Vec::new(), Vec::new());
    for backend in options.list(DEFAULT, "enabled_backends") {
        if let Some(hazard) = find_backend_hazard(options, &backend) {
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

fn find_backend_hazard(options: &ServiceOptions, backend: &str) -> Option<String> {
    let option = |name: &str| {
        let own = options.get(backend, name);
        own.unwrap_or_else(|| options.text("backend_defaults", name))
    };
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
