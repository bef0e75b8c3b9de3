//! Sets and enforces quotas.

use super::authorize::{Needs, needs};
use super::rules::check_rules;
use crate::access::{AccessEvent, Quota, QuotaChange, RulesChange};
use crate::command::{Command, SandboxRef};
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::limits::MAX_QUOTAS;
use crate::rejection::Rejection;
use crate::values::ids::Label;
use crate::version::TEAMS_SINCE;
use crate::volume::{VolumeCommand, check_size};

impl Draft {
    pub(super) fn set_quota(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        change: QuotaChange,
    ) -> Result<Outcome, Rejection> {
        self.change_quota(cause, Some(namespace), Some(&(change, RulesChange::default())))
    }

    /// Changes or deletes the quota of a namespace, or the default quota.
    pub(super) fn change_quota(
        &mut self,
        cause: &mut Cause,
        namespace: Option<&Label>,
        change: Option<&(QuotaChange, RulesChange)>,
    ) -> Result<Outcome, Rejection> {
        let state = self.state();
        let before = state.own_quota(namespace);
        let inherited = namespace.and(state.own_quota(None));
        // A first quota copies the default, so that raising one limit does not lift all the others.
        let (limits, rules) = before.clone().or_else(|| inherited.clone()).unwrap_or_default();
        let quota = change.map(|(of_limits, of_rules)| (limits.changed(*of_limits), rules.changed(of_rules)));
        // A quota without limits matters only as an exemption from the default.
        let mut quota = quota.filter(|quota| inherited.is_some() || *quota != Default::default());
        if let Some((_, rules)) = &mut quota {
            check_rules(rules)?;
            // Volumes have whole MiB, so a ceiling is rounded as the disks that it is compared with are.
            for size in [&mut rules.defaults.disk_bytes, &mut rules.max.disk_bytes] {
                *size = size.and_then(|size| check_size(size).ok());
            }
        }
        if quota == before {
            return Ok(Outcome::Done);
        }
        if before.is_none() && namespace.is_some() && state.quotas().len() >= MAX_QUOTAS {
            return Err(Rejection::FailedPrecondition(format!(
                "the limit of {MAX_QUOTAS} namespaces with a quota is reached; remove some quotas"
            )));
        }
        let (limits, rules) = quota.clone().or(inherited).unwrap_or_default();
        let subject =
            namespace.map_or_else(|| "default quota".to_owned(), |name| format!("namespace {name}"));
        let event = match namespace.cloned() {
            Some(namespace) if state.cluster_version() < TEAMS_SINCE => {
                AccessEvent::QuotaSet { namespace, quota: limits }
            }
            namespace => AccessEvent::QuotaChanged { namespace, quota: quota.map(Box::new) },
        };
        self.push_access(cause, event, format!("{subject}: {limits}{rules}"));
        Ok(Outcome::Done)
    }

    /// Runs a command's decision, and undoes it if it takes a namespace over its quota. Comparing the usage before and
    /// after covers every way to add to it.
    pub(in crate::decide) fn within_quota(
        &mut self,
        command: &Command,
        decide: impl FnOnce(&mut Self) -> Result<Outcome, Rejection>,
    ) -> Result<Outcome, Rejection> {
        match self.charged_namespace(command).cloned() {
            Some(namespace) => self.charged_to(&namespace, decide),
            None => decide(self),
        }
    }

    /// Runs a decision, and undoes it if it takes this namespace over its quota.
    pub(in crate::decide) fn charged_to<T>(
        &mut self,
        namespace: &Label,
        decide: impl FnOnce(&mut Self) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let Some(quota) = self.state().quota(namespace).filter(|quota| *quota != Quota::default()) else {
            return decide(self);
        };
        let before = self.state().usage(namespace);
        self.attempt(|draft| {
            let outcome = decide(draft)?;
            match quota.objection(&before, &draft.state().usage(namespace)) {
                Some(why) => {
                    Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why: why.to_string() })
                }
                None => Ok(outcome),
            }
        })
    }

    /// The namespace whose usage a command may raise. Adoption and salvage record what exists, and are never rejected.
    fn charged_namespace<'a>(&'a self, command: &'a Command) -> Option<&'a Label> {
        let target = match command {
            Command::UpdateSandbox { target, .. }
            | Command::ResetSandbox(target)
            | Command::ResumeSandbox(target)
            | Command::StartSandbox { target, .. }
            | Command::ForkSandbox { target, .. } => Some(&target.sandbox),
            Command::Volume(volume)
                if matches!(**volume, VolumeCommand::Resize { .. } | VolumeCommand::Revert { .. }) =>
            {
                None
            }
            _ if command.is_new_work() => None,
            _ => return None,
        };
        match (target, needs(command)) {
            // An id may belong to a namespace other than the caller's.
            (Some(SandboxRef::Id { id, .. }), _) => Some(&self.state().sandbox(id)?.spec.name.namespace),
            (_, Needs::Writer(namespace)) => Some(namespace),
            _ => None,
        }
    }
}
