//! A TCP proxy in front of a MySQL server. At a chosen client message, it cuts the connection or rolls back the
//! client's transaction.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// The running proxy. It stops when dropped.
pub struct SqlFaultProxy {
    pub port: u16,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct State {
    /// The port of a different server for new connections.
    other_server: Option<u16>,
    /// The number of messages to forward before the cut, and whether the server still receives the message at the cut.
    plan: Option<(usize, bool)>,
    at_commit: Option<bool>,
    was_cut: bool,
    /// The plan to reinstate after each cut.
    again: Option<(usize, bool)>,
    is_down: bool,
    messages: usize,
    /// The number of commands to forward before injecting a [`ROLLBACK`].
    rollback: Option<usize>,
}

/// A `ROLLBACK` statement as a MySQL packet: length, sequence number, `COM_QUERY` and the text.
const ROLLBACK: &[u8] = b"\x09\0\0\0\x03ROLLBACK";

impl SqlFaultProxy {
    pub async fn start(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::default();
        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward_connection(client, server, Arc::clone(&shared)));
            }
        });
        Self { port, state, task }
    }

    /// Cuts one connection after `messages` more messages. If `arrives` is true, the server executes the next message
    /// but its response is lost.
    pub fn cut_after(&self, messages: usize, arrives: bool) {
        self.state.lock().plan = Some((messages, arrives));
    }

    /// Cuts a connection after every `messages` messages.
    pub fn cut_every(&self, messages: usize) {
        let mut state = self.state.lock();
        state.again = Some((messages, false));
        state.plan = state.again;
    }

    /// Cuts the connection at the next `COMMIT`. If `arrives` is true, the server commits but its response is lost.
    pub fn cut_at_commit(&self, arrives: bool) {
        self.state.lock().at_commit = Some(arrives);
    }

    /// Rolls back a transaction without the client's knowledge after `commands` more commands. This counts as a cut.
    pub fn roll_back_after(&self, commands: usize) {
        self.state.lock().rollback = Some(commands);
    }

    /// Returns whether a cut has happened since the last call.
    pub fn was_cut(&self) -> bool {
        std::mem::take(&mut self.state.lock().was_cut)
    }

    /// Starts or ends an outage, during which every connection is cut at its next message.
    pub fn set_down(&self, is_down: bool) {
        self.state.lock().is_down = is_down;
    }

    /// Sends new connections to the server on the given port.
    pub fn redirect_to(&self, server: u16) {
        self.state.lock().other_server = Some(server);
    }

    /// Returns the number of client messages received so far.
    pub fn message_count(&self) -> usize {
        self.state.lock().messages
    }
}

impl State {
    fn should_roll_back(&mut self, message: &[u8]) -> bool {
        // Commands have sequence number 0. Login packets do not.
        let is_command = message.get(3) == Some(&0);
        let Some(left) = self.rollback.take_if(|_| is_command) else {
            return false;
        };
        self.rollback = left.checked_sub(1);
        self.was_cut |= left == 0;
        left == 0
    }

    /// Returns `Some` if the connection must be cut at this message. The value says whether the server still receives
    /// the message.
    fn should_cut(&mut self, message: &[u8]) -> Option<bool> {
        self.messages += 1;
        if let Some(arrives) = self.at_commit.take_if(|_| message.ends_with(b"COMMIT")) {
            self.was_cut = true;
            return Some(arrives);
        }
        match self.plan.take() {
            _ if self.is_down => return Some(false),
            Some((0, arrives)) => {
                (self.was_cut, self.plan) = (true, self.again);
                return Some(arrives);
            }
            plan => self.plan = plan.map(|(left, arrives)| (left - 1, arrives)),
        }
        None
    }
}

async fn forward_connection(
    mut client: TcpStream,
    server: u16,
    state: Arc<Mutex<State>>,
) -> std::io::Result<()> {
    let server = state.lock().other_server.unwrap_or(server);
    let mut server = TcpStream::connect(("127.0.0.1", server)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut up = vec![0; 1 << 16];
    let mut down = vec![0; 1 << 16];
    let mut is_last = false;
    loop {
        tokio::select! {
            read = client.read(&mut up) => {
                let message = &up[..read?];
                let cut = state.lock().should_cut(message);
                if message.is_empty() || cut == Some(false) {
                    return Ok(());
                }
                is_last |= cut.is_some();
                if state.lock().should_roll_back(message) {
                    server.write_all(ROLLBACK).await?;
                    assert_ne!(server.read(&mut down).await?, 0);
                }
                server.write_all(message).await?;
            }
            read = server.read(&mut down) => {
                let answer = &down[..read?];
                if answer.is_empty() || is_last {
                    return Ok(());
                }
                client.write_all(answer).await?;
            }
        }
    }
}

impl Drop for SqlFaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}
