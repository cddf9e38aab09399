//! Starts serving Nova's view, as a new mount or in place of a process that has exited.

use std::{
    fs::{self, File, Metadata, Permissions},
    io,
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    },
    path::Path,
    process::Command,
    sync::Arc,
};

use fuser::{FileHandle, INodeNo};
use glimpse_base::concurrency::spawn_blocking;
use rustix::{
    fs::{AtFlags, Mode, OFlags, mkdirat, openat, symlinkat, unlinkat},
    io::Errno,
};

use super::{
    NovaView,
    handover::{self, Inherited, Message, Sender},
    restart::{self, Listener},
    standby::Standby,
};
use crate::{
    confinement::selinux,
    mount::{
        journal,
        layout::{self, Layout},
        point::{MountOptions, MountPoint},
        request::Request,
        session::{Mount, Session},
    },
};

const DIRECTORY_MODE: u32 = 0o755;

/// Mounts the view below Nova's instances directory, or takes it over after a restart. The edge need not be running.
/// Open files survive the death of this process, for which `command` must call [`run_standby`]. Call it within a runtime.
///
/// With `elsewhere`, the view is mounted on that directory, for containers that see no mounts below the instances
/// directory. The usual mount point becomes a link to it, so the entries in Nova's cache stay the same.
pub fn mount_nova(
    instances_path: &Path,
    elsewhere: Option<&Path>,
    command: Command,
) -> io::Result<Mount> {
    let (root, owner) = prepare_root(instances_path)?;
    let usual = Layout::new(instances_path).view();
    let directory = elsewhere.unwrap_or(&usual);
    refuse_link(directory)?;
    if elsewhere.is_some() {
        if matches!(directory.try_exists(), Ok(false)) {
            fs::create_dir_all(directory)?;
        }
        link_view(&root, &usual, &directory.canonicalize()?).map_err(|cause| {
            let link = usual.display();
            io::Error::other(format!(
                "cannot make {link} a link: {cause}; stop any mount that uses it"
            ))
        })?;
    } else {
        create_directory_with_owner(&root, layout::VIEW, &owner)?;
    }

    if let Some(mut inherited) = restart::take_over(directory, instances_path)? {
        let open_files = inherited.files.len();
        tracing::info!(open_files, "taking over from the previous mount");
        let previous_standby = inherited.previous_standby.take();
        return Ok(serve(resume(inherited, None)?, command, previous_standby));
    }

    let options = MountOptions {
        allow_other: true,
        read_only: false,
        label: selinux::image_label(),
    };
    let (point, connection) = MountPoint::mount(directory, options)?;
    let view = NovaView::new(instances_path, point, None)?;
    Ok(serve(Session::new(view, connection)?, command, None))
}

/// Replaces the usual mount point `link` with a link to `target`. Fails while something is mounted there.
fn link_view(root: &File, link: &Path, target: &Path) -> io::Result<()> {
    if !fs::read_link(link).is_ok_and(|current| current == target) {
        // Before a restart with other options, the view was there.
        if restart::find_predecessor(link).is_some() {
            MountPoint::at(link)?.detach()?;
        }
        match unlinkat(root, layout::VIEW, AtFlags::REMOVEDIR) {
            Err(Errno::NOTDIR) => unlinkat(root, layout::VIEW, AtFlags::empty())?,
            Err(Errno::NOENT) => {}
            removed => removed?,
        }
        symlinkat(target, root, layout::VIEW)?;
    }
    // This path cannot lead through a link that Nova's user has put in place of the edge's directory.
    let link = format!("/proc/self/fd/{}/{}", root.as_raw_fd(), layout::VIEW);
    selinux::label_link(Path::new(&link))
}

/// Blocks until the parent's mount has exited, and then takes its place. If no new mount takes over in time, it unmounts
/// the directory, and serves only the open files. `command` starts this process's own standby. Call it within a runtime.
pub fn run_standby(command: Command) -> io::Result<Mount> {
    let inherited = handover::receive_all(io::stdin().as_fd())?;
    let open_files = inherited.files.len();
    tracing::warn!(open_files, "the mount has exited; its standby takes over");

    // The socket must exist before the first answer, because the next mount may be asking for it already.
    let listener = Listener::bind()?;
    let session = resume(inherited, Some(&listener.name))?;
    let filesystem = Arc::clone(&session.filesystem);
    let mount = serve(session, command, None);

    spawn_blocking(move || {
        listener.wait_for_next_mount(&filesystem);
        if let Err(cause) = filesystem.source.point.detach() {
            tracing::error!(%cause, "cannot unmount");
        }
    });
    Ok(mount)
}

/// Continues with the inodes, the open files and the unanswered requests of a process that has exited.
fn resume(inherited: Inherited, handover_socket: Option<&str>) -> io::Result<Session<NovaView>> {
    let view = NovaView::new(&inherited.instances_path, inherited.point, handover_socket)?;
    let session = Session::new(view, inherited.connection)?;
    let filesystem = &session.filesystem;

    for (inode, node) in inherited.inodes {
        filesystem.inodes.lock().restore(INodeNo(inode), node);
    }
    for (handle, file) in inherited.files {
        let (inode, id) = (INodeNo(file.inode), file.name.id);
        match filesystem.source.adopt_inherited_file(file) {
            Ok((node, image)) => {
                filesystem.inodes.lock().restore(inode, node);
                filesystem.add_open_file(FileHandle(handle), inode, image);
            }
            Err(cause) => tracing::error!(image = %id, %cause, "cannot take over an open file"),
        }
    }

    // Afterwards each request is answered or in the new journal, so the next standby needs only that one.
    for message in journal::read_unanswered(&inherited.journal)? {
        filesystem.handle(&Request::decode(&message)?);
    }
    Ok(session)
}

fn serve(session: Session<NovaView>, command: Command, previous_standby: Option<Sender>) -> Mount {
    let filesystem = Arc::clone(&session.filesystem);
    Standby::start(&filesystem, command);
    // This comes before the first new request, which the previous standby would not find in its journal.
    if let Some(standby) = previous_standby {
        // It may have died already.
        let _ = standby.send(&Message::Dismissed, &[]);
    }

    let view = &filesystem.source;
    let mount = session.serve(view.point.clone(), Some(Arc::clone(&view.standby)));
    spawn_blocking(move || filesystem.source.watch_for_lost_guests());
    mount
}

/// Creates the edge's directory. Returns that directory, and the metadata of the instances directory.
fn prepare_root(instances_path: &Path) -> io::Result<(File, Metadata)> {
    let instances = File::open(instances_path)?;
    let owner = instances.metadata()?;
    let layout = Layout::new(instances_path);
    refuse_link(layout.root())?;
    create_directory_with_owner(&instances, layout::ROOT, &owner)?;
    Ok((layout.open(layout.root(), OFlags::PATH)?, owner))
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
