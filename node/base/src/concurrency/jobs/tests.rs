use super::*;

fn job(kind: &Kind, key: &str, project: &str, priority: Priority) -> Job {
    Job {
        kind: kind.clone(),
        key: key.to_owned(),
        project: Some(project.to_owned()),
        priority,
    }
}

/// Adds or joins a job. A new one asks for its permit.
fn submit(jobs: &Jobs, job: Job) -> Result<Option<Turn>, JobError> {
    let ((), turn) = jobs.join_or_add(job, (), |_, _| true)?;
    if let Some(turn) = &turn {
        turn.acquire().now_or_never();
    }
    Ok(turn)
}

fn add(jobs: &Jobs, kind: &Kind, key: &str, project: &str) -> Turn {
    submit(jobs, job(kind, key, project, Priority::Normal))
        .unwrap()
        .unwrap()
}

#[test]
fn project_gets_half_of_the_permits_and_of_the_queue() {
    let (jobs, kind) = (Jobs::default(), Kind::new("kind", 2, 4));
    let greedy = ["1", "2"].map(|key| add(&jobs, &kind, key, "greedy"));
    assert_eq!(greedy.each_ref().map(Turn::has_permit), [true, false]);
    let refused = submit(&jobs, job(&kind, "3", "greedy", Priority::Normal));
    assert_eq!(refused.err(), Some(JobError::Full));

    let others = ["a", "b"].map(|name| add(&jobs, &kind, name, name));
    assert_eq!(others.each_ref().map(Turn::has_permit), [true, false]);
    let refused = submit(&jobs, job(&kind, "c", "c", Priority::Urgent));
    assert_eq!(refused.err(), Some(JobError::Full));
    assert!(add(&jobs, &Kind::new("other", 2, 4), "1", "greedy").has_permit());
}

#[test]
fn projects_take_turns() {
    let (jobs, kind) = (Jobs::default(), Kind::new("kind", 1, 8));
    let [first, second, third] = ["1", "2", "3"].map(|key| add(&jobs, &kind, key, "greedy"));
    let late = add(&jobs, &kind, "4", "modest");
    drop(first);
    assert!(second.has_permit());
    drop(second);
    assert!(late.has_permit() && !third.has_permit());
    drop(late);
    assert!(third.has_permit());
}

#[test]
fn released_permit_goes_to_the_next_job() {
    let (jobs, kind) = (Jobs::default(), Kind::new("kind", 1, 8));
    let [first, second] = ["1", "2"].map(|key| add(&jobs, &kind, key, key));
    let mut waiting = Box::pin(second.acquire());
    assert!((&mut waiting).now_or_never().is_none());
    first.release();
    assert!(waiting.now_or_never().is_some());
    assert!(first.acquire().now_or_never().is_none());
}

#[test]
fn caller_raises_a_background_job() {
    let (jobs, kind) = (Jobs::default(), Kind::new("kind", 1, 24));
    let ask = |key: &str, priority| submit(&jobs, job(&kind, key, "project", priority));
    let turns = ["1", "2", "3"].map(|key| ask(key, Priority::Background).unwrap().unwrap());
    let running = || turns.each_ref().map(Turn::has_permit);
    assert_eq!(running(), [true, false, false]);
    assert_eq!(ask("4", Priority::Background).err(), Some(JobError::Full));

    // A running job keeps its permit, so raising it starts no other.
    assert!(ask("1", Priority::Normal).unwrap().is_none());
    assert_eq!(turns[0].priority(), Priority::Normal);
    assert_eq!(running(), [true, false, false]);

    for key in ["3", "2"] {
        assert!(ask(key, Priority::Normal).unwrap().is_none());
    }
    assert_eq!(running(), [true, false, true]);
    assert!(ask("2", Priority::Urgent).unwrap().is_none());
    assert_eq!(running(), [true; 3]);
}

#[test]
fn project_cannot_fill_the_queue_by_raising_its_jobs() {
    let (jobs, kind) = (Jobs::default(), Kind::new("kind", 1, 4));
    let ask = |key: &str, priority| submit(&jobs, job(&kind, key, "greedy", priority));
    let _turns = ["1", "2"].map(|key| {
        let turn = ask(key, Priority::Background).unwrap();
        assert!(ask(key, Priority::Normal).unwrap().is_none());
        turn
    });
    assert_eq!(ask("3", Priority::Background).err(), Some(JobError::Full));
}

#[tokio::test(start_paused = true)]
async fn equal_jobs_share_a_result_and_a_failure_stays_for_the_retry_delay() {
    let delay = Duration::from_secs(60);
    let (jobs, kind) = (
        Jobs::default(),
        Kind::new("kind", 1, 2).with_retry_delay(delay),
    );
    let run = |key: &str, result: Result<u8, JobError>| {
        let job = job(&kind, key, key, Priority::Normal);
        jobs.run(job, |_| std::future::ready(result))
    };
    let failure = Err(JobError::Failed);
    assert_eq!(
        tokio::join!(run("a", Ok(1)), run("a", Ok(2))),
        (Ok(1), Ok(1))
    );

    assert_eq!(run("a", failure).await, failure);
    assert_eq!(run("a", Ok(3)).await, failure);
    tokio::time::advance(delay).await;
    assert_eq!(run("a", Ok(4)).await, Ok(4));

    assert_eq!(run("a", failure).await, failure);
    jobs.forget("kind", "a");
    assert_eq!(run("a", Ok(5)).await, Ok(5));

    // Failures do not keep other jobs out of the queue.
    for key in ["a", "b"] {
        assert_eq!(run(key, failure).await, failure);
    }
    assert_eq!(run("c", Ok(6)).await, Ok(6));
}

#[tokio::test]
async fn panic_fails_the_callers_and_frees_the_permit() {
    let (jobs, kind) = (Jobs::default(), Kind::new("kind", 1, 8));
    let job = job(&kind, "1", "project", Priority::Normal);
    let result = jobs.run::<(), JobError, _>(job, |turn| async move {
        turn.acquire().await;
        panic!("planted");
    });
    assert_eq!(result.await, Err(JobError::Failed));
    assert!(add(&jobs, &kind, "2", "project").has_permit());
}
