//! Jobs with cases and blobs.

use super::*;
use crate::tests::volumes::golden::replay;

/// An entry with every tagged field of the version, and the snapshot chunks of its state. Never regenerate it.
const VERSION_15: &str = include_str!("../../golden/version-15.hex");
const MIB: u64 = 1 << 20;

fn judge(id: &str, features: &[&str]) -> Command {
    let mut agent = capable_agent(id, 8);
    agent.capacity.memory_bytes = 8_192 * MIB;
    agent.capabilities.as_mut().unwrap().features.extend(features.iter().copied().map(Into::into));
    Command::RegisterAgent(Box::new(agent))
}

const ALL: [&str; 3] = [Capabilities::JOBS, Capabilities::JOB_LIMITS, Capabilities::JOB_CASES];

/// Its cases are blob 1, and its attachment is blob 2.
fn submit(mut sandbox: CreateSandbox, memory_mib: u64) -> Command {
    sandbox.spec.template_mut().resources.memory_bytes = memory_mib * MIB;
    sandbox.wait = Some(60 * SECOND);
    let options = JobOptions {
        task: Payload::new(b"cases".into(), vec![digest(1)]),
        scores: None,
        total_time: 9 * HOURS * SECOND,
        result_bytes: 100,
        memory: Some(RunMemory { command: 0, compiler: 512 * MIB, jury: 64 * MIB }),
    };
    let input = JobInput {
        command: vec!["./a".into()],
        options: Some(options.into()),
        note: Some(
            JobNote { tag: "t".into(), attachment: Payload::new(b"mine".into(), vec![digest(2)]) }.into(),
        ),
        time_limit: SECOND,
        ..JobInput::default()
    };
    Command::Job(
        JobCommand::Submit { sandbox: sandbox.into(), input: input.into(), retention: 24 * HOURS * SECOND }
            .into(),
    )
}

/// The whole result is blob 3.
fn finish(id: &SandboxId, bytes: usize) -> Command {
    let details = Some(Payload::new(vec![7; bytes], vec![digest(3)]));
    let result = JobResult { verdict: Verdict::CompileError, details, ..JobResult::default() };
    Command::Job(JobCommand::Finish { id: id.clone(), result }.into())
}

fn submitted(world: &mut World, command: Command) -> Sandbox {
    let Outcome::Sandbox { sandbox, .. } = world.must(command) else { panic!("no sandbox") };
    world.state.sandbox(&sandbox.id).unwrap().clone()
}

#[test]
fn a_job_keeps_its_blobs_and_only_its_agent_reads_them() {
    let mut world = with_store();
    world.must(judge("a2", &ALL[..2]));
    world.must(judge("a3", &ALL));
    let job = || submit(of_image("job", "gcc"), 0);
    assert!(world.rejection(job()).starts_with("BLOB_NOT_FOUND"));
    assert_eq!(world.state.sandbox_count(), 0);
    world.upload_blobs(&[1, 2, 4]);
    let id = submitted(&mut world, job()).id.clone();
    let reads = |agent, namespace, blob| {
        world.state.agent_needs_blob(
            &world.state.agent(&agent_id(agent)).unwrap().spec,
            &label(namespace),
            digest(blob),
        )
    };
    assert!(reads("a3", "default", 1));
    assert!(!reads("a2", "default", 1) && !reads("a3", "other", 1) && !reads("a3", "default", 4));
    world.wait(7 * HOURS);
    assert_eq!(world.collect_blobs(None), [1, 2]);

    world.upload_blobs(&[3]);
    world.must(finish(&id, 100));
    world.wait(7 * HOURS);
    assert_eq!(world.collect_blobs(None), [2, 3]);
    world.must(Command::Job(JobCommand::Delete { namespace: label("default"), id }.into()));
    assert_eq!(world.storage(), 2);
    world.wait(7 * HOURS);
    assert!(world.collect_blobs(None).is_empty());

    world.upload_blobs(&[1, 2]);
    let id = submitted(&mut world, job()).id.clone();
    world.must(finish(&id, 200));
    assert!(format!("{:?}", world.state.job(&id)).contains("does not fit"));
}

#[test]
fn the_sandbox_has_memory_for_all_runs_and_stays_warm_if_its_template_suffices() {
    let mut world = with_store();
    world.must(judge("a1", &ALL));
    world.upload_blobs(&[1, 2]);
    let mut spec = spec_of("gcc");
    Arc::make_mut(&mut spec.instance.template).resources.memory_bytes = 1_024 * MIB;
    world.must(define("judge", spec, 2, 2));
    world.settle();
    for (sandbox, asked, expected) in [
        (of_image("job", "gcc"), 0, (256, 768, false)),
        (from("judge", "job"), 64, (64, 1_024, true)),
        (from("judge", "job"), 0, (256, 1_024, true)),
        (from("judge", "job"), 1_024, (1_024, 1_344, false)),
    ] {
        let sandbox = submitted(&mut world, submit(sandbox, asked));
        let run =
            world.state.job(&sandbox.id).unwrap().input().unwrap().options.as_ref().unwrap().memory.unwrap();
        let spec = &sandbox.spec.template;
        assert_eq!((run.command / MIB, spec.resources.memory_bytes / MIB, spec.is_claimed()), expected);
    }
    let mut in_gvisor = of_image("job", "gcc");
    in_gvisor.spec.template_mut().runtime_class = Some("gvisor".into());
    assert!(world.rejection(submit(in_gvisor, 0)).contains("not gvisor"));
}

#[test]
fn cases_fit_under_a_ceiling_and_share_one_queue_despite_a_default_disk() {
    let mut world = with_store();
    world.must(judge("a1", &[&ALL[..], &[Capabilities::DISKS]].concat()));
    world.upload_blobs(&[1, 2]);
    world.must(teams::quota("", |_, rules| {
        (rules.max.memory_bytes, rules.max.disk_bytes) = (Some(Some(512 * MIB)), Some(Some(64 * MIB)));
    }));
    world.must(define("judge", spec_of("gcc"), 1, 1));
    world.settle();
    for number in 0..12 {
        let spec = submitted(&mut world, submit(from("judge", "job"), 0)).spec.template.clone();
        assert_eq!((spec.is_claimed(), spec.resources.memory_bytes), (number == 0, 512 * MIB));
    }
    assert_eq!(world.state.queue_count(), 1);
    assert!(world.rejection(submit(from("judge", "job"), 513)).contains("maximum memory"));
}

#[test]
fn version_15_matches_its_golden_file() {
    assert!(World::of_version(14).rejection(submit(of_image("job", "gcc"), 0)).contains("version 15"));
    let (state, namespace) = (replay(VERSION_15).1, label("default"));
    let jobs: Vec<_> = state.jobs_in(&namespace).collect();
    let blobs: Vec<_> = jobs.into_iter().rev().flat_map(Job::blobs).map(|digest| digest.0[0]).collect();
    assert_eq!(blobs, [3, 2, 1, 2]);
}

#[test]
fn a_scored_job_avoids_agents_that_would_ignore_its_scoring() {
    let mut world = with_store();
    world.must(judge("a2", &ALL));
    world.must(judge("a3", &[&ALL[..], &[Capabilities::JOB_SCORES]].concat()));
    world.upload_blobs(&[1, 2]);
    for _ in 0..3 {
        let Command::Job(mut job) = submit(of_image("job", "gcc"), 0) else { panic!("no job") };
        let JobCommand::Submit { input, .. } = &mut *job else { panic!("no submit") };
        Arc::make_mut(input).options.as_mut().unwrap().scores = Some(());
        world.must(Command::Job(job));
    }
    let has_job = |agent| {
        world.state.agent_needs_blob(
            &world.state.agent(&agent_id(agent)).unwrap().spec,
            &label("default"),
            digest(1),
        )
    };
    assert!(has_job("a3") && !has_job("a2"));
}
