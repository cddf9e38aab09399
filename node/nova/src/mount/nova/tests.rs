//! Tests of Nova's view without FUSE. The tests play the edge.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{FileExt, PermissionsExt as _, symlink},
    sync::Arc,
    time::{Duration, SystemTime},
};

use glimpse_base::ImageId;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
};

use super::{LazyImage, Node, NovaView, file_name, timeouts::STALL_TIMEOUT};
use crate::mount::{
    block_map::BlockMap,
    chunk_map::{self, ChunkMap, ChunkState},
    layout::{ImageName, Layout},
    point::MountPoint,
    source::{OpenImage as _, Source as _},
    wire::{self, Answer, Request},
};

const MIB: u64 = 1 << 20;
const FILE: &str = "0a1b2c3d-0000-4000-8000-00000000000f.00112233445566ff.img";
const NAME: &str = "0a1b2c3d-0000-4000-8000-00000000000f.00112233445566ff";

/// An instances directory with one empty image of three chunks.
struct Host {
    _directory: tempfile::TempDir,
    view: NovaView,
    name: ImageName,
    file: File,
    map: ChunkMap,
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(directory.path());
        let name = NAME.parse().unwrap();
        fs::create_dir_all(layout.images()).unwrap();
        let file = File::create(layout.backing_file(name)).unwrap();
        file.set_len(3 * MIB).unwrap();
        file.set_permissions(Permissions::from_mode(0o644)).unwrap();
        let map = ChunkMap::create(&layout, name, 3 * MIB).unwrap();
        let point = MountPoint::at(directory.path()).unwrap();
        let view = NovaView::new(directory.path(), point, None).unwrap();
        Self {
            _directory: directory,
            view,
            name,
            file,
            map,
        }
    }

    /// Follows a link in the view, as the kernel does for an entry in Nova's cache.
    fn lookup(&self, name: &str) -> std::io::Result<Node> {
        let (link, _) = self.view.lookup(&Node::Directory, name)?;
        let target = self.view.read_link(&link, 0)?;
        Ok(self.view.lookup(&Node::Directory, &target)?.0)
    }

    fn open(&self) -> Arc<LazyImage> {
        self.view.open(&self.lookup(NAME).unwrap()).unwrap()
    }

    fn fill(&self, index: u32) {
        self.file
            .write_all_at(b"data", u64::from(index) * MIB)
            .unwrap();
        self.map.set(index..index + 1, ChunkState::Data).unwrap();
    }

    /// Listens for one connection, and answers its open message.
    async fn accept(&self, answer: Answer) -> UnixStream {
        let socket = self.view.layout.socket();
        let (mut stream, _) = UnixListener::bind(&socket).unwrap().accept().await.unwrap();
        fs::remove_file(socket).unwrap();
        let mut open = [0; wire::OPEN_LEN];
        stream.read_exact(&mut open).await.unwrap();
        assert_eq!(wire::decode_open(&open), Ok(self.name));
        stream.write_all(&answer.encode()).await.unwrap();
        stream
    }
}

async fn next_request(stream: &mut UnixStream) -> Request {
    let mut bytes = [0; wire::MESSAGE_LEN];
    stream.read_exact(&mut bytes).await.unwrap();
    Request::decode(bytes).unwrap()
}

#[tokio::test]
async fn present_chunks_are_served_without_edge() {
    let host = Host::new();
    host.fill(0);
    let (node, image) = (host.lookup(NAME).unwrap(), host.open());
    Arc::clone(&image).confirm().await.unwrap();
    assert!(chunk_map::is_open(&host.view.layout, host.name).unwrap());
    fs::remove_dir_all(host.view.layout.images()).unwrap();
    let mut buffer = [0; 4];
    assert!(image.try_read(&(0..4), &mut buffer).unwrap());
    assert_eq!(&buffer, b"data");
    assert!(!image.try_read(&(MIB - 2..MIB + 2), &mut buffer).unwrap());
    assert_eq!(host.view.attributes(&node).size, 3 * MIB);
    let mut edge = host.accept(Answer::Opened).await;
    assert_eq!(next_request(&mut edge).await, Request::BlocksWereRead(0, 1));
}

#[tokio::test]
async fn read_survives_edge_restart() {
    let host = Host::new();
    let read = tokio::spawn(host.open().read(MIB..MIB + 4));
    let mut edge = host.accept(Answer::Opened).await;
    assert_eq!(next_request(&mut edge).await, Request::NeedBlocks(1, 1));
    drop(edge);
    let mut edge = host.accept(Answer::Opened).await;
    assert_eq!(next_request(&mut edge).await, Request::NeedBlocks(1, 1));
    host.fill(1);
    edge.write_all(&Answer::BlocksReady(1, 1).encode())
        .await
        .unwrap();
    assert_eq!(read.await.unwrap().unwrap(), b"data");
    // The image is closed now, and so is its connection.
    assert_eq!(edge.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn chunk_missing_from_map_is_never_served() {
    let host = Host::new();
    let image = host.open();
    let mut edge = host.accept(Answer::Opened).await;
    for answer in [Answer::BlocksFailed(2, 1), Answer::BlocksReady(2, 1)] {
        let read = tokio::spawn(Arc::clone(&image).read(2 * MIB..2 * MIB + 4));
        assert_eq!(next_request(&mut edge).await, Request::NeedBlocks(2, 1));
        edge.write_all(&answer.encode()).await.unwrap();
        // Blocks that the mount does not find are asked for again as a whole chunk.
        if answer == Answer::BlocksReady(2, 1) {
            assert_eq!(next_request(&mut edge).await, Request::Need(2));
            edge.write_all(&Answer::Ready(2).encode()).await.unwrap();
        }
        assert!(read.await.unwrap().is_err(), "{answer:?}");
    }
}

#[tokio::test]
async fn only_blocks_in_current_block_map_are_served() {
    let host = Host::new();
    let (blocks, _) = BlockMap::prepare(&host.view.layout, host.name, &host.map).unwrap();
    let image = host.open();
    let read = tokio::spawn(Arc::clone(&image).read(MIB..MIB + 4));
    let mut edge = host.accept(Answer::Opened).await;
    assert_eq!(next_request(&mut edge).await, Request::NeedBlocks(1, 1));
    host.file.write_all_at(b"data", MIB).unwrap();
    blocks.set(1, 1).unwrap();
    edge.write_all(&Answer::BlocksReady(1, 1).encode())
        .await
        .unwrap();
    assert_eq!(read.await.unwrap().unwrap(), b"data");

    let is_served = |start: u64| image.try_read(&(start..start + 4), &mut [0; 4]).unwrap();
    assert!(is_served(MIB) && !is_served(MIB + 65_534));
    // The edge does this after a reboot.
    host.map.reset().unwrap();
    assert!(!is_served(MIB));
}

#[tokio::test]
async fn refused_image_fails_to_open() {
    let host = Host::new();
    let image = host.open();
    tokio::select! {
        result = Arc::clone(&image).confirm() => assert!(result.is_err()),
        () = async { loop { host.accept(Answer::Refused).await; } } => {}
    }
    host.fill(0);
    host.map.mark_failed().unwrap();
    assert!(image.try_read(&(0..4), &mut [0; 4]).is_err());
    assert!(image.confirm().await.is_err());
}

#[tokio::test]
async fn only_zero_chunks_are_holes() {
    let host = Host::new();
    host.map.set(1..2, ChunkState::Zero).unwrap();
    let image = host.open();
    let found = [(0, true), (1, false), (2, true)]
        .map(|(from, zero)| image.find_chunk(from, zero).unwrap());
    assert_eq!(found, [Some(1), Some(2), None]);
}

#[tokio::test]
async fn mount_lists_only_used_regular_backing_files() {
    let host = Host::new();
    assert!(host.view.list(&Node::Directory).unwrap().is_empty());
    host.file.write_all_at(&[1; 1 << 20], 0).unwrap();
    let listing = host.view.list(&Node::Directory).unwrap();
    assert_eq!(listing, [(FILE.to_owned(), fuser::FileType::RegularFile)]);
    assert!(host.lookup(&format!("{NAME}.map")).is_err());
    let path = host.view.layout.backing_file(host.name);
    fs::remove_file(&path).unwrap();
    symlink(host.view.layout.chunk_map(host.name), path).unwrap();
    assert!(host.lookup(NAME).is_err());
}

#[tokio::test]
async fn symlinked_directory_is_not_followed() {
    let host = Host::new();
    let (node, images) = (host.lookup(NAME).unwrap(), host.view.layout.images());
    fs::rename(&images, images.with_file_name("other")).unwrap();
    symlink("other", images).unwrap();
    assert!(host.view.list(&Node::Directory).unwrap().is_empty());
    assert!(host.view.open(&node).is_err());
}

#[tokio::test]
async fn open_fails_if_chunk_map_is_not_regular() {
    let host = Host::new();
    let node = host.lookup(NAME).unwrap();
    let map = host.view.layout.chunk_map(host.name);
    fs::rename(&map, map.with_file_name("other")).unwrap();
    symlink("other", &map).unwrap();
    assert!(host.view.open(&node).is_err());
    fs::remove_file(&map).unwrap();
    mknodat(CWD, &map, FileType::Fifo, Mode::RUSR, 0).unwrap();
    assert!(host.view.open(&node).is_err());
}

#[tokio::test]
async fn mount_hides_others_private_files_and_never_touches_hardlinks() {
    let mut host = Host::new();
    host.view.owner.0 += 1;
    let node = host.lookup(NAME).unwrap();
    let path = host.view.layout.backing_file(host.name);
    let is_touched = || {
        host.view.set_modified(&node, SystemTime::UNIX_EPOCH);
        host.file.metadata().unwrap().modified().unwrap() == SystemTime::UNIX_EPOCH
    };
    fs::hard_link(&path, path.with_file_name("other")).unwrap();
    assert!(!is_touched());
    fs::remove_file(path.with_file_name("other")).unwrap();
    assert!(is_touched());
    host.file
        .set_permissions(Permissions::from_mode(0o640))
        .unwrap();
    assert!(host.lookup(NAME).is_err());
    assert!(host.view.open(&node).is_err());
}

#[tokio::test]
async fn novas_own_file_is_shown_whatever_its_mode() {
    let mut host = Host::new();
    if rustix::process::geteuid().is_root() {
        host.view.owner.0 = 4242;
        std::os::unix::fs::fchown(&host.file, Some(4242), None).unwrap();
    }
    host.file
        .set_permissions(Permissions::from_mode(0o640))
        .unwrap();
    host.view.open(&host.lookup(NAME).unwrap()).unwrap();
}

#[tokio::test]
async fn shared_read_survives_cancelled_reader() {
    let host = Host::new();
    let [first, second] = [host.open(), host.open()];
    let first = tokio::spawn(first.read(MIB..2 * MIB));
    let mut edge = host.accept(Answer::Opened).await;
    assert_eq!(
        next_request(&mut edge).await,
        Request::NeedBlocks(1, u16::MAX)
    );
    let second = tokio::spawn(second.read(MIB..2 * MIB + 4));
    assert_eq!(next_request(&mut edge).await, Request::NeedBlocks(2, 1));
    first.abort();
    for (index, mask) in [(2, 1), (1, u16::MAX)] {
        host.fill(index);
        let answer = Answer::BlocksReady(index, mask);
        edge.write_all(&answer.encode()).await.unwrap();
    }
    let data = second.await.unwrap().unwrap();
    assert!(data.starts_with(b"data") && data.ends_with(b"data"));
}

#[tokio::test(start_paused = true)]
async fn image_open_times_out_despite_progress_reports() {
    let host = Host::new();
    let opening = tokio::spawn(host.open().confirm());
    for second in 0..35 {
        assert!(second > 25 || !opening.is_finished(), "{second}");
        host.map.report_progress().unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(opening.is_finished());
    assert!(opening.await.unwrap().is_err());
}

fn other_image(number: u8) -> ImageName {
    ImageName::new(ImageId([number; 16]), &[0; 32])
}

#[tokio::test]
async fn edge_is_asked_for_other_images_after_a_timeout() {
    let host = Host::new();
    let edge = UnixListener::bind(host.view.layout.lookup_socket()).unwrap();
    let slow = other_image(1);
    host.view.timeouts.record_timeout(slow, STALL_TIMEOUT);
    assert!(host.view.admit(&file_name(slow), 1).is_err());

    let wait = host.view.admit(FILE, 2).unwrap().unwrap();
    let (mut stream, _) = edge.accept().await.unwrap();
    let answer = [wire::LOOKUP_PROGRESS, wire::LOOKUP_READY];
    stream.write_all(&answer).await.unwrap();
    wait.await.unwrap();
    assert!(host.view.admit(&file_name(slow), 3).is_err());
}

#[tokio::test(start_paused = true)]
async fn frozen_edge_is_asked_only_twice() {
    let host = Host::new();
    let _edge = UnixListener::bind(host.view.layout.lookup_socket()).unwrap();
    for number in [1, 2] {
        let name = file_name(other_image(number));
        let wait = host.view.admit(&name, number.into()).unwrap().unwrap();
        assert!(wait.await.is_err());
        // Nova's second look does not wait again.
        assert!(host.view.admit(&name, number.into()).is_err());
    }
    assert!(host.view.admit(FILE, 3).is_err());
}

#[tokio::test]
async fn unused_image_is_hidden_without_an_edge() {
    let host = Host::new();
    assert!(host.view.admit(FILE, 1).is_err());
    host.file.write_all_at(&[1; 1 << 20], 0).unwrap();
    assert!(host.view.admit(FILE, 1).unwrap().is_none());
}
