//! Checks a configuration against this machine: directories, disk size, memory and listen addresses.
//!
//! The checks change nothing. Most produce only warnings, because the cause may be gone when the node starts: systemd
//! creates its directories, and the server that it replaces frees its ports.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use glimpse_base::{
    data_dir::{DataDir, read_members},
    disk_space::DiskSpace,
    values::format_size,
};
use glimpse_config::{Config, Problem};
use glimpse_data::stores;
use rustix::fs::{Access, access};
use socket2::{Domain, Socket, Type};

use super::running_node::RunningNode;

/// Returns the problems that keep the node from starting here until the operator acts.
pub(super) fn find_startup_errors(config: &Config) -> Vec<Problem> {
    let mut found = Vec::new();
    let data_dir = &config.node.data_dir;
    if data_dir.exists()
        && let Some(message) = check_directory_writable_or_creatable(data_dir, false)
    {
        found.push(Problem::new("node.data_dir", message));
    }

    let members = read_members::<serde::de::IgnoredAny>(data_dir);
    if config.cluster.listen.is_empty() && matches!(members, Ok(Some(_))) {
        let message = "is not set, so this node will not start, because it is a cluster member; to go back to one \
                       node, keep this key and run `glimpse cluster remove` for the others";
        found.push(Problem::new("cluster.listen", message));
    }

    let log = &config.log;
    if let Some(message) = log.file.as_deref().and_then(check_log_file_writable) {
        found.push(Problem::new("log.file", message));
    }
    if log.journal
        && let Err(cause) = access(&log.journal_socket, Access::WRITE_OK)
    {
        let message = format!(
            "{} cannot be written: {cause}",
            log.journal_socket.display()
        );
        found.push(Problem::new("log.journal", message));
    }
    found
}

/// Returns warnings about anything that may keep the node from starting here or from reaching its configured cache
/// size. The addresses of `running`, which a restart would replace, count as free.
pub(super) fn check_config_against_machine(
    config: &Config,
    running: Option<&RunningNode>,
) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut warn = |key: &str, problem: Option<String>| {
        found.extend(problem.map(|message| Problem::new(key, message)));
    };

    let data_dir = &config.node.data_dir;
    let makes_parents = config
        .glance
        .as_ref()
        .is_some_and(|it| it.default_data_dir == *data_dir);
    let data = DataDir::inspect(data_dir);
    let invalid = data.as_ref().err().map(ToString::to_string);
    warn(
        "node.data_dir",
        check_directory_writable_or_creatable(data_dir, makes_parents).or(invalid),
    );

    let hung = stores::hung::find_hung_directories(config);
    for (index, store) in config.stores.iter().enumerate() {
        let key = |name: &str| format!("stores[{index}].{name}");
        warn(&key("metadata_file"), stores::metadata_problem(store));
        for (path, _) in store.weighted_directories() {
            if hung.iter().any(|it| it == path) {
                warn(
                    &key("path"),
                    Some(format!("{} is not responding", path.display())),
                );
                continue;
            }
            let problem = check_directory_writable_or_creatable(path, true);
            let message = problem.or_else(|| {
                // Skip the ownership check if the data directory is invalid, because the cluster ID is then unknown.
                let data = data.as_ref().ok()?.as_ref();
                let cluster = data.map(|(identity, _)| identity.cluster_id.as_str());
                let known = data.is_some_and(|(_, roots)| roots.contains_key(&store.name));
                // A node that starts from Glance's files marks new directories itself.
                if !known && config.glance.is_some() {
                    return None;
                }
                stores::directory_problem(config, store, path, known, cluster)
            });
            warn(&key("path"), message);
        }
    }

    check_configured_paths(config, &mut warn);

    let cache = &config.cache;
    warn("cache.size", check_cache_fits_disk(data_dir, cache.size));
    warn("cache.memory", check_cache_fits_memory(cache.memory));

    for (key, listen) in [
        ("api.listen", &config.api.listen),
        ("admin.listen", &config.admin.listen),
        ("cluster.listen", &config.cluster.listen),
        ("edge.site.listen", &config.edge.site.listen),
    ] {
        // An unparsable address is reported by configuration validation.
        if let Ok(address) = listen.parse::<SocketAddr>()
            && let Err(cause) = check_address_is_bindable(address)
            && !(cause.kind() == io::ErrorKind::AddrInUse
                && running.is_some_and(|node| node.listens_on(address.port())))
        {
            warn(key, Some(format!("{address}: {cause}")));
        }
    }
    found
}

/// Passes `warn` the key and the problem, if any, of each further file, directory or program in the configuration.
fn check_configured_paths(config: &Config, warn: &mut dyn FnMut(&str, Option<String>)) {
    let missing = |path: &Path| Some(format!("{}: {}", path.display(), path.metadata().err()?));
    for path in &config.auth.policy_dirs {
        warn("auth.policy_dirs", missing(path));
    }
    for path in &config.api.healthcheck_enable_files {
        warn("api.healthcheck_enable_files", missing(path));
    }
    if let Some(path) = &config.edge.nova.instances_path {
        warn("edge.nova.instances_path", missing(path));
    }
    for (index, store) in config.stores.iter().enumerate() {
        if store.kind == "rbd" && !store.rbd.ceph_conf.is_empty() {
            let problem = missing(Path::new(&store.rbd.ceph_conf));
            warn(&format!("stores[{index}].rbd.ceph_conf"), problem);
        }
    }

    if let Some(path) = &config.edge.socket {
        warn("edge.socket", missing(parent_dir(path)));
    }
    for (index, nbd) in config.edge.nbd.iter().enumerate() {
        if let Some(path) = &nbd.socket {
            let problem = missing(parent_dir(path));
            warn(&format!("edge.nbd[{index}].socket"), problem);
        }
    }

    if let Some(path) = &config.workers.snapshotter.directory {
        let problem = missing(path).or_else(|| check_directory_writable_or_creatable(path, false));
        warn("workers.snapshotter.directory", problem);
    }
    let import = &config.import;
    if !import.staging_dir.starts_with(&config.node.data_dir) {
        let problem = check_directory_writable_or_creatable(&import.staging_dir, true);
        warn("import.staging_dir", problem);
    }

    if import.plugins.iter().any(|name| name == "image_conversion") {
        let problem = check_program_is_installed(&import.conversion.program);
        warn("import.conversion.program", problem);
    }
}

/// Returns a warning unless `program` is the path of an executable file, or the name of one in `PATH`.
fn check_program_is_installed(program: &str) -> Option<String> {
    let can_run = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    let is_found = if program.contains('/') {
        can_run(Path::new(program))
    } else {
        let search = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
        std::env::split_paths(&search).any(|directory| can_run(&directory.join(program)))
    };
    (!is_found).then(|| format!("{program:?} is not an installed program"))
}

/// Returns the problem, if any, with a directory that the node creates when it is missing. `makes_parents` says whether
/// the node also creates its parents.
pub(super) fn check_directory_writable_or_creatable(
    path: &Path,
    makes_parents: bool,
) -> Option<String> {
    let display_path = path.display();
    match path.metadata() {
        Ok(found) if !found.is_dir() => Some(format!("{display_path} is not a directory")),
        Ok(_) => check_writable(path),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
            let mut parent = parent_dir(path);
            while makes_parents && !parent.exists() && parent_dir(parent) != parent {
                parent = parent_dir(parent);
            }
            match parent.metadata() {
                Ok(_) => check_writable(parent),
                Err(cause) => {
                    let parent = parent.display();
                    Some(format!(
                        "{display_path} cannot be created: {parent}: {cause}"
                    ))
                }
            }
        }
        Err(cause) => Some(format!("{display_path}: {cause}")),
    }
}

/// Returns the problem, if any, with the log file. The node creates the file, but not its directory.
fn check_log_file_writable(path: &Path) -> Option<String> {
    let display_path = path.display();
    match path.metadata() {
        Ok(found) if found.is_dir() => Some(format!("{display_path} is a directory")),
        Ok(_) => {
            let cause = access(path, Access::WRITE_OK).err()?;
            Some(format!("{display_path} cannot be written: {cause}"))
        }
        Err(_) => check_directory_writable_or_creatable(path, false),
    }
}

fn check_writable(path: &Path) -> Option<String> {
    let cause = access(path, Access::WRITE_OK | Access::EXEC_OK).err()?;
    Some(format!("{} cannot be written: {cause}", path.display()))
}

/// Returns the parent directory, which is `.` for a single relative component.
pub(super) fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// Returns a warning if the disk cache is larger than its whole file system.
pub(crate) fn check_cache_fits_disk(data_dir: &Path, pool: u64) -> Option<String> {
    // A directory that does not exist yet will be on the file system of its nearest existing ancestor.
    let path: PathBuf = std::path::absolute(data_dir).ok()?;
    let existing = path.ancestors().find(|path| path.metadata().is_ok())?;
    let total_bytes = DiskSpace::of(existing).ok()?.total;
    // Skip the check on file systems that report a size of zero.
    (total_bytes != 0 && pool > total_bytes).then(|| {
        format!(
            "{} is more than the total size of the file system at {} ({})",
            format_size(pool),
            existing.display(),
            format_size(total_bytes)
        )
    })
}

/// Returns a warning if the memory cache is larger than the machine's memory.
pub(crate) fn check_cache_fits_memory(cache: u64) -> Option<String> {
    let all = std::fs::read_to_string("/proc/meminfo").ok()?;
    let total = all
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    let total = total.saturating_mul(1024);
    (cache > total).then(|| {
        let (cache, total) = (format_size(cache), format_size(total));
        format!("{cache} is more than the memory of this machine ({total})")
    })
}

/// Briefly binds the address as the node would, without listening on it.
fn check_address_is_bindable(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, os::unix::fs::PermissionsExt};

    use glimpse_store::file::MARKER;

    use super::*;

    fn config(dir: &Path) -> Config {
        let mut config = Config::for_tests(dir);
        config.cache.size = 4 << 20;
        config
    }

    fn check(config: &Config) -> Vec<Problem> {
        check_config_against_machine(config, None)
    }

    fn warning_keys(config: &Config) -> Vec<String> {
        check(config).into_iter().map(|found| found.key).collect()
    }

    #[test]
    fn valid_host_setup_gives_no_warnings() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        assert_eq!(check(&config), []);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        std::fs::create_dir(&config.node.data_dir).unwrap();
        assert_eq!(check(&config), []);
        config.admin.listen.clear();
        assert_eq!(check(&config), []);
        assert_eq!(config.node.data_dir.read_dir().unwrap().count(), 0);
    }

    #[test]
    fn uncreatable_directory_causes_warning() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.node.data_dir = dir.path().join("absent/data");
        config.stores[0].path = dir.path().join("absent/images");
        assert_eq!(warning_keys(&config), ["node.data_dir"]);
        std::fs::write(dir.path().join("absent"), "a file").unwrap();
        assert_eq!(warning_keys(&config), ["node.data_dir", "stores[0].path"]);
        config.node.data_dir = dir.path().join("absent");
        config.stores[0].path = dir.path().join("images");
        assert_eq!(warning_keys(&config), ["node.data_dir"]);
    }

    #[test]
    fn store_directory_with_other_owner_causes_warning() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.stores[0].path = dir.path().join("images");
        let images = config.stores[0].path.clone();
        std::fs::create_dir(&images).unwrap();
        std::fs::write(images.join("old"), "").unwrap();
        let refused = |text: &str| {
            let found = check(&config);
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!(found[0].key, "stores[0].path");
            assert!(found[0].message.contains(text), "{found:?}");
        };
        refused("is not empty");
        assert_eq!(images.read_dir().unwrap().count(), 1);
        std::fs::write(images.join(MARKER), "").unwrap();
        assert_eq!(check(&config), []);
        let others = "version = 1\ncluster = c\nstore = local\n";
        std::fs::write(images.join(MARKER), others).unwrap();
        refused("belongs to store");
        let data = DataDir::open(&config.node.data_dir, std::time::Duration::ZERO).unwrap();
        refused("belongs to store");
        let ours = others.replace(
            "cluster = c",
            &format!("cluster = {}", data.identity().cluster_id),
        );
        std::fs::write(
            images.join(MARKER),
            ours.replace("local", &config.stores[0].name),
        )
        .unwrap();
        assert_eq!(check(&config), []);
        drop(data);
        std::fs::write(config.node.data_dir.join("FORMAT"), "").unwrap();
        assert_eq!(warning_keys(&config), ["node.data_dir"]);
    }

    #[test]
    fn unwritable_directory_causes_warning() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o500)).unwrap();
        let found = warning_keys(&config);
        // Root ignores permissions, both in this check and at startup.
        if rustix::process::geteuid().is_root() {
            assert_eq!(found, [""; 0])
        } else {
            assert_eq!(found, ["node.data_dir", "stores[0].path"])
        }
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o700)).unwrap();
    }

    #[test]
    fn oversized_disk_cache_causes_warning() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.cache.size = 1 << 60;
        let found = check(&config);
        assert_eq!(warning_keys(&config), ["cache.size"]);
        assert!(
            found[0].message.starts_with("1048576TiB is more"),
            "{found:?}"
        );
    }

    #[test]
    fn unbindable_address_causes_warning() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        config.api.listen = taken.local_addr().unwrap().to_string();
        config.admin.listen = "192.0.2.1:1".to_owned();
        let found = check(&config);
        assert_eq!(warning_keys(&config), ["api.listen", "admin.listen"]);
        assert!(found[0].message.contains("in use"), "{found:?}");
        drop(taken);
        config.admin.listen.clear();
        assert_eq!(check(&config), []);
    }
}
