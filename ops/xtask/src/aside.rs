//! What is done beside the stages, with the processor time that they leave: tools are installed ahead of need, and
//! stages that look at no clock are run. Most others wait much of their time, yet must not be kept waiting themselves.

use std::{
    fmt::Display,
    fs::{self, File},
    process::{Command, Stdio},
    thread::JoinHandle,
};

use crate::{stage::HEAD, tools::Tool, workspace::Workspace};

/// The lowest priority. On Linux it is that of one thread, and of the programs that this starts.
const NICEST: i32 = 19;

/// The work, under way.
pub(crate) struct Aside(JoinHandle<Result<Done, String>>);

/// What came of the stages.
#[derive(Default)]
pub(crate) struct Done {
    /// All that they printed before their table.
    pub(crate) output: String,
    /// Their lines of the table.
    pub(crate) rows: String,
    pub(crate) failed: bool,
}

impl Aside {
    /// Installs the tools, then runs this program with the arguments, if there are any.
    pub(crate) fn start(tools: Vec<Tool>, arguments: Option<Vec<String>>) -> Self {
        Self(std::thread::spawn(move || {
            rustix::process::nice(NICEST).map_err(|error| format!("nice: {error}"))?;
            let workspace = Workspace::find()?;
            for install in tools {
                // The stage that needs it tries again, and tells.
                install(&workspace).ok();
            }
            arguments.map_or(Ok(Done::default()), |it| run(&workspace, &it))
        }))
    }

    /// Waits for its end.
    pub(crate) fn finish(self) -> Done {
        let done = (self.0.join()).unwrap_or_else(|_| Err("it has panicked".to_owned()));
        done.unwrap_or_else(|why| Done::broken_off(String::new(), why))
    }
}

impl Done {
    fn broken_off(output: String, why: impl Display) -> Self {
        Self {
            output,
            rows: format!("the stages beside the others FAILED: {why}\n"),
            failed: true,
        }
    }
}

fn run(workspace: &Workspace, arguments: &[String]) -> Result<Done, String> {
    let path = workspace.target.join("aside.log");
    println!("+ {} > {} &", arguments.join(" "), path.display());
    let run = || {
        let log = File::create(&path)?;
        // Not by its path: a build of the workspace replaces this program.
        let status = Command::new("/proc/self/exe")
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .status()?;
        std::io::Result::Ok((status, fs::read(&path)?))
    };
    let (status, log) = run().map_err(|error| format!("{}: {error}", path.display()))?;
    let log = String::from_utf8_lossy(&log);
    let Some((output, rows)) = log.rsplit_once(HEAD) else {
        return Ok(Done::broken_off(log.into_owned(), status));
    };
    // Now already: the others may take an hour more.
    println!("\nmeanwhile:\n{rows}");
    Ok(Done {
        output: output.to_owned(),
        rows: rows.to_owned(),
        failed: !status.success(),
    })
}
