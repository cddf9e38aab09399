//! A server that a script keeps for as long as its input is open, so that none outlives the tests, however they end.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

/// The script; dropping it waits until the server is gone.
pub struct Script(Child);

impl Script {
    /// Starts one and waits for its first line, by which it says that its server is ready.
    pub async fn start(command: &mut Command) -> (Self, String) {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut script = Self(child.expect("the script starts"));
        let mut lines = BufReader::new(script.0.stdout.take().expect("its output")).lines();
        let Ok(Some(Ok(line))) = tokio::task::spawn_blocking(move || lines.next()).await else {
            panic!("{command:?} could not start its server");
        };
        (script, line)
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // Waiting ends its input.
        self.0.wait().ok();
    }
}
