//! The `notifications` benchmark compares image creations on a node that publishes to a real RabbitMQ with those on a
//! node that has notifications off. The broker runs on the same cores.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{
    Options,
    api::Api,
    glimpse::Glimpse,
    load::{self, LoadStats},
    process::{self, Process},
    row::{PassCriterion, Row},
};

/// The ID of the row.
pub(super) const ROW: &str = "notifications";

const BACKLOG: &str = "notifications_backlog{destination=\"amqp\"}";

/// How long the broker may take to start, and the node to publish the events of one round.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A private RabbitMQ, run by the script of the test stage `notifications`.
struct Broker {
    process: Process,
    /// The script's HTTP server.
    control: Api,
}

impl Broker {
    fn start(dir: &Path) -> Result<Self> {
        process::install("rabbitmq-server", &["rabbitmq-server"])?;
        let port = process::free_port()?;
        let mut command = Command::new("python3");
        command.arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../tests/notifications/serve_broker.py"
        ));
        command.arg(dir.join("rabbitmq")).arg(port.to_string());
        let mut process = Process::start(command, &dir.join("rabbitmq.log"))?;
        process.wait_port(port, TIMEOUT)?;
        let control = Api::from_port(port);
        Ok(Self { process, control })
    }

    /// Empties the queue and returns the number of messages that it held.
    fn take_messages(&self) -> Result<u64> {
        let count = self.control.get("/take")?;
        count.as_u64().context("no number of messages")
    }
}

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(ROW) || !options.has_peers() {
        return Ok(());
    }
    let broker = Broker::start(&options.dir)?;
    // A JSON string is also a TOML string.
    let url = broker.control.get("/url")?;
    let settings = format!(
        "[notifications]\nmax_backlog = 1000000\n[notifications.amqp]\ntransport_url = {url}\n"
    );
    let start = |name: &str, settings: &str| {
        Glimpse::start_with(options, &super::fresh_data_dir(options, name)?, settings)
    };
    let on = start("glimpse-notifications-on", &settings)?;
    let off = start("glimpse-notifications-off", "")?;
    let request = super::create::request();
    let create = |node: &Glimpse, clients: usize| {
        load::run_load(
            node.process.pid(),
            node.api,
            clients,
            options.seconds(),
            &request,
        )
    };
    // The node connects to the broker before the first round.
    on.api.create(ROW)?;
    wait_until_published(&on)?;
    broker.take_messages()?;

    for clients in [1, 64] {
        let mut with = Vec::new();
        let mut without = Vec::new();
        for _ in options.each_round() {
            let broker_cpu = process::cpu_seconds(broker.process.pid());
            let stats = create(&on, clients)?;
            let ended = Instant::now();
            wait_until_published(&on)?;
            let lag = ended.elapsed().as_secs_f64();
            let broker_cpu = process::cpu_seconds(broker.process.pid()) - broker_cpu;
            let arrived = broker.take_messages()?;
            let created = stats.requests;
            ensure!(
                arrived >= created,
                "{arrived} events arrived for {created} images"
            );
            with.push(report_rate("on", stats));
            println!(
                "{arrived} events, the last {lag:.2} s after the round; {:.1} us of the broker's CPU each",
                broker_cpu * 1e6 / arrived as f64
            );
            without.push(report_rate("off", create(&off, clients)?));
        }
        rows.push(Row::new(
            ROW,
            format!("durable creates with RabbitMQ, {clients} clients; notifications off"),
            "1/s",
            &with,
            &without,
            PassCriterion::AtLeast(0.85),
        ));
    }
    Ok(())
}

/// Prints the figures of a round and returns its requests per second.
fn report_rate(side: &str, stats: LoadStats) -> f64 {
    super::cluster::print_stats(ROW, side, stats).requests_per_second()
}

fn wait_until_published(node: &Glimpse) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while node.admin.metric(BACKLOG)? > 0.0 {
        ensure!(Instant::now() < deadline, "the backlog did not drain");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
