//! `glimpse task`: lists, shows and cancels the server's image tasks.

use clap::{Args, Subcommand};
use glimpse_base::text::terminal::escape_inline;
use glimpse_client::{Client, escape};
use reqwest::Method;
use serde_json::Value;

use crate::{
    client::ServerOptions,
    image,
    json::{items, text},
    output::{CommandError, CommandResult, Output, columns_with_header, run_and_report_each, show},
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
    /// List tasks, newest first. Without --image this requires access to the tasks API (admins by default)
    #[command(after_help = "Examples:\n  \
        glimpse task list --status failure\n  \
        glimpse task list --image debian-13")]
    List(TaskFilter),
    /// Show a task
    #[command(after_help = "Example:\n  glimpse task show 9d1c5a3e-2b7f-4c68-8e40-5f6a7b8c9d0e")]
    Show {
        /// Task ID
        task: String,
    },
    /// Cancel tasks and roll back their work. Exit code 1 if any task cannot be cancelled
    #[command(after_help = "Example:\n  glimpse task cancel 9d1c5a3e-2b7f-4c68-8e40-5f6a7b8c9d0e")]
    Cancel {
        /// Task IDs
        #[arg(required = true, value_name = "TASK")]
        tasks: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct TaskFilter {
    /// Only tasks of this image (name or ID)
    #[arg(long)]
    image: Option<String>,
    /// Only tasks with this status: pending, processing, success or failure
    #[arg(long)]
    status: Option<String>,
    /// Maximum number of tasks to list
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
}

/// Runs `glimpse task`.
pub fn run(command: &TaskCommand) -> CommandResult {
    let server = &command.server;
    let output = server.output();
    server.with_client(async |client| match &command.task {
        TaskAction::List(filter) => list_tasks(client, filter, output).await,
        TaskAction::Show { task } => {
            let path = format!("/v2/tasks/{}", escape(task));
            Ok(show(&client.get(&path).await?, output))
        }
        TaskAction::Cancel { tasks } => {
            let cancel = async |task: &str| {
                let path = format!("/v2/tasks/{}/actions/cancel", escape(task));
                client.change(Method::POST, &path, None).await
            };
            run_and_report_each(tasks, "cancelled", output, cancel).await
        }
    })
}

async fn list_tasks(client: &Client, filter: &TaskFilter, output: Output) -> CommandResult {
    let status = filter.status.as_deref();
    let limit = filter.limit.unwrap_or(usize::MAX);
    let tasks = match &filter.image {
        Some(image) => {
            let image = image::find(client, image).await?;
            let mut tasks = fetch_image_tasks(client, image::id(&image)).await?;
            tasks.retain(|task| status.is_none_or(|status| task["status"] == status));
            tasks.truncate(limit);
            tasks
        }
        None => {
            let query = form_urlencoded::Serializer::new(String::new())
                .append_pair("limit", &limit.min(PAGE_SIZE).to_string())
                .extend_pairs(status.map(|status| ("status", status)))
                .finish();
            let path = format!("/v2/tasks?{query}");
            client.list(&path, "tasks", limit).await?
        }
    };
    let keys = ["id", "type", "status", "created_at", "message"];
    let row = |task: &Value| keys.map(|key| text(&task[key]).to_owned()).to_vec();
    let table = || columns_with_header("ID TYPE STATUS CREATED MESSAGE", tasks.iter().map(row));
    Ok(output.print(&tasks, 0, table))
}

/// Returns an image's tasks, newest first. The list is empty if the service does not expose tasks.
pub(crate) async fn fetch_image_tasks(
    client: &Client,
    image: &str,
) -> Result<Vec<Value>, CommandError> {
    let response = client.find(&format!("/v2/images/{image}/tasks")).await?;
    let response = response.unwrap_or_default();
    let mut tasks: Vec<Value> = items(&response["tasks"]).cloned().collect();
    tasks.sort_by(|a, b| b["created_at"].as_str().cmp(&a["created_at"].as_str()));
    Ok(tasks)
}

/// Polls an image's task until it ends, and returns its final state.
pub(crate) async fn wait_for_task(
    client: &Client,
    image: &str,
    task: Value,
) -> Result<Value, CommandError> {
    let has_ended = |task: &Value| matches!(task["status"].as_str(), Some("success" | "failure"));
    if has_ended(&task) {
        return Ok(task);
    }
    let followed = progress::poll_until_done(async |bar| {
        let tasks = fetch_image_tasks(client, image).await?;
        let Some(current) = tasks
            .into_iter()
            .find(|current| current["id"] == task["id"])
        else {
            return Ok(Some(Err(
                "the task no longer exists, so its result is unknown",
            )));
        };
        bar.set_message(escape_inline(text(&current["message"])));
        Ok(has_ended(&current).then_some(Ok(current)))
    });
    Ok(followed.await??)
}
