//! `glimpse policy`: lists the rules, validates a policy, and explains why a rule allows or denies a request. It reads
//! the policy files as a node would, and does not contact a node.

use std::{path::PathBuf, process::ExitCode};

use clap::{Args, Subcommand};
use glimpse_auth::{
    Context,
    policy::{Rules, Sources, Target, explain::Explanation},
};
use glimpse_base::text::terminal::escape_inline;
use serde::Serialize;

use crate::{
    arguments::{ConfigAndOutput, ConfigFile, EXIT_USAGE},
    output::{CommandError, CommandResult},
};

/// The subcommands of `glimpse policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// List every rule with its definition and source
    #[command(after_help = "Example:\n  glimpse policy list --config /etc/glimpse/glimpse.toml")]
    List(ConfigAndOutput),
    /// Validate a policy. Exit code 2 if it is invalid, 1 if part of it has no effect
    #[command(after_help = "Examples:\n  \
        glimpse policy check policy.yaml\n  \
        glimpse policy check --config /etc/glimpse/glimpse.toml")]
    Check {
        /// Policy file to check instead of the configured files
        file: Option<PathBuf>,
        /// The configuration file and the output format.
        #[command(flatten)]
        common: ConfigAndOutput,
    },
    /// Evaluate a rule for a caller and an image, and show the deciding checks. Exit code 1 unless it allows access
    #[command(after_help = "Example:\n  \
        glimpse policy explain modify_image --roles member,reader --project demo --image-owner other")]
    Explain {
        /// Rule name, such as `modify_image`
        rule: String,
        /// The caller and the target to evaluate the rule for.
        #[command(flatten)]
        args: Box<ExplainArgs>,
        /// The configuration file and the output format.
        #[command(flatten)]
        common: ConfigAndOutput,
    },
}

/// The caller and the image that a rule is evaluated for.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Roles of the caller
    #[arg(long, value_delimiter = ',', value_name = "ROLE,...")]
    roles: Vec<String>,
    /// Roles of the caller's service token
    #[arg(long, value_delimiter = ',', value_name = "ROLE,...")]
    service_roles: Vec<String>,
    /// Project of the caller
    #[arg(long)]
    project: Option<String>,
    /// User ID of the caller
    #[arg(long)]
    user: Option<String>,
    /// Assume a token that is scoped to the system or a domain
    #[arg(long)]
    system: bool,
    /// Assume that Keystone has an admin project and that the token is scoped to another project
    #[arg(long)]
    outside_admin_project: bool,
    /// Owner of the image [default: the caller's project]
    #[arg(long, value_name = "PROJECT")]
    image_owner: Option<String>,
    /// Visibility of the image: public, community, shared or private
    #[arg(long, default_value = "private")]
    visibility: String,
    /// A project that the image is shared with
    #[arg(long, value_name = "PROJECT")]
    member: Option<String>,
}

/// One rule in the output of `list -o json`.
#[derive(Serialize)]
struct ListedRule<'a> {
    name: &'a str,
    rule: &'a str,
    from: &'a str,
}

/// The output of `check -o json`.
#[derive(Default, Serialize)]
struct Report {
    ok: bool,
    problems: Vec<String>,
    warnings: Vec<String>,
}

/// The output of `explain -o json`.
#[derive(Serialize)]
struct ExplainOutput<'a> {
    rule: &'a str,
    allowed: bool,
    from: &'a str,
    checks: Explanation,
}

/// Runs `glimpse policy`.
pub fn run(command: &PolicyCommand) -> CommandResult {
    match command {
        PolicyCommand::List(common) => print_policy_rules(common),
        PolicyCommand::Check { file, common } => Ok(print_policy_problems(file.as_ref(), common)),
        PolicyCommand::Explain { rule, args, common } => {
            explain_policy_decision(rule, args, common)
        }
    }
}

/// Loads the configured rules or, if `file` is given, the defaults overridden by that file alone.
fn load_policy_rules(config: &ConfigFile, file: Option<&PathBuf>) -> Result<Rules, CommandError> {
    config.print_packaged_config_hint();
    let config = config.load()?;
    let mut sources = Sources::from_config(&config.auth);
    if let Some(file) = file {
        sources.file = Some(file.clone());
        sources.dirs.clear();
        sources.protection = None;
    }
    let rules = Rules::load(&sources).map_err(|error| match file {
        Some(_) => error.to_string(),
        None => format!("{}: {error}", error.key()),
    });
    rules.map_err(|cause| CommandError::Usage(escape_inline(&cause)))
}

fn print_policy_rules(common: &ConfigAndOutput) -> CommandResult {
    let rules = load_policy_rules(&common.config, None)?;
    let rows: Vec<ListedRule<'_>> = rules
        .iter()
        .map(|rule| ListedRule {
            name: &rule.name,
            rule: &rule.text,
            from: &rule.place,
        })
        .collect();
    let entry = |row: &ListedRule<'_>| {
        let (name, from) = (escape_inline(row.name), escape_inline(row.from));
        format!("{name}: {:?}\n    # {from}\n", row.rule)
    };
    let table = || rows.iter().map(entry).collect();
    Ok(common.output().print(&rows, 0, table))
}

fn print_policy_problems(file: Option<&PathBuf>, common: &ConfigAndOutput) -> ExitCode {
    let mut report = Report::default();
    match load_policy_rules(&common.config, file) {
        Ok(rules) => report.warnings = rules.warnings().to_vec(),
        Err(error) => report.problems = error.to_string().lines().map(str::to_owned).collect(),
    }
    let code = match (report.problems.is_empty(), report.warnings.is_empty()) {
        (false, _) => EXIT_USAGE,
        (true, false) => 1,
        (true, true) => 0,
    };
    report.ok = code == 0;
    common.output().print(&report, code, || {
        let mut text = String::new();
        for (kind, lines) in [("error  ", &report.problems), ("warning", &report.warnings)] {
            for line in lines {
                text += &format!("{kind}  {}\n", escape_inline(line));
            }
        }
        if report.ok {
            text.push_str("ok\n");
        }
        text
    })
}

fn explain_policy_decision(
    name: &str,
    args: &ExplainArgs,
    common: &ConfigAndOutput,
) -> CommandResult {
    let rules = load_policy_rules(&common.config, None)?;
    let output = common.output();

    let lower = |roles: &[String]| roles.iter().map(|role| role.to_lowercase()).collect();
    let mut context = Context {
        user_id: args.user.clone(),
        project_id: args.project.clone(),
        roles: lower(&args.roles),
        service_roles: lower(&args.service_roles),
        foreign_scope: args.system,
        outside_admin_project: args.outside_admin_project,
        ..Context::default()
    };
    let own = Target {
        owner: args.project.as_deref(),
        ..Target::default()
    };
    context.is_admin = rules.allows("context_is_admin", &context, &own, None);

    let target = Target {
        owner: args.image_owner.as_deref().or(args.project.as_deref()),
        visibility: Some(&args.visibility),
        member_id: args.member.as_deref(),
        ..Target::default()
    };
    let (Some(checks), Some(rule)) = (rules.explain(name, &context, &target), rules.named(name))
    else {
        let known = rules.iter().map(|rule| &*rule.name);
        let suggestion = glimpse_config::nearest_name(known, name)
            .map(|name| format!("; did you mean {name:?}?"))
            .unwrap_or_default();
        let message = format!("there is no rule {name:?}{suggestion}");
        return Err(CommandError::Usage(message));
    };

    let allowed = checks.holds == Some(true);
    let verdict = match checks.holds {
        Some(true) => "allowed",
        Some(false) => "refused",
        None => "undecided (the remote policy server is not queried)",
    };
    let text = format!("{verdict}, by {}\n{checks}", escape_inline(&rule.place));
    let explanation = ExplainOutput {
        rule: name,
        allowed,
        from: &rule.place,
        checks,
    };
    Ok(output.print(&explanation, u8::from(!allowed), || text))
}
