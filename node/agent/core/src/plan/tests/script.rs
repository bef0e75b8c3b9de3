//! Interprets the planner's test scripts.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::spec::{Check, Probe, SandboxSpec};
use sandkeeper_agent_base::table::StartFailure;

use super::{fresh_state, incarnation};
use crate::plan::*;

struct Script {
    state: State,
    now: BootTime,
    sequences: BTreeMap<u64, u64>,
    /// What the runtime was last told to start, by sandbox id.
    orders: BTreeMap<String, Order>,
    out: String,
}

/// One line of a script: words, then `key=value`s.
struct Line<'a> {
    words: Vec<&'a str>,
    values: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    fn new(line: &'a str) -> Self {
        let (values, words): (Vec<_>, Vec<_>) = line.split_whitespace().partition(|word| word.contains('='));
        Self { words, values: values.into_iter().filter_map(|value| value.split_once('=')).collect() }
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.values.get(key).map(|value| value.parse().unwrap())
    }

    fn text(&self, key: &str) -> String {
        self.values.get(key).copied().unwrap_or_default().to_owned()
    }

    fn word(&self, at: usize) -> String {
        self.words[at].to_owned()
    }
}

impl Script {
    fn input(&mut self, line: &Line<'_>) -> Input {
        let session = || line.words[1].parse().unwrap();
        match line.words[0] {
            "open" => Input::Opened { session: session() },
            "close" => Input::Closed { session: session() },
            "welcome" => {
                let predecessor_id = line.text("from");
                Input::Welcome { session: session(), cluster_id: line.word(2), predecessor_id }
            }
            "adopted" => Input::Adopted { sandbox_id: line.word(1), cluster_id: line.text("label") },
            "created" => Input::Created { order: self.orders[line.words[1]].clone(), result: Ok(()) },
            "failed" => Input::Created {
                order: self.orders[line.words[1]].clone(),
                result: Err(StartFailure { reason: line.words[2..].join(" "), ..StartFailure::default() }),
            },
            "waits" => {
                let waits_for = line.words[2..].join(" ");
                Input::Waits { sandbox_id: line.word(1), generation: 1, waits_for }
            }
            "ready" => Input::Probed { sandbox_id: line.word(1), generation: 1, result: Ok(()) },
            "unready" => {
                let result = Err(line.words[2..].join(" ").into());
                Input::Probed { sandbox_id: line.word(1), generation: 1, result }
            }
            "exited" => {
                let exit =
                    Ended { exit_code: Some(0), reason: "exited with code 0".to_owned(), ..Ended::default() };
                Input::Exited { sandbox_id: line.word(1), exit }
            }
            "instructed" => {
                let lease = line
                    .number("lease")
                    .map(|revision| LeaseTerms { length: Duration::from_secs(5), revision });
                Input::Instructed { sandbox_id: line.word(1), lease }
            }
            "found-frozen" => Input::FoundFrozen { sandbox_id: line.word(1) },
            word @ ("frozen" | "thawed") => {
                Input::Frozen { sandbox_id: line.word(1), generation: 1, frozen: word == "frozen" }
            }
            word @ ("idle" | "used") => {
                let timeout = Duration::from_secs(line.number("after").unwrap());
                let count = IdleCount { since: BootTime(line.number("since").unwrap()), timeout };
                Input::Idle { sandbox_id: line.word(1), count, idle: word == "idle" }
            }
            "removed" => Input::Removed { sandbox_id: line.word(1) },
            "tick" => {
                self.now = BootTime(line.words[1].parse().unwrap());
                Input::Tick
            }
            _ => Input::Command(self.command(line)),
        }
    }

    fn command(&mut self, line: &Line<'_>) -> Command {
        let session = line.number("via").unwrap();
        let next = self.sequences.entry(session).or_default();
        *next = line.number("sequence").unwrap_or(*next + 1);
        let sequence = *next;
        let generation = line.number("gen").unwrap_or(1);
        let expires_at = line.number("expires").map(BootTime);
        let lease =
            line.number("lease").map(|revision| LeaseTerms { length: Duration::from_secs(5), revision });
        let idle_timeout = line.number("idle").map(Duration::from_secs);
        let reservation =
            line.number("reserves").map(|cpu_millis| Reservation { cpu_millis, memory_bytes: 0 });
        let body = match line.words[0] {
            "create" => Body::Create(Order {
                expire_time: None,
                spec: Arc::new(SandboxSpec {
                    sandbox_id: line.word(1),
                    generation,
                    cpu_millis: line.number("cpu").unwrap_or(0),
                    memory_bytes: line.number("memory").unwrap_or(0),
                    reservation,
                    ports: line.number("port").map(|port| port as u16).into_iter().collect(),
                    cluster_id: self.state.fence.cluster_id.clone().unwrap_or_default(),
                    start_timeout: line.number("within").map(Duration::from_nanos),
                    termination_grace: line.number("grace").map(Duration::from_secs),
                    readiness: line.words.contains(&"probed").then(|| Probe {
                        check: Check::Tcp(80),
                        initial_delay: Duration::ZERO,
                        period: Duration::from_secs(1),
                        timeout: Duration::from_secs(1),
                        failure_threshold: 0,
                    }),
                    ..SandboxSpec::default()
                }),
                expires_at,
                lease,
                heard: None,
                idle_timeout,
            }),
            "unusable" => Body::Unusable {
                sandbox_id: line.word(1),
                generation,
                reason: "it needs a command".to_owned(),
            },
            "terminate" => {
                let grace = line.number("grace").map(Duration::from_secs);
                Body::Terminate {
                    sandbox_id: line.word(1),
                    generation,
                    grace,
                    shut_down: false,
                    kept_layer: None,
                }
            }
            "update" => {
                let (sandbox_id, frozen) = (line.word(1), line.words.contains(&"frozen"));
                Body::Update(Update {
                    limits: None,
                    reservation,
                    egress_plan: None,
                    sandbox_id,
                    generation,
                    expires_at,
                    expire_time: None,
                    lease,
                    idle_timeout,
                    frozen,
                    keep_probing: false,
                })
            }
            "adopt" => Body::Adopt { sandbox_id: line.word(1), generation },
            "inventory" => Body::Inventory,
            "volumes" => Body::VolumePlan(VolumePlan::default()),
            other => panic!("no such input: {other}"),
        };
        let incarnation = incarnation(line.number("start").unwrap_or(1));
        Command { session, term: line.number("term").unwrap_or(1), sequence, incarnation, body }
    }

    fn step(&mut self, text: &str) {
        writeln!(self.out, "> {text}").unwrap();
        let line = Line::new(text);
        if line.words[0] == "there" {
            // What the agent found at its start.
            let (sandbox_id, cluster_id) = (line.word(1), line.text("label"));
            let spec = SandboxSpec { sandbox_id, cluster_id, generation: 1, ..SandboxSpec::default() };
            let order = Order {
                spec: Arc::new(spec),
                expires_at: None,
                expire_time: None,
                lease: None,
                heard: None,
                idle_timeout: None,
            };
            self.state
                .table
                .put(Sandbox::creating(order).in_phase(sandkeeper_agent_base::table::Phase::Running));
            return;
        }
        if line.words[0] == "table" {
            for (_, sandbox) in self.state.table.iter() {
                writeln!(self.out, "    {sandbox}").unwrap();
            }
            let used = self.state.table.used();
            let (slots, cpu, memory) = (used.slots, used.cpu_millis, used.memory_bytes);
            writeln!(self.out, "    used: slots {slots}, cpu {cpu}m, memory {memory}").unwrap();
            return;
        }
        let input = self.input(&line);
        let actions = plan(&self.state, &input, self.now);
        if actions.is_empty() {
            writeln!(self.out, "    nothing").unwrap();
        }
        for action in actions {
            writeln!(self.out, "    {action}").unwrap();
            self.state.apply(&action);
            if let Action::Create(order) = action {
                self.orders.insert(order.spec.sandbox_id.clone(), order);
            }
        }
    }
}

/// Runs a script on an agent with 2 slots, 1000m of CPU and 100 bytes of memory, at time 0.
pub(super) fn run(script: &str) -> String {
    let capacity = Capacity { slots: 2, cpu_millis: 1_000, memory_bytes: 100 };
    let mut script_run = Script {
        state: fresh_state(capacity),
        now: BootTime(0),
        sequences: BTreeMap::new(),
        orders: BTreeMap::new(),
        out: String::new(),
    };
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        script_run.step(line);
    }
    script_run.out
}
