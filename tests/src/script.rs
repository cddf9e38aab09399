//! Runs a server through a script that stops the server when its standard input closes. This way no server outlives the
//! tests, however they end.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

/// A running server script. Dropping it stops the server and waits for it to exit.
pub struct Script(Child);

impl Script {
    /// Starts the script and returns its first line of output, which signals that the server is ready.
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
        // `wait` closes the script's standard input, which tells the script to stop.
        self.0.wait().ok();
    }
}
