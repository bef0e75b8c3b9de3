//! One-line descriptions of events: what happened, to which generation, on which agent, and after how long.

use std::collections::HashMap;

use sandkeeper_cli_base::human;
use sandkeeper_client::v1::{self, EventType};
use sandkeeper_vocabulary::nanos;

use super::volume_text;

/// Describes events in order, oldest first. A description depends on the earlier events.
#[derive(Debug, Default)]
pub struct EventDescriber {
    /// When each sandbox entered its phases, by sandbox ID, in Unix nanoseconds.
    since: HashMap<String, PhaseTimes>,
}

#[derive(Clone, Copy, Debug, Default)]
struct PhaseTimes {
    /// Its current generation was assigned to an agent.
    allocated: i64,
    /// It started running.
    running: i64,
    /// It started terminating.
    terminating: i64,
    /// It started stopping.
    stopping: i64,
    /// It started waiting for an agent.
    waiting: i64,
}

impl EventDescriber {
    /// Describes an event, without its actor.
    pub fn describe(&mut self, event: &v1::Event) -> String {
        let known = self.since.entry(event.sandbox_id.clone()).or_default();
        let before = *known;
        match event.r#type() {
            EventType::SandboxCreated | EventType::SandboxReset | EventType::SandboxStarted => {
                *known = PhaseTimes { waiting: event.time, ..PhaseTimes::default() };
            }
            EventType::SandboxAllocated => {
                *known = PhaseTimes { allocated: event.time, ..PhaseTimes::default() }
            }
            // Keep the first start time if it is reported running again, after a loss or with new endpoints.
            EventType::SandboxRunning if before.running == 0 => known.running = event.time,
            EventType::SandboxTerminating if before.terminating == 0 => known.terminating = event.time,
            EventType::SandboxStopped | EventType::SandboxSaved => *known = PhaseTimes::default(),
            EventType::SandboxStopping => known.stopping = event.time,
            _ => {}
        }
        let text = describe_sandbox_event(event, before)
            .or_else(|| volume_text::describe(event))
            .unwrap_or_else(|| describe_other_event(event));
        let why = reason(event);
        // The reason of a template's event starts with "template NAME".
        if let Some(verb) = text.strip_prefix("template ").filter(|_| !why.is_empty()) {
            return format!("{verb} {why}");
        }
        if let Some(text) = with_named_subject(event).filter(|_| !why.is_empty()) {
            return text;
        }
        if why.is_empty() || is_reason_redundant(event) { text } else { format!("{text}: {why}") }
    }
}

/// The event's reason, with its exit code.
pub fn reason(event: &v1::Event) -> String {
    match (event.exit_code, event.reason.as_str()) {
        (None, reason) => reason.to_owned(),
        (Some(code), "") => format!("exit code {code}"),
        // The agent reports "exited with code 3".
        (Some(code), reason) if reason.ends_with(&format!(" code {code}")) => reason.to_owned(),
        (Some(code), reason) => format!("{reason} (exit code {code})"),
    }
}

/// Whether the reason adds nothing to the description.
fn is_reason_redundant(event: &v1::Event) -> bool {
    let own = [
        "terminated by the caller",
        "reset by the caller",
        "stopped by the caller",
        "started by the caller",
        "suspended by the caller",
    ];
    let gone = event.r#type() == EventType::SandboxRemoved && event.generation != 0;
    own.contains(&event.reason.as_str()) || gone
}

/// ` after 43.0ms`, or nothing if `since` is unknown.
fn after(event: &v1::Event, since: i64) -> String {
    if since == 0 {
        String::new()
    } else {
        format!(" after {}", human::delta(event.time - since).trim_start_matches('+'))
    }
}

fn describe_sandbox_event(event: &v1::Event, before: PhaseTimes) -> Option<String> {
    let generation = event.generation;
    let agent = human::or_none(&event.agent_id);
    let text = match event.r#type() {
        EventType::SandboxCreated => created(event),
        EventType::SandboxAllocated => {
            // The events of one log entry are nanoseconds apart, which is not a wait.
            let waited = if event.time - before.waiting > nanos::MILLISECOND {
                after(event, before.waiting)
            } else {
                String::new()
            };
            format!("generation {generation} assigned to {agent}{waited}{}", ports(event))
        }
        EventType::SandboxRunning => {
            let started = if before.running == 0 { after(event, before.allocated) } else { String::new() };
            let reached = match event.endpoints.as_slice() {
                [] => String::new(),
                endpoints => format!(", reachable at {}", endpoints.join(", ")),
            };
            format!("generation {generation} running on {agent}{started}{reached}")
        }
        EventType::SandboxFailed if generation == 0 => "failed before it was assigned to an agent".to_owned(),
        EventType::SandboxFailed if before.running == 0 && before.allocated != 0 => {
            format!("generation {generation} failed to start on {agent}{}", after(event, before.allocated))
        }
        EventType::SandboxFailed => {
            let how = if event.exit_code == Some(0) { "exited" } else { "failed" };
            format!("generation {generation} {how} on {agent}{}", after(event, before.running))
        }
        EventType::SandboxLost => format!("lost with {agent}{}", after(event, before.running)),
        EventType::SandboxUpdated => format!("updated: {}", event.changed.join(", ")),
        EventType::SandboxReset => "reset requested".to_owned(),
        EventType::SandboxStopping => format!("stopping{}", after(event, before.running)),
        EventType::SandboxStopped => format!("stopped{}", after(event, before.stopping)),
        EventType::SandboxStarted => "start requested".to_owned(),
        EventType::SandboxSuspended => "suspended".to_owned(),
        EventType::SandboxSaved => format!("memory saved, and generation {generation} released from {agent}"),
        EventType::SandboxResumed => "resumed".to_owned(),
        EventType::SandboxClaimed => match &event.sandbox {
            Some(sandbox) => format!("claimed from the warm pool of template {}", sandbox.template),
            None => "claimed from a warm pool".to_owned(),
        },
        EventType::SandboxTerminating if before.terminating != 0 => "grace period shortened".to_owned(),
        EventType::SandboxTerminating => format!("terminating{}", after(event, before.running)),
        EventType::AllocationReleased => format!("generation {generation} released from {agent}"),
        EventType::SandboxRemoved if generation == 0 => "removed".to_owned(),
        EventType::SandboxRemoved => format!("removed from {agent}{}", after(event, before.terminating)),
        EventType::SandboxLeaseConfirmed => format!("{agent} confirmed it under its new lease"),
        _ => return None,
    };
    Some(text + &allocation(event))
}

/// What an event that makes or changes an allocation reserves, if that is less than the limits, and its devices.
fn allocation(event: &v1::Event) -> String {
    let reservation = event.reservation.map(|amounts| format!(", reserving {}", human::resources(amounts)));
    let devices = match event.assigned_devices.as_slice() {
        [] => String::new(),
        names => format!(", with devices {}", names.join(", ")),
    };
    reservation.unwrap_or_default() + &devices
}

fn created(event: &v1::Event) -> String {
    let sandbox = event.sandbox.clone().unwrap_or_default();
    if !sandbox.template.is_empty() {
        let how = match (sandbox.golden, sandbox.warm) {
            (true, _) => "as the golden instance of",
            (_, true) => "as a warm instance of",
            _ => "cold from",
        };
        return format!("created {how} template {}", sandbox.template);
    }
    let what = match (sandbox.image.as_str(), sandbox.command.first()) {
        ("", None) => String::new(),
        ("", Some(program)) => format!(" with command {program}"),
        (image, _) => format!(" from image {image}"),
    };
    format!("created{what}")
}

/// The published ports whose host port differs.
fn ports(event: &v1::Event) -> String {
    let other = event.host_ports.iter().filter(|(port, host_port)| port != host_port);
    let pairs: Vec<_> = other.map(|(port, host_port)| format!("{host_port}:{port}")).collect();
    if pairs.is_empty() { String::new() } else { format!(", publishing {}", pairs.join(", ")) }
}

/// The reason of these events names their subject, such as an image or a secret.
fn with_named_subject(event: &v1::Event) -> Option<String> {
    let verb = match event.r#type() {
        EventType::ImageTagged => "tagged ",
        EventType::ImageUntagged => "untagged ",
        EventType::BuildStarted => "started ",
        EventType::BuildFinished => "",
        EventType::SecretSet => "set ",
        EventType::SecretDeleted => "deleted ",
        EventType::EgressPolicySet => "set the egress policy of ",
        EventType::EgressPolicyDeleted => "deleted the egress policy of ",
        _ => return None,
    };
    Some(format!("{verb}{}", event.reason))
}

fn describe_other_event(event: &v1::Event) -> String {
    let agent = &event.agent_id;
    match event.r#type() {
        EventType::AgentRegistered => format!("{agent} registered"),
        EventType::SshKeyAdded => "SSH key added".to_owned(),
        EventType::SshKeyRemoved => "SSH key removed".to_owned(),
        EventType::SshHostKeyCreated => "SSH host key stored".to_owned(),
        EventType::SecretsReencrypted => "secrets encrypted with a new key".to_owned(),
        EventType::EgressAuthoritySet => "authority for egress headers".to_owned(),
        EventType::AgentLost => format!("{agent} lost"),
        EventType::AgentReturned => format!("{agent} returned"),
        EventType::AgentCordoned => format!("{agent} cordoned"),
        EventType::AgentUncordoned => format!("{agent} uncordoned"),
        EventType::AgentPressureChanged => format!("pressure on {agent} changed"),
        EventType::AgentDraining => format!("{agent} draining"),
        EventType::AgentRemoved => format!("{agent} removed"),
        EventType::AgentRecoveryResumed => format!("recovery resumed for {agent}"),
        EventType::TemplateBackoff => "warm pool backs off".to_owned(),
        _ => human::event_type(event),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allocation_names_its_reservation_and_its_devices() {
        let event = v1::Event {
            r#type: EventType::SandboxAllocated.into(),
            agent_id: "a1".into(),
            generation: 1,
            reservation: Some(v1::Resources { cpu_millis: Some(50), memory_bytes: Some(0) }),
            assigned_devices: vec!["a.test/gpu=0".into()],
            ..Default::default()
        };
        assert_eq!(
            EventDescriber::default().describe(&event),
            "generation 1 assigned to a1, reserving 0.05 CPU, with devices a.test/gpu=0"
        );
    }

    #[test]
    fn lifecycle_events_are_described() {
        let at = |milliseconds: i64, kind: EventType, generation: u64| v1::Event {
            time: 1_000_000_000 + milliseconds * 1_000_000,
            r#type: kind.into(),
            sandbox_id: "s".into(),
            agent_id: "a1".into(),
            generation,
            ..Default::default()
        };
        let because = |event: v1::Event, reason: &str| v1::Event { reason: reason.into(), ..event };
        let sandbox = Some(v1::Sandbox { image: "busybox".into(), ..Default::default() });
        let events = vec![
            because(v1::Event { sandbox, ..at(0, EventType::SandboxCreated, 0) }, "no agent has room"),
            v1::Event { host_ports: [(80, 20_005)].into(), ..at(2_000, EventType::SandboxAllocated, 1) },
            v1::Event { endpoints: vec!["h:20005".into()], ..at(2_043, EventType::SandboxRunning, 1) },
            because(at(12_043, EventType::SandboxLost, 0), "agent a1 is lost"),
            because(at(13_000, EventType::SandboxRunning, 1), "its agent is back, and it still runs"),
            because(at(62_043, EventType::SandboxFailed, 1), "exited with code 3"),
            because(at(63_000, EventType::SandboxReset, 0), "reset by the caller"),
            at(63_000, EventType::SandboxAllocated, 2),
            because(at(63_010, EventType::SandboxFailed, 2), "no such image"),
            at(64_000, EventType::SandboxStopping, 0),
            at(64_500, EventType::SandboxStopped, 0),
            at(65_000, EventType::SandboxStarted, 0),
            because(at(70_000, EventType::SandboxTerminating, 0), "terminated by the caller"),
            because(at(71_000, EventType::SandboxRemoved, 0), "terminated by the caller"),
            at(80_000, EventType::AgentLost, 0),
            because(at(90_000, EventType::QuotaSet, 0), "10 sandboxes"),
            because(at(91_000, EventType::TemplateDeleted, 0), "template base"),
            because(at(92_000, EventType::SecretSet, 0), "secret KEY: version 2"),
            because(at(93_000, EventType::EgressPolicyDeleted, 0), "namespace a"),
        ];
        let mut describer = EventDescriber::default();
        let story: Vec<_> = events.iter().map(|event| describer.describe(event)).collect();
        insta::assert_snapshot!(story.join("\n"), @r"
        created from image busybox: no agent has room
        generation 1 assigned to a1 after 2.000s, publishing 20005:80
        generation 1 running on a1 after 43.0ms, reachable at h:20005
        lost with a1 after 10.000s: agent a1 is lost
        generation 1 running on a1: its agent is back, and it still runs
        generation 1 failed on a1 after 1m: exited with code 3
        reset requested
        generation 2 assigned to a1
        generation 2 failed to start on a1 after 10.0ms: no such image
        stopping
        stopped after 500.0ms
        start requested
        terminating
        removed
        a1 lost
        quota set: 10 sandboxes
        deleted template base
        set secret KEY: version 2
        deleted the egress policy of namespace a
        ");
    }
}
