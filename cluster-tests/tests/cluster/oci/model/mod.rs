//! Draws options, operations and faults at random, and compares real containers with the [`rules`].
//!
//! `SANDKEEPER_TEST_SEED` and `SANDKEEPER_TEST_STEPS` select another run. `--nocapture` shows each step as it begins.

#![expect(clippy::print_stdout, reason = "a failure is traced from the printed steps")]

mod rules;

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cluster_tests::{Cluster, by_name, eventually_for, run_command};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use sandkeeper_client::v1::{self, Phase, Suspension};
use test_containerd::Archive;
use test_networks::alone;
use tokio::time::sleep;

use self::rules::{Flag, Model, Operation, Root, State};
use super::reboot;
use super::rootless::Dev;
use crate::builds::harness::{BASE, import, start};

const MOST_SANDBOXES: usize = 6;
const TIMEOUT: Duration = Duration::from_mins(3);
const HOUR: i64 = 3_600_000_000_000;
const RETENTION: i64 = 50 * HOUR;
const RESUME_TTL: i64 = 70 * HOUR;
/// Each flag with its probability.
const FLAGS: [(Flag, f64, &str); 7] = [
    (Flag::SaveMemory, 0.2, "--save-memory"),
    (Flag::Nesting, 0.3, "--nesting"),
    (Flag::Home, 0.25, "--home-size 32MiB"),
    (Flag::Disk, 0.12, "--disk 64MiB"),
    (Flag::IdleTimeout, 0.3, "--idle-timeout 4s"),
    (Flag::PauseOnExpiry, 0.5, "--on-expiry suspend --paused-retention 50h --resume-ttl 70h"),
    (Flag::KeepFiles, 0.3, "--keep-files"),
];
const LOOK: &str = "for log in /log /tree*/log /var/lib/docker/log /home/agent/log; do echo $(cat $log); done; ls /bin | grep -cx vi; \
    pidof tail | wc -w; cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes; true";

struct Subject {
    name: String,
    model: Model,
    expiry: RangeInclusive<i64>,
}

struct Run<'a> {
    cluster: &'a mut Cluster,
    rng: StdRng,
    subjects: Vec<Subject>,
    step: u32,
    /// The agents belong to a `dev` without root, which has neither volumes nor control groups.
    is_rootless: bool,
}

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos().try_into().unwrap()
}

fn command(operation: Operation, Subject { name, model, .. }: &Subject, step: u32) -> String {
    match operation {
        Operation::Write => {
            let home = if model.has(Flag::Home) { "/home/agent/log" } else { "" };
            format!(
                "exec {name} -- mkdir -p /var/lib/docker; rm -f /bin/vi; [ -d /tree* ] || mkdir /tree; \
                 echo {step} | tee -a /log $(echo /tree*)/log /var/lib/docker/log {home}"
            )
        }
        // A copy would get another inode.
        Operation::Rename => format!(
            "exec {name} -- old=$(stat -c %i /tree*/log); mv /tree* /tree{step} && test $old = $(stat -c %i /tree*/log)"
        ),
        Operation::Start | Operation::Exit | Operation::ExitAndKeep => format!("start {name} --wait"),
        Operation::ForkAtExpiry => format!("fork {name} s{step} --files-only --ttl 90h"),
        Operation::StartJob => format!("exec {name} --detach -- /bin/tail -f /etc/group &"),
        Operation::Resize => format!("update {name} --memory {}MiB", model.mebibytes + 16),
        Operation::Suspend => format!("suspend {name} --strict"),
        Operation::Expire => format!("update {name} --ttl 1s"),
        Operation::Resume => format!("resume {name} --strict"),
        Operation::Stop => format!("stop {name} --keep"),
        Operation::StopKeepingFiles => format!("stop {name} --keep-files"),
        Operation::StartCold => format!("start {name} --cold"),
        Operation::Reset => format!("reset {name}"),
        Operation::ChangeEnvironment => format!("update {name} --env STEP={step}"),
        Operation::Fork => format!("fork {name} s{step}"),
        Operation::ForkFiles => format!("fork {name} s{step} --files-only"),
        Operation::Terminate => format!("terminate {name}"),
    }
}

impl Subject {
    /// Changes the model. Only a pause or its end, at some time since `began`, moves the expiry.
    fn change(&mut self, began: i64, change: impl FnOnce(&mut Model)) {
        let was_usable = self.model.state == State::Usable;
        change(&mut self.model);
        if self.model.has(Flag::PauseOnExpiry) && was_usable != (self.model.state == State::Usable) {
            let time = if was_usable { RETENTION } else { RESUME_TTL };
            self.expiry = began + time..=began + time + HOUR;
        }
    }
}

impl Run<'_> {
    async fn cli(&self, line: &str) -> String {
        self.cluster.cli(&format!("--deadline 55s {line}")).await
    }

    async fn until(&self, name: &str, what: &str, holds: impl Fn(&v1::Sandbox) -> bool) -> v1::Sandbox {
        let client = self.cluster.client();
        eventually_for(TIMEOUT, &format!("{name} {what}"), || async {
            let found = client.get(by_name(name), v1::ReadOptions::default()).await;
            let found = found.map_err(|error| error.to_string())?.sandbox.unwrap();
            assert_ne!(found.phase(), Phase::Failed, "{name}: {}", found.reason);
            if holds(&found) { Ok(found) } else { Err(format!("{:?}: {}", found.phase(), found.reason)) }
        })
        .await
    }

    async fn add(&mut self, name: String, model: Model) {
        let expiry = self.until(&name, "exists", |_| true).await.expire_time;
        self.subjects.push(Subject { name, model, expiry: expiry..=expiry });
        self.check(self.subjects.len() - 1).await;
    }

    async fn create(&mut self) {
        let mut drawn = Vec::from(FLAGS);
        drawn.retain(|(_, probability, _)| self.rng.random_bool(*probability));
        drawn.retain(|(flag, ..)| {
            !self.is_rootless || matches!(flag, Flag::IdleTimeout | Flag::PauseOnExpiry | Flag::KeepFiles)
        });
        if drawn.first().is_some_and(|(flag, ..)| *flag == Flag::SaveMemory) {
            drawn.retain(|(flag, ..)| *flag != Flag::Nesting);
        }
        let flags = drawn.iter().map(|(.., flags)| *flags).collect::<Vec<_>>().join(" ");
        let name = format!("s{}", self.step);
        println!("{}: create {name} {flags}", self.step);
        self.cli(&format!(
            "create {name} --image {BASE} --memory 128MiB --grace 0s --ttl 90h {flags} -- exec sleep 88888"
        ))
        .await;
        let flags = drawn.iter().map(|(flag, ..)| *flag).collect();
        self.add(name, Model { flags, mebibytes: 128, ..Model::default() }).await;
    }

    /// Compares the phase and the expiry, and what is inside if the sandbox is usable.
    async fn check(&mut self, index: usize) {
        let Subject { name, model, expiry } = &self.subjects[index];
        let suspension = if model.has(Flag::SaveMemory) { Suspension::Saved } else { Suspension::Frozen };
        let found = self
            .until(name, &format!("is as in {model:?}"), |found| match model.state {
                State::Usable => found.phase() == Phase::Running || found.idle_timed_out,
                State::Suspended => found.suspension() == suspension && !found.idle_timed_out,
                State::Stopped => found.phase() == Phase::Stopped && !found.idle_timed_out,
            })
            .await;
        assert!(
            expiry.contains(&found.expire_time),
            "{name} expires at {}, not in {expiry:?}",
            found.expire_time
        );
        assert_eq!(found.resources.unwrap().memory_bytes().unsigned_abs(), model.mebibytes << 20);
        if model.state == State::Usable {
            let log = |steps: &[u32]| steps.iter().map(u32::to_string).collect::<Vec<_>>().join(" ");
            let has_vi = usize::from(model.files.is_empty());
            let files = [
                log(&model.files),
                log(&model.files),
                log(&model.files),
                log(&model.home),
                has_vi.to_string(),
            ];
            let mut rest = vec![model.jobs.to_string()];
            // With nesting, the limit is on a group that the container cannot see.
            rest.extend(
                (!model.has(Flag::Nesting) && !self.is_rootless).then(|| (model.mebibytes << 20).to_string()),
            );
            eventually_for(TIMEOUT, &format!("{name} has the jobs and the limit {rest:?}"), || async {
                let output = self.cli(&format!("exec {name} -- {LOOK}")).await;
                let lines: Vec<_> = output.lines().map(str::to_owned).collect();
                assert_eq!(lines[..files.len()], files, "the files of {name}, with {:?}", model.flags);
                if lines[files.len()..].starts_with(&rest) { Ok(()) } else { Err(output) }
            })
            .await;
        }
        self.subjects[index].expiry = found.expire_time..=found.expire_time;
    }

    async fn operate(&mut self) {
        let index = self.rng.random_range(0..self.subjects.len());
        let before = self.subjects[index].model.clone();
        let mut operations = before.operations();
        // Their results would depend on whether the idle timeout has just saved it.
        let may_be_saved = before.has(Flag::SaveMemory) && before.has(Flag::IdleTimeout);
        let has_room = self.subjects.len() < MOST_SANDBOXES;
        operations.retain(|operation| match operation {
            Operation::Fork | Operation::ForkAtExpiry => has_room,
            Operation::Resize => !self.is_rootless,
            Operation::ForkFiles => has_room && !may_be_saved,
            Operation::Reset => !may_be_saved,
            _ => true,
        });
        let operation = *operations.choose(&mut self.rng).unwrap();
        let step = self.step;
        let line = command(operation, &self.subjects[index], step);
        println!("{step}: {operation:?}: {line}");
        let began = now();
        match operation {
            Operation::Exit | Operation::ExitAndKeep => {
                self.exit(index, operation == Operation::ExitAndKeep).await
            }
            Operation::ForkAtExpiry => {
                drop(self.cli(&command(Operation::Expire, &self.subjects[index], step)).await)
            }
            _ => {}
        }
        let is_repeatable =
            matches!(operation, Operation::Suspend | Operation::Resume | Operation::StopKeepingFiles);
        if is_repeatable && !self.is_rootless && self.rng.random_bool(0.08) {
            self.kill_agents_during(&line).await;
        } else if matches!(operation, Operation::Suspend | Operation::Resume) {
            // A busy agent may miss the second in which it has to confirm.
            eventually_for(TIMEOUT, &line, || async {
                let ended = self.cluster.try_cli(&format!("--deadline 55s {line}")).await;
                assert!(ended.code == Some(0) || ended.stderr.contains("not confirmed"), "{line}: {ended:?}");
                if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
            })
            .await;
        } else {
            self.cli(&line).await;
        }
        self.subjects[index].change(began, |model| model.apply(operation, step));
        match operation {
            Operation::Terminate => return drop(self.subjects.remove(index)),
            Operation::Fork | Operation::ForkFiles | Operation::ForkAtExpiry => {
                self.add(
                    format!("s{step}"),
                    before.fork(operation == Operation::Fork, before.state == State::Usable),
                )
                .await;
            }
            _ => {}
        }
        self.check(index).await;
    }

    /// Ends a sandbox's main command, and checks that its files can be copied out.
    async fn exit(&mut self, index: usize, keeps_files: bool) {
        let Subject { name, model, .. } = &self.subjects[index];
        // The command ends with the sandbox.
        self.cluster.try_cli(&format!("exec {name} -- killall sleep")).await;
        self.cli(&format!("wait {name} --for failed")).await;
        if let Some(last) = model.files.last().filter(|_| model.root() == Root::Agent) {
            assert!(self.cli(&format!("cp {name}:/log -")).await.contains(&format!("{last}\n\0")));
        }
        if keeps_files {
            self.cli(&format!("stop {name} --keep-files")).await;
        }
        // A start after an exit may shorten it.
        self.subjects[index].expiry = 0..=i64::MAX;
    }

    /// Reboots all machines, and starts what was running or frozen.
    async fn reboot(&mut self) {
        println!("{}: reboot", self.step);
        self.settle().await;
        if self.is_rootless {
            reboot::signal_shims(self.cluster.folder(), "INT").await;
        } else {
            reboot::reboot(self.cluster).await;
        }
        for index in 0..self.subjects.len() {
            let Subject { name, model, .. } = &self.subjects[index];
            let is_frozen = model.is_frozen();
            if is_frozen {
                self.until(name, "is stopped", |found| found.phase() == Phase::Stopped).await;
                // Its next use wakes an idle one.
                if model.state == State::Suspended {
                    self.cli(&format!("resume {name}")).await;
                }
            } else if model.state == State::Usable && !model.has(Flag::IdleTimeout) {
                self.cli(&format!("wait {name} --for failed")).await;
                self.cli(&format!("start {name}")).await;
            } else {
                continue;
            }
            self.subjects[index].model.restart(is_frozen);
            self.subjects[index].expiry = 0..=i64::MAX;
            self.check(index).await;
        }
    }

    /// Repeats the command afterwards until it succeeds, as a user would.
    async fn kill_agents_during(&mut self, line: &str) {
        let delay = Duration::from_millis(self.rng.random_range(0..600));
        println!("  the agents are killed after {delay:?}");
        let line = format!("--deadline 50s {line}");
        let interrupted = tokio::spawn(run_command(self.cluster.admin_command(&line)));
        sleep(delay).await;
        self.restart_agents(false).await;
        interrupted.await.unwrap();
        eventually_for(TIMEOUT, &line, || async {
            let ended = self.cluster.try_cli(&line).await;
            if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
        })
        .await;
    }

    async fn restart_agents(&mut self, after_loss: bool) {
        let agents = 0..self.cluster.agents.len();
        agents.clone().for_each(|agent| self.cluster.kill_agent(agent));
        for Subject { name, .. } in self.subjects.iter().filter(|_| after_loss) {
            self.until(name, "is lost", |found| found.agent_id.is_empty() || found.phase() == Phase::Lost)
                .await;
        }
        agents.for_each(|agent| self.cluster.start_agent(agent));
        self.cluster.wait_ready().await;
    }

    /// Waits until the idle timeouts have passed. Returns the agent of each sandbox.
    async fn settle(&self) -> Vec<String> {
        let mut agents = Vec::new();
        for Subject { name, model, .. } in &self.subjects {
            let idles = model.has(Flag::IdleTimeout) && model.state == State::Usable;
            let rests = |found: &v1::Sandbox| {
                found.idle_timed_out == idles && found.suspension() != Suspension::Saving
            };
            agents.push(self.until(name, "is at rest", rests).await.agent_id);
        }
        agents
    }

    async fn outage(&mut self) {
        println!("{}: the agents are lost, and return", self.step);
        self.settle().await;
        self.restart_agents(true).await;
        for index in 0..self.subjects.len() {
            self.check(index).await;
        }
    }

    async fn drain(&mut self) {
        let agents = self.settle().await;
        let Some(agent) = agents.choose(&mut self.rng).filter(|agent| !agent.is_empty()).cloned() else {
            return;
        };
        println!("{}: drain {agent}", self.step);
        let began = now();
        self.cli(&format!("agents drain {agent} --no-wait")).await;
        for index in (0..agents.len()).filter(|index| agents[*index] == agent) {
            self.subjects[index].change(began, Model::drain);
            let Subject { name, model, .. } = &self.subjects[index];
            self.until(name, "has moved", |found| !model.moves() || found.agent_id != agent).await;
            self.check(index).await;
        }
        self.cli(&format!("agents uncordon {agent}")).await;
    }
}

async fn run(cluster: &mut Cluster, is_rootless: bool, default_steps: u32) {
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let rng = StdRng::seed_from_u64(u64::from(setting("SANDKEEPER_TEST_SEED", 1_u32)));
    let mut run = Run { cluster, rng, subjects: Vec::new(), step: 0, is_rootless };
    while run.step < setting("SANDKEEPER_TEST_STEPS", default_steps) {
        run.step += 1;
        match run.rng.random_range(0..100) {
            _ if run.subjects.len() < MOST_SANDBOXES - 2 => Box::pin(run.create()).await,
            0 if !is_rootless => Box::pin(run.outage()).await,
            1 | 2 => Box::pin(run.drain()).await,
            3 => Box::pin(run.reboot()).await,
            // Otherwise forks would crowd out new options.
            4..10 => {
                let oldest = run.subjects.remove(0).name;
                println!("{}: terminate {oldest}", run.step);
                run.cli(&format!("terminate {oldest}")).await;
                Box::pin(run.create()).await;
            }
            _ => Box::pin(run.operate()).await,
        }
    }
    run.cluster.terminate_all().await;
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2, busybox and jq"]
fn random_operations_keep_what_the_rules_say() {
    alone(async || {
        let mut options = super::saved::options(1, 2);
        // A drain may move all sandboxes to one agent.
        options.slots = 2 * MOST_SANDBOXES as u64;
        options.agent_flags.push("--allow-nesting".to_owned());
        run(&mut start(options).await, false, 400).await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, busybox, docker-registry and jq"]
fn they_do_without_root_too() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=2", &format!("--slots={}", 2 * MOST_SANDBOXES)]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        run(&mut dev.cluster, true, 200).await;
        dev.end().await;
    });
}
