//! Stage `openapi`: checks the OpenAPI description with a validator, and tests a running node with a fuzzer that
//! generates requests from that description.

use anyhow::Result;

use crate::{
    command,
    rust_tests::black_box_command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Fuzzing time in seconds: by default, and with `--full`.
const SECONDS: (u32, u32) = (120, 900);

/// Installs the validator and the fuzzer under the target directory and runs them.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let mut tests = black_box_command(workspace);
    let seconds = match budget {
        Budget::Standard => {
            // A fixed seed sends the same requests in every run, so a failure is caused by the change under test.
            tests.env("GLIMPSE_FUZZ_SEED", "1");
            SECONDS.0
        }
        Budget::Full => SECONDS.1,
    };
    tests
        .args(["--test", "openapi", "--", "--include-ignored"])
        .env(
            "GLIMPSE_OPENAPI_TOOLS",
            tools::ensure_openapi_tools(workspace)?,
        )
        .env("GLIMPSE_FUZZ_SECONDS", seconds.to_string());
    command::run_tests(&mut tests, 2, &[])?;
    Ok(Outcome::Passed)
}
