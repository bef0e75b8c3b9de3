//! Jobs.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::tests::golden::{hex, unhex};
use crate::tests::seeded;

/// One entry, and then the snapshot chunks of its state. Never regenerate it.
const VERSION_9: &str = include_str!("../golden/version-9.hex");

fn job_agent(id: &str, slots: u64) -> Command {
    let mut agent = capable_agent(id, slots);
    agent.capabilities.as_mut().unwrap().features.insert(Capabilities::JOBS.into());
    Command::RegisterAgent(Box::new(agent))
}

pub(super) fn judge(slots: u64) -> World {
    let mut world = World::new();
    world.must(job_agent("a1", slots));
    world
}

pub(super) fn input(stdin: usize) -> JobInput {
    JobInput {
        command: vec!["cat".into()],
        stdin: Blob(vec![b'x'; stdin]),
        files: vec![JobFile { path: "a".into(), content: Blob(vec![0xff]), executable: true }],
        user: "judge".into(),
        time_limit: SECOND,
        output_limit: 4,
        ..JobInput::default()
    }
}

pub(super) fn submit(mut sandbox: CreateSandbox, id: &str, input: JobInput) -> Request {
    (sandbox.wait, sandbox.spec.request_id) = (Some(60 * SECOND), id.parse().unwrap());
    let submit =
        JobCommand::Submit { sandbox: sandbox.clone().into(), input: input.into(), retention: 600 * SECOND };
    Request { command: Command::Job(submit.into()), ..request(sandbox) }
}

pub(super) fn finish(id: &SandboxId, stdout: &str) -> Command {
    let stdout = Blob(stdout.into());
    let result = JobResult { verdict: Verdict::Exited, exit_code: Some(3), stdout, ..JobResult::default() };
    Command::Job(JobCommand::Finish { id: id.clone(), result }.into())
}

fn delete(id: &SandboxId) -> Command {
    Command::Job(JobCommand::Delete { namespace: label("default"), id: id.clone() }.into())
}

impl World {
    pub(super) fn submitted(&mut self, sandbox: CreateSandbox, id: &str) -> SandboxId {
        match self.run(&submit(sandbox, id, input(3))).0.unwrap() {
            Outcome::Sandbox { sandbox, .. } => sandbox.id.clone(),
            Outcome::Gone { id, .. } => id,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn result(&self, id: &SandboxId) -> Option<JobResult> {
        match &self.state.job(id).unwrap().progress {
            JobProgress::Finished(_, result) => Some((**result).clone()),
            JobProgress::Unfinished(_) => None,
        }
    }

    fn queue(&self) -> [u64; 4] {
        let queue = self.state.job_queue(Some(&label("default")), &label("default"));
        [queue.waiting, queue.running, queue.available_slots, queue.slots]
    }
}

#[test]
fn jobs_run_in_order_keep_their_first_result_and_clean_up() {
    let mut world = judge(1);
    world.must(Command::RegisterAgent(Box::new(capable_agent("without-jobs", 9))));
    let [first, second] = ["1", "2"].map(|id| world.submitted(create("job"), id));
    world.settle();
    assert_eq!(world.queue(), [1, 1, 0, 1]);
    assert_eq!(world.state.job_queue(Some(&label("a")), &label("default")).waiting, 0);

    world.must(finish(&first, "too long"));
    world.must(finish(&first, "late"));
    world.settle();
    let result = world.result(&first).unwrap();
    assert_eq!(
        (&result.stdout.0[..], result.stdout_truncated, result.exit_code),
        (&b"too "[..], true, Some(3))
    );
    assert_eq!(world.in_phase(Phase::Running)[0].id, second);
    assert_eq!(world.submitted(create("job"), "1"), first, "a repeated submit finds its job");

    world.must(delete(&second));
    assert!(world.rejection(delete(&second)).starts_with("JOB_NOT_FOUND"));
    world.wait(599);
    world.settle();
    assert_eq!((world.queue(), world.state.jobs().len()), ([0, 0, 1, 1], 1));
    world.wait(2);
    world.settle();
    assert_eq!(world.state.sandbox_count(), 0);
    assert_eq!(world.state.job_bytes(&label("default")), state::TableBytes { total: 0, own: 0 });
}

#[test]
fn a_job_fails_when_its_sandbox_cannot_finish_it() {
    type Fault<'a> = &'a dyn Fn(&Sandbox) -> Command;
    let exited = |reason: &str| ReportedState::Exited {
        exit_code: Some(137),
        reason: reason.into(),
        expired: false,
        lease_over: false,
    };
    let restore = Command::RestoreCluster { cluster_id: uuid::Uuid::from_u128(2) };
    let cases: [(&str, Fault); 7] = [
        ("was restarted", &|sandbox| Command::ResetSandbox(by_id(&sandbox.id))),
        ("was suspended", &|sandbox| Command::SuspendSandbox(by_id(&sandbox.id))),
        ("was stopped", &|sandbox| Command::StopSandbox { target: by_id(&sandbox.id), grace: None }),
        ("was terminated", &|sandbox| terminate(by_id(&sandbox.id))),
        ("failed: killed", &|sandbox| report(sandbox, exited("killed"))),
        ("out of memory", &|sandbox| {
            report(
                sandbox,
                ReportedState::OutOfMemory {
                    exit_code: Some(137),
                    reason: "out of memory (limit 8 MiB)".into(),
                },
            )
        }),
        ("restored from a backup", &|_| restore.clone()),
    ];
    for (error, fault) in cases {
        let mut world = judge(2);
        let id = world.submitted(create("job"), "1");
        world.settle();
        world.must(fault(&world.state.sandbox(&id).unwrap().clone()));
        world.must(finish(&id, "late"));
        let result = world.result(&id).unwrap();
        assert!(result.error.contains(error), "{result:?}");
        assert_eq!(result.verdict == Verdict::MemoryLimit, error == "out of memory");
        drop(world.give(Command::ConfirmRestore));
        world.run_housekeeping();
        assert!(world.state.sandboxes().all(|sandbox| sandbox.status.phase == Phase::Terminating), "{error}");
    }
}

fn lose_agent() -> Command {
    Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) }
}

#[test]
fn a_job_waits_two_minutes_for_its_lost_agent() {
    let mut world = judge(2);
    let [kept, abandoned] = ["1", "2"].map(|id| world.submitted(create("job"), id));
    world.settle();
    for _ in 0..2 {
        world.must(lose_agent());
        world.wait(119);
        world.run_housekeeping();
        world.must(job_agent("a1", 2));
        assert_eq!(world.report_all(Phase::Lost, &running()), 2);
    }
    world.must(finish(&kept, "done"));
    assert_eq!(world.result(&kept).unwrap().verdict, Verdict::Exited);

    world.must(lose_agent());
    world.wait(119);
    world.run_housekeeping();
    world.wait(2);
    assert!(world.state.next_deadline().unwrap() <= world.now);
    world.run_housekeeping();
    assert_eq!(world.result(&abandoned).unwrap().error, "its sandbox is lost: agent a1 is lost");
    assert_eq!(world.in_phase(Phase::Terminating).len(), 2);
}

#[test]
fn a_start_is_repeated_if_the_loss_of_its_agent_has_prevented_it() {
    for found in [ReportedState::Absent, ReportedState::AdmissionRefused { reason: "cannot pull".into() }] {
        let mut world = judge(1);
        let id = world.submitted(create("job"), "1");
        world.must(lose_agent());
        world.wait(100);
        world.must(job_agent("a1", 1));
        world.report_all(Phase::Lost, &found);
        world.settle();
        assert_eq!((world.in_phase(Phase::Running).len(), world.result(&id)), (1, None));
    }
}

#[test]
fn a_job_that_never_starts_is_found_by_a_repeated_submit() {
    let mut world = judge(1);
    let [broken, starved] = ["1", "2"].map(|id| world.submitted(create("job"), id));
    world.wait(61);
    world.run_housekeeping();
    world.report_all(Phase::Allocated, &ReportedState::StartFailed { reason: "no such image".into() });
    assert!(world.result(&starved).unwrap().error.contains("waited too long"));
    assert_eq!(world.result(&broken).unwrap().error, "its sandbox failed: no such image");
    assert_eq!((world.submitted(create("job"), "1"), world.state.sandbox_count()), (broken, 0));
}

#[test]
fn a_job_claims_an_instance_unless_it_sets_variables() {
    let mut world = judge(4);
    let mut restarting =
        TemplateSpec { failure_policy: FailurePolicy::AutoRecreate, ttl: Some(1), ..spec("serve") };
    restarting.instance.template =
        SharedSpec { options: idle(IdleAction::Stop).stored(), ..SharedSpec::default() }.into();
    world.must(define("py", restarting, 2, 2));
    world.settle();
    assert_eq!(world.queue(), [0, 0, 4, 4]);
    let mut with_variable = from("py", "job");
    with_variable.spec.template_mut().envs = [("B", "own")].into();
    let ids = [world.submitted(from("py", "job"), "1"), world.submitted(with_variable, "2")];
    world.wait(10);
    world.settle();
    let sandboxes = ids.map(|id| world.state.sandbox(&id).unwrap().clone());
    assert_eq!(sandboxes.each_ref().map(|sandbox| sandbox.spec.template.is_claimed()), [true, false]);
    assert!(sandboxes.iter().all(|sandbox| sandbox.status.failure_policy == FailurePolicy::Manual));
    assert!(sandboxes.iter().all(|sandbox| sandbox.idle_policy().is_none()));
}

#[test]
fn the_input_and_the_memory_of_jobs_are_bounded() {
    let mut world = judge(1);
    let largest = MAX_JOB_INPUT_BYTES - input(0).bytes();
    let mut try_submit = |sandbox, id: &str, input| world.run(&submit(sandbox, id, input)).0;
    assert!(try_submit(create("job"), "1", input(largest)).is_ok());
    assert!(try_submit(create("job"), "2", input(largest + 1)).unwrap_err().to_string().contains("524288"));
    let mut large = create("job");
    large.spec.template_mut().args = vec!["x".repeat(65_000)];
    large.spec.template_mut().envs = [("A", &*"x".repeat(65_000))].into();
    large.spec.template_mut().working_dir = format!("/{}", "x".repeat(4_000));
    assert!(try_submit(large, "3", input(largest)).unwrap_err().to_string().contains("together with"));
    let greedy = || JobInput { output_limit: MAX_JOB_OUTPUT_BYTES, ..input(0) };
    let rejected = (4..).find_map(|id| try_submit(create("job"), &id.to_string(), greedy()).err());
    assert_eq!(rejected, Some(Rejection::TooManyJobs));
    assert_eq!(world.state.jobs().len(), world.state.sandbox_count());
}

#[test]
fn a_lone_namespace_gets_its_share_of_the_memory_of_jobs_and_results_count_less() {
    let mut world = judge(1);
    let actor = Actor::Principal(world.user("default").into());
    let mut sandbox = create("job");
    sandbox.spec.template_mut().image = "busybox".into();
    let mut draft = Draft::new(world.state.clone(), world.now);
    let rejected = (0..2_000).find_map(|id| {
        let greedy = JobInput { output_limit: MAX_JOB_OUTPUT_BYTES, ..input(0) };
        let request = Request { actor: actor.clone(), ..submit(sandbox.clone(), &id.to_string(), greedy) };
        draft.decide(&request, &mut world.around).err()
    });
    assert_eq!(rejected.unwrap().code(), "QUOTA_EXCEEDED");
    let mut job = draft.state().jobs().next().unwrap().clone();
    assert_eq!(draft.state().jobs().len() as u64, MAX_JOB_BYTES / 16 * 7 / job.bytes());
    job.progress = JobProgress::Finished(START, JobResult::default().into());
    assert_eq!(job.bytes(), 768);
}

/// A cluster with seven finished jobs, each with four bytes of output.
fn with_results(cluster_version: u32) -> World {
    let mut world = World::of_version(cluster_version);
    world.must(job_agent("a1", 8));
    for index in 0..7 {
        let id = world.submitted(create("job"), &index.to_string());
        world.settle();
        world.must(finish(&id, "done"));
    }
    world
}

#[test]
fn finished_jobs_are_limited_by_their_number_and_their_output() {
    for (version, bytes) in [(16, 7 * (768 + 4)), (17, 7 * 4)] {
        let world = with_results(version);
        let draft = Draft::new(world.state, world.now);
        let check = |jobs, bytes| draft.check_job_table(&label("default"), jobs, bytes);
        assert_eq!(check(7, bytes), Ok(()));
        assert_eq!(check(6, bytes), Err(Rejection::TooManyJobs));
        assert_eq!(check(7, bytes - 1), Err(Rejection::TooManyJobs));
    }
    assert!(Rejection::TooManyJobs.to_string().contains("1 GiB or of 5000000 jobs"));
}

#[test]
fn a_namespace_gets_a_share_of_both_limits_of_jobs() {
    let mut world = with_results(CLUSTER_VERSION);
    let [owner, neighbour] = ["default", "other"].map(|namespace| world.user(namespace));
    let mut draft = Draft::new(world.state, world.now);
    draft.principal = Some(owner.into());
    assert_eq!(draft.check_job_table(&label("default"), 16, 64), Ok(()));
    for (jobs, bytes, limit) in [(14, 64, "limit of 14 jobs"), (16, 56, "limit of 56 bytes")] {
        let error = draft.check_job_table(&label("default"), jobs, bytes).unwrap_err().to_string();
        assert!(error.contains(limit), "{error}");
    }
    draft.principal = Some(neighbour.into());
    assert_eq!(draft.check_job_table(&label("other"), 14, 56), Ok(()));
}

fn with_callback(url_bytes: usize) -> Command {
    let callback = Some(JobCallback::new("u".repeat(url_bytes)).into());
    let mut sandbox = create("job");
    sandbox.spec.template_mut().image = "judge".into();
    sandbox.spec.template_mut().network.mode = Some(NetworkMode::Bridge);
    submit(sandbox, "1", JobInput { callback, ..input(0) }).command
}

fn claim_callback(id: &SandboxId, holder: u64) -> Command {
    Command::Job(JobCommand::ClaimCallback { id: id.clone(), holder }.into())
}

#[test]
fn a_callback_has_one_holder_at_a_time_until_it_is_finished_or_its_token_ends() {
    for is_revoked in [false, true] {
        let mut world = judge(1);
        let user = world.user("default");
        assert!(world.rejection(with_callback(2_049)).contains("at most 2048 bytes"));
        world.call(&user, with_callback(2_048)).unwrap();
        let id = world.state.jobs().next().unwrap().id.clone();
        let claim = |world: &mut World, holder| {
            world.must(claim_callback(&id, holder));
            Some(world.state.job(&id)?.callback.as_ref()?.claim?.0)
        };
        assert_eq!((claim(&mut world, 1), world.state.due_callbacks(None).count()), (None, 0));
        world.must(finish(&id, ""));
        assert_eq!(world.call(&user, claim_callback(&id, 1)).unwrap_err().code(), "PERMISSION_DENIED");
        for (seconds, claimant, holder) in [(0, 1, 1), (6, 2, 1), (0, 1, 1), (6, 2, 1), (6, 2, 2)] {
            world.wait(seconds);
            assert_eq!(claim(&mut world, claimant), Some(holder));
        }
        let chunks = world.state.snapshot_chunks().map(Ok::<_, !>);
        assert_eq!(State::from_snapshot_chunks(chunks).unwrap().due_callbacks(None).count(), 1);

        world.must(if is_revoked {
            Command::Access(AccessCommand::RevokeToken(label("default")).into())
        } else {
            Command::Job(JobCommand::FinishCallback(id.clone()).into())
        });
        assert_eq!((claim(&mut world, 2), world.state.due_callbacks(None).count()), (None, 0));
    }
}

/// Never change these bytes.
#[test]
fn callbacks_need_cluster_version_17_and_keep_their_bytes() {
    for command in [with_callback(1), claim_callback(&SandboxId::MIN, 1)] {
        assert!(World::of_version(16).rejection(command).contains("version 17"));
    }
    let (holder, until) = (7, Timestamp(4));
    let callback =
        JobCallback { url: "u".into(), token: Some(Digest([9; 32])), claim: Some((holder, until)) };
    let input = JobInput { callback: Some(callback.into()), ..JobInput::default() };
    let mut bytes = Vec::new();
    let events = (JobEvent::CallbackClaimed { holder, until }, JobEvent::CallbackFinished);
    encoding::encode_into(&(input, events), &mut bytes);
    assert_eq!(hex(&bytes), format!("00000000ff1101017501{}010708000003070804", "09".repeat(32)));
}

#[test]
fn jobs_need_cluster_version_9() {
    let submit = submit(create("job"), "1", input(0));
    assert!(check_cluster_version(&submit, 8).is_err() && check_cluster_version(&submit, 9).is_ok());
    assert!(submit.is_forwardable());
    assert!(!Request { command: finish(&SandboxId::MIN, ""), ..submit }.is_forwardable());
}

#[test]
fn version_9_matches_its_golden_file() {
    let lines: Vec<_> = VERSION_9.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let loaded = State::from_snapshot_chunks(lines[1..].iter().map(|line| Ok::<_, !>(unhex(line))));
    assert!(loaded.unwrap() == state);
    let inputs: Vec<_> = state.jobs().map(|job| job.input().map(|input| (**input).clone())).collect();
    assert_eq!(inputs, [None, Some(input(3))]);
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn a_job_runs_in_one_generation_and_leaves_nothing(steps in prop::collection::vec((0..18_u8, 0..64_usize), 20..80)) {
        let mut world = judge(3);
        world.must(define("py", spec("serve"), 1, 2));
        let mut generations = std::collections::BTreeMap::new();
        for (index, (kind, pick)) in steps.into_iter().enumerate() {
            let held = world.state.sandboxes().filter(|sandbox| !sandbox.status.held.is_empty()).nth(pick % 3).cloned();
            let command = match (kind, held) {
                (0..=1, _) => submit(create("job"), &index.to_string(), input(1)).command,
                (2..=3, _) => submit(from("py", "job"), &index.to_string(), input(1)).command,
                (4, Some(held)) => finish(&held.id, "done"),
                (5, Some(held)) => delete(&held.id),
                (6, Some(held)) => Command::ResetSandbox(by_id(&held.id)),
                (7, Some(held)) => report(&held, ReportedState::Absent),
                (8, Some(held)) => report(&held, ReportedState::AdmissionRefused { reason: "full".into() }),
                (9, _) => Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) },
                (10, _) => Command::RemoveAgent { agent: agent_id("a1"), fenced: true },
                (11 | 12, _) => job_agent(["a1", "a2"][pick % 2], 3),
                (13..=16, Some(held)) => report(&held, running()),
                _ => Command::Housekeeping,
            };
            drop(world.give(command));
            for job in world.state.jobs().filter(|job| job.input().is_some()) {
                let status = &world.state.sandbox(&job.id).unwrap().status;
                prop_assert!(matches!(status.phase, Phase::Pending | Phase::Allocated | Phase::Running | Phase::Lost));
                if status.phase == Phase::Running {
                    prop_assert_eq!(*generations.entry(job.id.clone()).or_insert(status.generation), status.generation);
                }
            }
        }
        let loaded = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>)).unwrap();
        prop_assert!(loaded == world.state, "the indexes differ from those of a snapshot");

        world.must(job_agent("a1", 3));
        for _ in 0..2 {
            world.wait(4_000);
            world.settle();
        }
        prop_assert_eq!(world.state.jobs().len(), 0);
        prop_assert!(world.state.sandboxes().all(|sandbox| sandbox.spec.template.is_warm()));
    }
}
