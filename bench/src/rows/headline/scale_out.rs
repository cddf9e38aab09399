//! The throughput of clusters of several sizes, compared with what their links allow.

use std::{
    hash::{BuildHasher as _, RandomState},
    path::PathBuf,
    time::Instant,
};

use anyhow::Result;

use super::{
    Figure, Goal, Run,
    linked_cluster::{LINK_MBITS, LinkedCluster},
};
use crate::rows::{curl, edge::join_thread, stores::ServerStore, write_random};

/// The rows with images on the nodes' own disks, and their numbers of nodes.
pub(super) const SIZES: [(&str, usize); 4] = [
    ("scale-1", 1),
    ("scale-3", 3),
    ("scale-5", 5),
    ("scale-9", 9),
];

/// The figures of each row, and their goals.
pub(super) const LOADS: [(&str, f64); 4] = [
    ("Uploads", 0.85),
    ("One cold image", 0.85),
    ("One warm image", 0.95),
    ("Different images", 0.85),
];

/// The goals that replace those of [`LOADS`] for five nodes.
const FIVE_NODE_GOALS: [f64; 4] = [0.85, 0.8, 0.95, 0.85];

const CLIENTS_PER_NODE: usize = 6;

/// The part of an Ethernet frame that is TCP payload.
const PAYLOAD_SHARE: f64 = 1448.0 / 1514.0;

pub(super) fn measure(run: &Run) -> Result<()> {
    for (id, count) in SIZES {
        measure_cluster(run, id, count, None);
    }
    if run.is_selected("scale-s3") {
        let s3 = ServerStore::s3(&run.options)?;
        measure_cluster(run, "scale-s3", 5, Some(&s3));
    }
    Ok(())
}

fn measure_cluster(run: &Run, id: &str, count: usize, s3: Option<&ServerStore>) {
    run.measure_row(id, |rounds| {
        let bytes = run.options.object_bytes() / 32;
        let mut files = Vec::new();
        for number in 0..=count * CLIENTS_PER_NODE {
            let file = run.builds[0].dir.join(format!("image-{number}"));
            write_random(&file, bytes)?;
            files.push(file);
        }

        let rates = rounds.once().compare(
            &run.builds,
            |build| {
                let cluster = LinkedCluster::start(build, count, s3)?;
                cluster
                    .clients
                    .enter(|| apply_loads(&cluster, &files, bytes))
            },
            || Ok(link_limits(count, s3.is_some())),
        )?;

        let nodes = if count == 1 { "node" } else { "nodes" };
        let store = if s3.is_some() { " on S3" } else { "" };
        Ok(Vec::from_iter(LOADS.iter().enumerate().map(
            |(index, (load, goal))| {
                let what = format!("{load}, {count} {nodes}{store}");
                let goal = if count == 5 {
                    FIVE_NODE_GOALS[index]
                } else {
                    *goal
                };
                Figure::new(&what, "MB/s", rates.map(|rates| rates[index]))
                    .with_peer(&format!("links of {LINK_MBITS} Mbit/s"))
                    .with_goal(Goal::AtLeast(goal))
            },
        )))
    });
}

/// Returns the MB/s of each of [`LOADS`]. There is a file for each client, and a last one that all of them download.
fn apply_loads(cluster: &LinkedCluster, files: &[PathBuf], bytes: u64) -> Result<[f64; 4]> {
    let clients = files.len() - 1;
    let ids = files
        .iter()
        .map(|_| curl::create_image(&cluster.endpoint(0)));
    let ids = ids.collect::<Result<Vec<_>>>()?;
    let url = |client: usize, image: usize| {
        format!("{}/v2/images/{}/file", cluster.endpoint(client), ids[image])
    };
    let upload = |client: usize| curl::upload(&url(client, client), &files[client]);
    let download_same = |client: usize| curl::download(&url(client, clients), bytes);

    let random = RandomState::new();
    let mut shuffled = Vec::from_iter(0..clients);
    shuffled.sort_by_key(|image| random.hash_one(image));

    upload(clients)?;
    let seconds = [
        time_clients(clients, upload)?,
        time_clients(clients, download_same)?,
        time_clients(clients, download_same)?,
        time_clients(clients, |client| {
            curl::download(&url(client, shuffled[client]), bytes)
        })?,
    ];
    Ok(seconds.map(|seconds| clients as f64 * bytes as f64 / 1e6 / seconds))
}

/// Starts all transfers at once, and returns the seconds until the last has ended. Fails if any fails.
fn time_clients(count: usize, transfer: impl Fn(usize) -> Result<f64> + Sync) -> Result<f64> {
    let transfer = &transfer;
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for client in 0..count {
            threads.push(scope.spawn(move || transfer(client)));
        }
        for thread in threads {
            join_thread(thread)?;
        }
        Ok(begun.elapsed().as_secs_f64())
    })
}

/// Returns the MB/s of each of [`LOADS`] if the least possible traffic is spread evenly over the links.
fn link_limits(count: usize, is_on_s3: bool) -> [f64; 4] {
    let nodes = count as f64;
    let clients = nodes * CLIENTS_PER_NODE as f64;
    // How often the nodes must send, or receive, an image for each client.
    let transfers = if is_on_s3 {
        [1.0, 1.0 + (nodes - 1.0) / clients, 1.0, 1.0]
    } else {
        let copies = nodes.min(2.0);
        [
            copies,
            1.0 + (nodes - copies) / clients,
            1.0,
            2.0 - copies / nodes,
        ]
    };
    transfers.map(|transfers| nodes * f64::from(LINK_MBITS) / 8.0 * PAYLOAD_SHARE / transfers)
}
