//! Finds nodes that tests have left running.
//!
//! Test processes get an environment variable with this program's process id, and their nodes inherit it. That tells a leaked
//! node from one that a developer runs from the same binary.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

/// The name of that variable. Tests remove variables that begin with `GLIMPSE_` from a node's environment.
pub(crate) const MARKER: &str = "XTASK_PID";

/// How long a node that has been killed may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Kills the processes of `binary` that tests have left, and returns an error that names them.
pub(crate) fn check(binary: &Path) -> Result<(), String> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    let mut leaked = find(binary);
    while !leaked.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
        leaked = find(binary);
    }
    if leaked.is_empty() {
        return Ok(());
    }
    let mut message = "tests left these processes running:".to_owned();
    for pid in leaked {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let command = String::from_utf8_lossy(&command).replace('\0', " ");
        message += &format!("\n{pid} {command}");
        kill_process(pid, Signal::KILL).ok();
    }
    Err(message)
}

fn find(binary: &Path) -> Vec<Pid> {
    let marker = format!("{MARKER}={}", std::process::id());
    let binary = binary.canonicalize().unwrap_or_default();
    let is_leaked = |process: &Path| {
        fs::read_link(process.join("exe")).is_ok_and(|exe| exe == binary)
            && fs::read(process.join("environ")).is_ok_and(|all| {
                all.split(|&byte| byte == 0)
                    .any(|it| it == marker.as_bytes())
            })
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter(|process| is_leaked(&process.path()))
        .filter_map(|process| Pid::from_raw(process.file_name().to_str()?.parse().ok()?))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_marked_process_is_reported_and_killed_and_an_unmarked_one_is_left_alone() {
        let shell = Path::new("/bin/sh");
        let start = |marker: u32| {
            let mut shell = Command::new(shell);
            shell.env(MARKER, marker.to_string()).stdin(Stdio::piped());
            shell.spawn().unwrap()
        };
        let (mut leaked, mut other) = (start(std::process::id()), start(1));
        let error = check(shell).unwrap_err();
        assert!(
            error.contains(&format!("\n{} /bin/sh", leaked.id())),
            "{error}"
        );
        assert!(!leaked.wait().unwrap().success());
        assert_eq!(check(shell), Ok(()));
        // Waiting closes the shell's input, so it exits by itself.
        assert!(other.wait().unwrap().success());
    }
}
