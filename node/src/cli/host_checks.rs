//! Checks a configuration against this machine: directories, disk size, memory and listen addresses.
//!
//! A problem is an error if it would keep the node from starting, and otherwise a warning. The checks change nothing,
//! and may run beside the server that the node will replace.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use glimpse_base::{
    data_dir::{DataDir, StoreRoots, read_members},
    disk_space::DiskSpace,
    values::format_size,
};
use glimpse_config::{Config, Problem, StoreConfig};
use glimpse_data::stores;
use glimpse_model::import::STAGING;
use glimpse_store::file::{MARKER, NotOurs, Owner};
use rustix::fs::{Access, access};
use socket2::{Domain, Socket, Type};

use super::{
    running_node::{RunningNode, is_data_dir_locked},
    service_user::is_left_to_systemd,
};

/// The problems that a configuration has on this machine.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// What keeps the node from starting.
    pub(super) errors: Vec<Problem>,
    /// What the node starts with.
    pub(super) warnings: Vec<Problem>,
}

impl Findings {
    fn add(&mut self, key: &str, problem: Option<String>, prevents_start: bool) {
        let list = if prevents_start {
            &mut self.errors
        } else {
            &mut self.warnings
        };
        list.extend(problem.map(|message| Problem::new(key, message)));
    }

    fn error(&mut self, key: &str, problem: Option<String>) {
        self.add(key, problem, true);
    }

    fn warn(&mut self, key: &str, problem: Option<String>) {
        self.add(key, problem, false);
    }
}

/// Returns the problems of `config`. The addresses of `running`, which a restart would replace, count as free.
/// `database_cluster` is the ID that a new data directory would get from the database.
pub(super) fn check_config_against_machine(
    config: &Config,
    running: Option<&RunningNode>,
    database_cluster: Option<String>,
) -> Findings {
    let mut found = Findings::default();
    let data_dir = &config.node.data_dir;
    let makes_parents = config
        .glance
        .as_ref()
        .is_some_and(|report| report.default_data_dir == *data_dir);
    let data = DataDir::inspect(data_dir);
    let invalid = data.as_ref().err().map(ToString::to_string);
    found.add(
        "node.data_dir",
        check_directory_writable_or_creatable(data_dir, makes_parents).or(invalid),
        !is_left_to_systemd(config, data_dir),
    );

    let members = read_members::<serde::de::IgnoredAny>(data_dir);
    if config.cluster.listen.is_empty() && matches!(members, Ok(Some(_))) {
        let message = "is not set, so this node will not start, because it is a cluster member; to go back to one \
                       node, keep this key and run `glimpse cluster remove` for the others";
        found.error("cluster.listen", Some(message.to_owned()));
    }

    // Only a valid data directory tells which directories are the node's own. An edge has none.
    if let Ok(data) = data
        && !config.edge.is_on()
    {
        let (identity, roots) = data.unzip();
        let cluster = identity
            .map(|identity| identity.cluster_id)
            .or(database_cluster);
        let roots = roots.unwrap_or_default();
        check_stores(config, cluster.as_deref(), &roots, &mut found);
        check_staging(config, cluster.as_deref(), &mut found);
    }
    check_log(config, &mut found);
    check_configured_paths(config, &mut found);
    check_listeners(config, running, &mut found);

    let cache = &config.cache;
    found.warn("cache.size", check_cache_fits_disk(data_dir, cache.size));
    found.warn("cache.memory", check_cache_fits_memory(cache.memory));
    found
}

/// Checks the file stores. `cluster` and `roots` come from the data directory, if that exists.
fn check_stores(config: &Config, cluster: Option<&str>, roots: &StoreRoots, found: &mut Findings) {
    let hung = stores::hung::find_hung_directories(config);
    for (index, store) in config.stores.iter().enumerate() {
        let key = |name: &str| format!("stores[{index}].{name}");
        found.error(&key("metadata_file"), stores::metadata_problem(store));
        let missing = stores::reject_missing_known_store_directory(store, roots, &hung).err();
        found.error(&key("path"), missing.map(|cause| cause.to_string()));

        let is_known = roots.get(&store.name).is_some_and(|used| !used.is_empty());
        for (path, _) in store.weighted_directories() {
            if hung.iter().any(|directory| directory == path) {
                let message = format!("{} is not responding", path.display());
                found.warn(&key("path"), Some(message));
            } else if let Some((message, prevents_start)) =
                check_store_directory(config, store, path, is_known, cluster)
            {
                let prevents_start = prevents_start && !is_left_to_systemd(config, path);
                found.add(&key("path"), Some(message), prevents_start);
            }
        }
    }
}

/// Returns the problem with a store's directory, and whether it prevents the start. A node starts without a directory
/// of a store that it has used before, unless another store has taken that directory.
fn check_store_directory(
    config: &Config,
    store: &StoreConfig,
    path: &Path,
    is_known: bool,
    cluster: Option<&str>,
) -> Option<(String, bool)> {
    let ownership = stores::directory_problem(config, store, path, is_known, cluster);
    // Without a data directory or a database, the cluster's ID is still unknown. A node that starts from Glance's files
    // takes directories over by itself, under the rules of `take_over`.
    let is_from_glance = config.glance.is_some();
    if let Some(problem @ NotOurs::Other { .. }) = &ownership
        && cluster.is_some()
        && !is_from_glance
    {
        return Some((problem.to_string(), true));
    }

    if let Some(message) = check_directory_writable_or_creatable(path, true) {
        let needs_marker = !is_known && !path.join(MARKER).exists();
        return Some((message, needs_marker));
    }
    if is_from_glance && !is_known {
        return None;
    }
    let problem = ownership?;
    let prevents_start = !is_known && !matches!(problem, NotOurs::Other { .. });
    Some((problem.to_string(), prevents_start))
}

/// Checks a staging directory that is outside the data directory.
fn check_staging(config: &Config, cluster: Option<&str>, found: &mut Findings) {
    let path = &config.import.staging_dir;
    if path.starts_with(&config.node.data_dir) {
        return;
    }

    let owner = Owner {
        cluster: cluster.unwrap_or_default().to_owned(),
        store: STAGING.to_owned(),
    };
    let ownership = match owner.claimable(path, false) {
        Err(NotOurs::Other { .. }) if cluster.is_none() => None,
        result => result.err().map(|problem| problem.to_string()),
    };
    found.add(
        "import.staging_dir",
        check_directory_writable_or_creatable(path, true).or(ownership),
        !is_left_to_systemd(config, path),
    );
}

fn check_log(config: &Config, found: &mut Findings) {
    let log = &config.log;
    found.error(
        "log.file",
        log.file.as_deref().and_then(check_log_file_writable),
    );
    if log.journal
        && let Err(cause) = access(&log.journal_socket, Access::WRITE_OK)
    {
        let socket = log.journal_socket.display();
        let message = format!("{socket} cannot be written: {cause}");
        found.error("log.journal", Some(message));
    }
}

/// Checks the files, directories and programs that a node or an edge can start without.
fn check_configured_paths(config: &Config, found: &mut Findings) {
    for path in &config.auth.policy_dirs {
        found.warn("auth.policy_dirs", check_exists(path));
    }
    for path in &config.api.healthcheck_enable_files {
        found.warn("api.healthcheck_enable_files", check_exists(path));
    }
    if let Some(path) = &config.edge.nova.instances_path {
        found.warn("edge.nova.instances_path", check_exists(path));
    }
    for (index, store) in config.stores.iter().enumerate() {
        if store.kind == "rbd" && !store.rbd.ceph_conf.is_empty() {
            let problem = check_exists(Path::new(&store.rbd.ceph_conf));
            found.warn(&format!("stores[{index}].rbd.ceph_conf"), problem);
        }
    }

    if let Some(path) = &config.workers.snapshotter.directory {
        let problem =
            check_exists(path).or_else(|| check_directory_writable_or_creatable(path, false));
        found.warn("workers.snapshotter.directory", problem);
    }
    let import = &config.import;
    if import.plugins.iter().any(|name| name == "image_conversion") {
        let problem = check_program_is_installed(&import.conversion.program);
        found.warn("import.conversion.program", problem);
    }
}

fn check_listeners(config: &Config, running: Option<&RunningNode>, found: &mut Findings) {
    let mut check_address = |key: &str, listen: &str| {
        // An unparsable address is reported by configuration validation.
        let Ok(address) = listen.parse::<SocketAddr>() else {
            return;
        };
        let Err(cause) = check_address_is_bindable(address) else {
            return;
        };
        let is_in_use = cause.kind() == io::ErrorKind::AddrInUse;
        if is_in_use && running.is_some_and(|node| node.listens_on(address.port())) {
            return;
        }

        // The server that the node replaces may have the port, although that cannot be seen from here: it is Glance, or
        // a node in another container.
        let may_be_freed = is_in_use
            && running.is_none()
            && (config.glance.is_some() && key == "api.listen"
                || is_data_dir_locked(&config.node.data_dir));
        found.add(key, Some(format!("{address}: {cause}")), !may_be_freed);
    };

    check_address("api.listen", &config.api.listen);
    check_address("admin.listen", &config.admin.listen);
    let edge = &config.edge;
    if !edge.is_on() {
        check_address("cluster.listen", &config.cluster.listen);
        return;
    }

    check_address("edge.site.listen", &edge.site.listen);
    if edge.site.listen.is_empty() && edge.nova.instances_path.is_some() {
        check_address("edge.sharing.listen", &edge.sharing.listen);
    }
    let mut sockets = vec![("edge.socket".to_owned(), &edge.socket)];
    for (index, nbd) in edge.nbd.iter().enumerate() {
        check_address(&format!("edge.nbd[{index}].listen"), &nbd.listen);
        sockets.push((format!("edge.nbd[{index}].socket"), &nbd.socket));
    }

    // The check before an upgrade may not write to the directory of the running unit, so only look for it.
    for (key, socket) in sockets {
        if let Some(path) = socket {
            let problem = check_exists(parent_dir(path));
            found.add(&key, problem, !is_left_to_systemd(config, path));
        }
    }
}

fn check_exists(path: &Path) -> Option<String> {
    let cause = path.metadata().err()?;
    Some(format!("{}: {cause}", path.display()))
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

    use super::*;

    fn config(dir: &Path) -> Config {
        let mut config = Config::for_tests(dir);
        config.cache.size = 4 << 20;
        config
    }

    /// Returns the errors, followed by the warnings.
    fn check(config: &Config) -> Vec<Problem> {
        let found = check_config_against_machine(config, None, None);
        [found.errors, found.warnings].concat()
    }

    fn problem_keys(config: &Config) -> Vec<String> {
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
    fn uncreatable_directory_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.node.data_dir = dir.path().join("absent/data");
        config.stores[0].path = dir.path().join("absent/images");
        assert_eq!(problem_keys(&config), ["node.data_dir"]);
        std::fs::write(dir.path().join("absent"), "a file").unwrap();
        assert_eq!(problem_keys(&config), ["node.data_dir"]);
        config.node.data_dir = dir.path().join("data");
        assert_eq!(problem_keys(&config), ["stores[0].path"]);
        config.node.data_dir = dir.path().join("absent");
        config.stores[0].path = dir.path().join("images");
        assert_eq!(problem_keys(&config), ["node.data_dir"]);
    }

    #[test]
    fn store_directory_with_other_owner_is_reported() {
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
        assert_eq!(problem_keys(&config), ["node.data_dir"]);
    }

    #[test]
    fn unwritable_directory_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o500)).unwrap();
        let found = problem_keys(&config);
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
        assert_eq!(problem_keys(&config), ["cache.size"]);
        assert!(
            found[0].message.starts_with("1048576TiB is more"),
            "{found:?}"
        );
    }

    #[test]
    fn unbindable_address_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        config.api.listen = taken.local_addr().unwrap().to_string();
        config.admin.listen = "192.0.2.1:1".to_owned();
        let found = check(&config);
        assert_eq!(problem_keys(&config), ["api.listen", "admin.listen"]);
        assert!(found[0].message.contains("in use"), "{found:?}");
        drop(taken);
        config.admin.listen.clear();
        assert_eq!(check(&config), []);
    }
}
