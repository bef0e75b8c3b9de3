//! The model of idle timeouts, pauses and retention.

use sandkeeper_client::v1::{self, EventType, Phase};

use super::Record;

/// What the expiry time of a sandbox with an expiry policy depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    /// It runs, is about to, or wakes on use.
    Active,
    Paused,
    Ended,
}

impl Record {
    fn is_down(&self) -> bool {
        self.is_paused() || self.seen.phase() == Phase::Stopping
    }

    pub(super) fn rest(&self) -> Rest {
        match self.seen.phase() {
            Phase::Failed | Phase::Terminating => Rest::Ended,
            _ if self.is_down() && !self.idle => Rest::Paused,
            _ => Rest::Active,
        }
    }

    /// A pause starts the retention, and its end starts another time to live. An idle timeout does neither.
    pub(super) fn follow_rest(&mut self, before: Rest, event: &v1::Event) {
        if matches!(event.r#type(), EventType::SandboxSuspended | EventType::SandboxStopping) {
            self.idle = self.seen.idle.is_some() && event.actor == format!("agent {}", event.agent_id);
        }
        self.idle &= self.is_down();
        let options = self.seen.options.as_ref();
        let Some(policy) = options.filter(|options| options.on_expiry() != v1::ExpiryAction::Unspecified)
        else {
            return;
        };
        let after = |time: Option<prost_types::Duration>| {
            time.map_or(0, |time| event.time + time.seconds * 1_000_000_000 + i64::from(time.nanos))
        };
        self.seen.expire_time = match (before, self.rest()) {
            (Rest::Active | Rest::Ended, Rest::Paused) => after(policy.paused_retention),
            (Rest::Paused, Rest::Active) => after(policy.resume_ttl),
            (Rest::Ended, Rest::Active) => after(policy.resume_ttl).min(self.seen.expire_time),
            _ => return,
        };
    }
}
