//! Starts serving Nova's view, as a new mount or in place of a process that has died.

use std::{
    fs::{self, File, Metadata, Permissions},
    io,
    os::{
        fd::AsFd as _,
        unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    },
    path::Path,
    process::Command,
    sync::Arc,
};

use fuser::{FileHandle, INodeNo, Session};
use rustix::{
    fs::{AtFlags, Mode, OFlags, mkdirat, openat, symlinkat, unlinkat},
    io::Errno,
};
use tokio::runtime::Handle;

use super::{NovaView, standby};
use crate::mount::{
    filesystem::ImageFilesystem,
    layout::{self, Layout},
    resume::{resend_pending_fuse_requests, resume_fuse_session},
    session::{Mount, MountOptions, MountPoint},
};

const DIRECTORY_MODE: u32 = 0o755;
const OPTIONS: MountOptions = MountOptions {
    allow_other: true,
    read_only: false,
};

/// Mounts the view below Nova's instances directory. The edge need not be running. Open files survive the death of this
/// process, for which `command` must call [`run_standby`]. Call it within a runtime.
pub fn mount_nova_with_standby(instances_path: &Path, command: Command) -> io::Result<Mount> {
    let view = prepare_nova_mount_point(instances_path)?;
    let directory = view.layout.view();
    let standby = Arc::clone(&view.standby);
    let (session, point) = MountPoint::mount(view, &directory, OPTIONS)?;
    serve_mount_with_standby(session, point, instances_path, standby, command)
}

/// Like [`mount_nova_with_standby`], but mounts the view on `directory`, for containers that see no mounts below the
/// instances directory. The usual mount point becomes a link to it, so the entries in Nova's cache stay the same.
pub fn mount_nova_at(
    instances_path: &Path,
    directory: &Path,
    command: Command,
) -> io::Result<Mount> {
    let (view, root, _) = prepare_root(instances_path)?;
    refuse_link(directory)?;
    if matches!(directory.try_exists(), Ok(false)) {
        fs::create_dir_all(directory)?;
    }

    let link = view.layout.view();
    let standby = Arc::clone(&view.standby);
    let (session, point) = MountPoint::mount(view, directory, OPTIONS)?;
    if !fs::read_link(&link).is_ok_and(|target| target == point.directory) {
        link_view(&root, &point.directory).map_err(|cause| {
            let link = link.display();
            io::Error::other(format!(
                "cannot make {link} a link: {cause}; stop any mount that uses it"
            ))
        })?;
    }
    serve_mount_with_standby(session, point, instances_path, standby, command)
}

/// Replaces the usual mount point with a link to `target`. Fails while something is mounted there.
fn link_view(root: &File, target: &Path) -> Result<(), Errno> {
    match unlinkat(root, layout::VIEW, AtFlags::REMOVEDIR) {
        Err(Errno::NOTDIR) => unlinkat(root, layout::VIEW, AtFlags::empty())?,
        Err(Errno::NOENT) => {}
        removed => removed?,
    }
    symlinkat(target, root, layout::VIEW)
}

/// Blocks until the parent's mount dies, and then serves its open files. The directory is unmounted, so that the next
/// start of the service can mount it. `command` starts this process's own standby. Call it within a runtime.
pub fn run_standby(command: Command) -> io::Result<Mount> {
    let standby::Inherited {
        point,
        instances_path,
        connection,
        files,
    } = standby::wait_for_mount_exit()?;
    if let Err(cause) = point.detach() {
        tracing::error!(%cause, "cannot unmount");
    }
    let instances_path = instances_path.as_path();
    let view = NovaView::new(Layout::new(instances_path), &fs::metadata(instances_path)?);
    let standby = Arc::clone(&view.standby);
    let filesystem = ImageFilesystem::new(view, Handle::current());
    tracing::warn!(
        open_files = files.len(),
        "the mount has died; its standby serves the open files until the last one is closed"
    );
    for (handle, file) in files {
        let inode = INodeNo(file.inode);
        let id = file.name.id;
        match filesystem.source.adopt_inherited_file(file) {
            Ok((node, image)) => {
                filesystem.restore_open_file(FileHandle(handle), inode, Some(node), image)
            }
            Err(cause) => tracing::error!(image = %id, %cause, "cannot take over an open file"),
        }
    }
    let session = resume_fuse_session(filesystem, connection.as_fd(), OPTIONS.config())?;
    serve_mount_with_standby(session, point, instances_path, standby, command)
}

fn serve_mount_with_standby(
    session: Session<ImageFilesystem<NovaView>>,
    point: MountPoint,
    instances_path: &Path,
    standby: Arc<standby::Standby>,
    command: Command,
) -> io::Result<Mount> {
    // On a new connection this only probes the kernel. Without the feature, a standby would leave the reads that were
    // under way waiting for ever, and their guests could not even be killed.
    match resend_pending_fuse_requests(session.as_fd()) {
        Ok(()) => standby.start(
            command,
            point.clone(),
            instances_path.to_owned(),
            session.as_fd().try_clone_to_owned()?,
        )?,
        // The connection has ended, because no file was open.
        Err(_) if !point.is_mounted() => {}
        Err(cause) => {
            tracing::warn!(%cause, "the kernel cannot resend FUSE requests, which needs Linux 6.9; guests get I/O errors if this process is killed")
        }
    }
    Ok(Mount::serve(session, point).on_drop(move || standby.stop()))
}

/// Creates the mount point, and returns the view to mount on it.
fn prepare_nova_mount_point(instances_path: &Path) -> io::Result<NovaView> {
    let (view, root, owner) = prepare_root(instances_path)?;
    refuse_link(&view.layout.view())?;
    create_directory_with_owner(&root, layout::VIEW, &owner)?;
    Ok(view)
}

/// Creates the edge's directory. Returns the view, that directory, and the metadata of the instances directory.
fn prepare_root(instances_path: &Path) -> io::Result<(NovaView, File, Metadata)> {
    let instances = File::open(instances_path)?;
    let owner = instances.metadata()?;
    let layout = Layout::new(instances_path);
    refuse_link(layout.root())?;
    create_directory_with_owner(&instances, layout::ROOT, &owner)?;
    let root = layout.open(layout.root(), OFlags::PATH)?;
    Ok((NovaView::new(layout, &owner), root, owner))
}

fn refuse_link(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        let problem = format!("{} is a symbolic link", path.display());
        return Err(io::Error::other(problem));
    }
    Ok(())
}

/// Creates a directory unless it exists, and gives it the user and group of `owner` so that the edge can write to it.
fn create_directory_with_owner(parent: &File, name: &str, owner: &Metadata) -> io::Result<()> {
    match mkdirat(parent, name, Mode::RWXU) {
        // A dead mount exists too.
        Err(Errno::EXIST | Errno::NOTCONN) => return Ok(()),
        created => created?,
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(openat(parent, name, flags, Mode::empty())?);
    directory.set_permissions(Permissions::from_mode(DIRECTORY_MODE))?;
    // Only root can give a directory away.
    let _ = fchown(&directory, Some(owner.uid()), Some(owner.gid()));
    Ok(())
}
