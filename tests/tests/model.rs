//! A model-based test: sends random sequences of requests to a node and checks each response against a small model of
//! the API.
//!
//! The model (`model/rules.rs`) is a minimal statement of which caller may do what in which state. It shares no code
//! with the node.
//!
//! `GLIMPSE_MODEL_SEED` reproduces a run. `GLIMPSE_MODEL_ROUNDS` and `GLIMPSE_MODEL_STEPS` set its length.

#[path = "model/rules.rs"]
mod rules;
#[path = "model/step.rs"]
mod step;

use glimpse_tests::{Client, Node, Persona, Random, Setup, eventually};
use rules::Model;
use step::Step;

/// The projects in the test. There are few, so that steps often interact.
const PROJECTS: [&str; 3] = ["alpha", "beta", "gamma"];
const STORAGE_QUOTA: usize = 64 << 10;

fn personas() -> Vec<Persona> {
    let mut all: Vec<Persona> = PROJECTS.iter().map(|name| Persona::member(name)).collect();
    all.push(Persona::reader("alpha"));
    all.push(Persona::admin());
    all
}

fn number_from_env(variable: &str, usual: usize) -> usize {
    std::env::var(variable).map_or(usual, |text| text.parse().expect("a number"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_match_model() {
    let mut random = Random::from_env("GLIMPSE_MODEL_SEED");
    let rounds = number_from_env("GLIMPSE_MODEL_ROUNDS", 3);
    let steps = number_from_env("GLIMPSE_MODEL_STEPS", 400);
    let personas = personas();
    // Count the conditional (`If-Match`) changes that succeeded and that were rejected.
    let mut done = 0;
    let mut prevented = 0;
    for round in 0..rounds {
        let setup = Model::apply_limits(Setup::trusted(), STORAGE_QUOTA);
        let mut node = setup.start().await;
        let clients: Vec<Client> = personas
            .iter()
            .map(|caller| node.client_of(caller))
            .collect();
        let projects = PROJECTS.map(str::to_owned).to_vec();
        let mut rules = Model::new(projects, STORAGE_QUOTA);
        let mut trace: Vec<String> = Vec::new();
        for number in 0..steps {
            if random.one_in(150) {
                restart(&mut node, &mut random).await;
                rules.record_restart();
                trace.push("restart".to_owned());
            }
            let caller = random.below(personas.len());
            let step = Step::random(&mut random, &rules);
            trace.push(format!("{number} {} {step:?}", personas[caller].user));
            let wanted = rules.apply(&personas[caller], &step);
            let response = step.call(&clients[caller]).await;
            rules.commit(&step, &response);
            if let Step::Patch { tag: Some(_), .. } = &step {
                done += usize::from(response.status == 200);
                prevented += usize::from(response.status == 412);
            }
            if let Err(difference) = wanted.compare(&response, &rules) {
                let from = trace.len().saturating_sub(40);
                panic!(
                    "seed {}, round {round}, step {number}: {difference}\nanswer {} {}\n{}",
                    random.seed,
                    response.status,
                    response.text(),
                    trace[from..].join("\n")
                );
            }
        }
        let mut wanted = rules.files();
        wanted.sort();
        eventually(
            "the store to hold the live images' data alone",
            async || {
                let mut files: Vec<String> = node
                    .stored_files()
                    .iter()
                    .filter_map(|path| path.file_name()?.to_str().map(str::to_owned))
                    .collect();
                files.sort();
                (files == wanted).then_some(())
            },
        )
        .await;
        for (client, caller) in clients.iter().zip(&personas) {
            rules.compare_all(client, caller).await;
        }
    }
    println!("If-Match: {done} done, {prevented} prevented");
    assert!(
        rounds * steps < 4000 || (done > 0 && prevented > 0),
        "no change met a precondition: {done}, {prevented}"
    );
}

async fn restart(node: &mut Node, random: &mut Random) {
    if random.one_in(2) {
        node.kill();
    } else {
        node.stop().await;
    }
    node.restart().await;
}
