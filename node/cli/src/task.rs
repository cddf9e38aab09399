//! `glimpse task`: lists, shows and cancels the server's image tasks.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use glimpse_client::{Client, escape};
use glimpse_host::terminal::escape_inline;
use reqwest::Method;
use serde_json::Value;

use crate::{
    client::ServerOptions,
    image,
    output::{CommandError, Output, columns, print, print_json, run_each, show},
    progress,
};

/// The requested page size. Servers may return fewer tasks.
const PAGE_SIZE: usize = 1000;

/// The arguments of `glimpse task`.
#[derive(Debug, Args)]
pub struct TaskCommand {
    #[command(subcommand)]
    task: TaskAction,
    #[command(flatten)]
    server: ServerOptions,
}

#[derive(Debug, Subcommand)]
enum TaskAction {
    /// List tasks, the newest first; without --image this takes the right to use tasks, which is for
    /// administrators
    List {
        /// Those of this image, by its name or id
        #[arg(long)]
        image: Option<String>,
        /// In this status: pending, processing, success or failure
        #[arg(long)]
        status: Option<String>,
        /// So many at most
        #[arg(long, value_name = "COUNT")]
        limit: Option<usize>,
    },
    /// Show a task
    Show {
        /// Its id
        task: String,
    },
    /// End tasks; what they have done is undone. Exit code 1 if any cannot be ended
    Cancel {
        /// Their ids
        #[arg(required = true, value_name = "TASK")]
        tasks: Vec<String>,
    },
}

/// Runs `glimpse task`.
pub fn run(command: &TaskCommand) -> ExitCode {
    let output = command.server.output.output;
    command
        .server
        .with_client(async |client| match &command.task {
            TaskAction::List {
                image,
                status,
                limit,
            } => list(client, image.as_deref(), status.as_deref(), *limit, output).await,
            TaskAction::Show { task } => {
                let path = format!("/v2/tasks/{}", escape(task));
                Ok(show(&client.get(&path).await?, output))
            }
            TaskAction::Cancel { tasks } => {
                Ok(run_each(tasks, "cancelled", output, async |task| {
                    let path = format!("/v2/tasks/{}/actions/cancel", escape(task));
                    client.change(Method::POST, &path, None).await.map(drop)
                })
                .await)
            }
        })
}

async fn list(
    client: &Client,
    image: Option<&str>,
    status: Option<&str>,
    limit: Option<usize>,
    output: Output,
) -> Result<ExitCode, CommandError> {
    let most = limit.unwrap_or(usize::MAX);
    let tasks = match image {
        Some(image) => {
            let image = image::find(client, image).await?;
            let mut tasks = image_tasks(client, image::id(&image)).await?;
            tasks.retain(|task| status.is_none_or(|status| task["status"] == status));
            tasks.truncate(most);
            tasks
        }
        None => {
            let status = status.map_or(String::new(), |status| {
                format!("&status={}", escape(status))
            });
            let path = format!("/v2/tasks?limit={}{status}", most.min(PAGE_SIZE));
            client.list(&path, "tasks", most).await?
        }
    };
    if output == Output::Json {
        return Ok(print_json(&tasks, 0));
    }
    let mut rows = vec![
        ["ID", "TYPE", "STATUS", "CREATED", "MESSAGE"]
            .map(str::to_owned)
            .to_vec(),
    ];
    rows.extend(tasks.iter().map(|task| {
        let text = |key: &str| task[key].as_str().unwrap_or_default().to_owned();
        ["id", "type", "status", "created_at", "message"]
            .map(text)
            .to_vec()
    }));
    Ok(print(columns(&rows).as_bytes(), 0))
}

/// Returns an image's tasks, newest first. The list is empty if the service does not expose tasks.
pub(crate) async fn image_tasks(client: &Client, image: &str) -> Result<Vec<Value>, String> {
    let answer = client.find(&format!("/v2/images/{image}/tasks")).await?;
    let tasks = answer.map(|mut answer| answer["tasks"].take());
    let mut tasks = match tasks {
        Some(Value::Array(tasks)) => tasks,
        _ => Vec::new(),
    };
    tasks.sort_by(|a, b| b["created_at"].as_str().cmp(&a["created_at"].as_str()));
    Ok(tasks)
}

/// Polls an image's task until it ends, and returns its final state.
pub(crate) async fn follow(client: &Client, image: &str, task: Value) -> Result<Value, String> {
    let has_ended = |task: &Value| matches!(task["status"].as_str(), Some("success" | "failure"));
    if has_ended(&task) {
        return Ok(task);
    }
    let followed = progress::poll_until_done(async |bar| {
        let tasks = image_tasks(client, image).await?;
        let Some(now) = tasks.into_iter().find(|now| now["id"] == task["id"]) else {
            return Ok(Some(Err("the task is gone, and with it how it ended")));
        };
        bar.set_message(escape_inline(now["message"].as_str().unwrap_or_default()));
        Ok(has_ended(&now).then_some(Ok(now)))
    });
    followed.await?.map_err(str::to_owned)
}
