//! A TCP proxy in front of a MySQL server. At a chosen client message, it cuts the connection or rolls back the
//! client's transaction. Between transactions, it can lend the server's session to another client, or replace it.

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
    /// What another client runs in a session whenever it is outside a transaction.
    other_statements: Vec<String>,
    /// The number of commands outside transactions to forward before injecting a [`RESET`].
    reset: Option<usize>,
}

/// Commands of the MySQL protocol. A statement follows the byte of `COM_QUERY`.
const QUERY: &str = "\x03";
const ROLLBACK: &str = "\x03ROLLBACK";
const PING: &str = "\x0e";
const RESET: &str = "\x1f";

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

    /// Runs `statements` in a session before each of its commands outside a transaction, as another client of a
    /// multiplexing proxy could.
    pub fn share_sessions(&self, statements: &[&str]) {
        self.state.lock().other_statements = statements
            .iter()
            .map(|statement| format!("{QUERY}{statement}"))
            .collect();
    }

    /// Drops a session's variables and prepared statements after `commands` more commands outside transactions, as a
    /// silent failover does. This counts as a cut.
    pub fn reset_session_after(&self, commands: usize) {
        self.state.lock().reset = Some(commands);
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
    fn acts_between_transactions(&self) -> bool {
        self.reset.is_some() || !self.other_statements.is_empty()
    }

    fn commands_between_transactions(&mut self) -> Vec<String> {
        let should_reset = self.reset == Some(0);
        self.reset = self.reset.and_then(|left| left.checked_sub(1));
        self.was_cut |= should_reset;
        if should_reset {
            vec![RESET.to_owned()]
        } else {
            self.other_statements.clone()
        }
    }

    fn should_roll_back(&mut self) -> bool {
        let Some(left) = self.rollback else {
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
                // Commands have sequence number 0. Login packets do not.
                if message.get(3) == Some(&0) {
                    inject_commands(&mut server, &state).await?;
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

async fn inject_commands(server: &mut TcpStream, state: &Mutex<State>) -> std::io::Result<()> {
    if state.lock().should_roll_back() {
        run_command(server, ROLLBACK).await?;
    }
    if !state.lock().acts_between_transactions() {
        return Ok(());
    }

    // The status flags of an OK packet follow its type, the number of rows and the last inserted ID.
    let is_in_transaction = run_command(server, PING).await?[3] & 1 == 1;
    if !is_in_transaction {
        let commands = state.lock().commands_between_transactions();
        for command in commands {
            let response = run_command(server, &command).await?;
            assert_eq!(response[0], 0, "{}", String::from_utf8_lossy(&response));
        }
    }
    Ok(())
}

/// Sends a command whose response is one packet, and returns that packet without its header.
async fn run_command(server: &mut TcpStream, command: &str) -> std::io::Result<Vec<u8>> {
    // A header has three bytes of length and the sequence number.
    let header = u32::try_from(command.len()).unwrap().to_le_bytes();
    server
        .write_all(&[&header, command.as_bytes()].concat())
        .await?;
    let length = server.read_u32_le().await? & 0xff_ffff;
    let mut response = vec![0; length as usize];
    server.read_exact(&mut response).await?;
    Ok(response)
}

impl Drop for SqlFaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}
