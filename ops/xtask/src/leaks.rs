//! Finds nodes that tests have left running.
//!
//! Every program that a stage runs gets an environment variable with xtask's process ID, and the nodes it starts
//! inherit the variable. This distinguishes a leaked node from one that a developer has started.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use rustix::process::{Pid, Signal, kill_process};

/// The environment variable that marks processes started by a stage. It has no `GLIMPSE_` prefix, because tests remove
/// such variables from a node's environment.
const MARKER: &str = "XTASK_PID";

/// How long a node that has been killed may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Marks the command so that [`check`] finds its process and that process's descendants.
pub(crate) fn mark(command: &mut Command) -> &mut Command {
    command.env(MARKER, std::process::id().to_string())
}

/// Kills the marked processes whose executable's name begins with `program`, and returns an error that names them.
pub(crate) fn check(program: &str) -> Result<()> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    let mut leaked = find_marked_processes(program);
    while !leaked.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
        leaked = find_marked_processes(program);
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
    Err(anyhow!(message))
}

/// Kills a process and all that it has started.
pub(crate) fn kill_with_descendants(id: Pid) {
    // Find the children first, because they get another parent when this process ends.
    let parent = format!("\nPPid:\t{id}\n");
    let children = find_processes(|process| {
        fs::read_to_string(process.join("status")).is_ok_and(|status| status.contains(&parent))
    });
    kill_process(id, Signal::KILL).ok();
    children.into_iter().for_each(kill_with_descendants);
}

fn find_marked_processes(program: &str) -> Vec<Pid> {
    let marker = format!("{MARKER}={}", std::process::id());
    find_processes(|process| {
        let executable = fs::read_link(process.join("exe")).unwrap_or_default();
        let name = executable.file_name().unwrap_or_default();
        name.to_string_lossy().starts_with(program)
            && fs::read(process.join("environ")).is_ok_and(|all| {
                all.split(|&byte| byte == 0)
                    .any(|variable| variable == marker.as_bytes())
            })
    })
}

/// Returns the processes for which `is_wanted` accepts their directory in `/proc`.
fn find_processes(is_wanted: impl Fn(&Path) -> bool) -> Vec<Pid> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter(|process| is_wanted(&process.path()))
        .filter_map(|process| Pid::from_raw(process.file_name().to_str()?.parse().ok()?))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Child, Stdio},
    };

    use super::*;

    /// Starts the shell and waits for its first output, because `spawn` can return before `/proc` shows the new
    /// program's environment.
    fn start(shell: &mut Command) -> Child {
        shell.args(["-c", "echo; read line; exit 0"]);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        child
    }

    #[test]
    fn only_marked_processes_are_killed_as_leaks() {
        let shell = Path::new("/bin/sh").canonicalize().unwrap();
        let name = shell.file_name().unwrap().to_str().unwrap();
        let mut leaked = start(mark(&mut Command::new("/bin/sh")));
        let mut other = start(Command::new("/bin/sh").env(MARKER, "1"));
        let error = check(name).unwrap_err().to_string();
        assert!(
            error.contains(&format!("\n{} /bin/sh", leaked.id())),
            "{error}"
        );
        assert!(!leaked.wait().unwrap().success());
        check(name).unwrap();
        // Waiting closes the shell's input, so it exits by itself.
        assert!(other.wait().unwrap().success());
    }
}
