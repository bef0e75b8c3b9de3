//! Lists owners, and finds one by its id or name. The state has no table of owners, so these functions scan it.

use std::collections::BTreeMap;

use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{
    Credentials, Label, Owner, Role, Sandbox, State, Timestamp, TokenState, VolumeKind,
};
use tonic::Status;

use super::{Page, access, sandbox, ssh_key};
use crate::services::status::Problem;

const PAGE_OWNERS: usize = 5_000;
/// The most sandboxes, volumes and snapshots in the response to an offboarding.
const MAX_LISTED: usize = 20_000;
/// The most ids that the error about an ambiguous name lists.
const MAX_SUGGESTED: usize = 5;

/// All owners that the state knows, by id.
#[derive(Default)]
struct Directory(BTreeMap<String, v1::OwnerSummary>);

impl Directory {
    fn scan(state: &State, now: Timestamp) -> Self {
        let mut all = Self::default();
        for owner in state.sandboxes().filter_map(Sandbox::owner) {
            all.entry(owner).sandboxes += 1;
        }
        let named = state.volumes().filter(|volume| volume.name.kind == VolumeKind::Named);
        for owner in named.filter_map(|volume| volume.owner.as_ref()) {
            all.entry(owner).volumes += 1;
        }
        for owner in state.volume_snapshots().filter_map(|snapshot| snapshot.owner.as_ref()) {
            all.entry(owner).snapshots += 1;
        }
        for key in state.ssh_keys(None, None, Timestamp(i64::MIN)) {
            all.entry(&key.boxes_owner()).ssh_keys += 1;
        }
        for subject in state.blocked_subjects() {
            all.entry(subject).block_time = state.blocked_since(subject).map_or(0, |time| time.0);
        }
        for token in
            state.tokens().filter(|token| token.spec.join.is_none() && token.spec.role != Role::Gateway)
        {
            // A creator whose own credentials have ended can still be offboarded.
            for creator in token.creators.iter().flatten() {
                all.entry(creator);
            }
            let summary = all.entry(&token.owner());
            summary.tokens += u64::from(state.token_state(token, now) != TokenState::Expired);
            let used = token.last_used.map_or(0, |time| time.0);
            // The latest sign-in has the subject's current name.
            if used >= summary.last_use_time {
                summary.last_use_time = used;
                summary.owner = Some(access::owner(&token.owner()));
            }
        }
        all
    }

    fn entry(&mut self, owner: &Owner) -> &mut v1::OwnerSummary {
        let new = || v1::OwnerSummary { owner: Some(access::owner(owner)), ..v1::OwnerSummary::default() };
        self.0.entry(owner.id().to_owned()).or_insert_with(new)
    }
}

/// The owners whose ids follow `after`.
pub(crate) fn page(state: &State, after: &str, now: Timestamp) -> Page<v1::OwnerSummary> {
    let Directory(all) = Directory::scan(state, now);
    let mut rest = all.into_iter().filter(|(id, _)| id.as_str() > after);
    let page: Vec<_> = rest.by_ref().take(PAGE_OWNERS).collect();
    let next_token = rest.next().and(page.last()).map_or_default(|(id, _)| id.clone());
    Page { items: page.into_iter().map(|(_, summary)| summary).collect(), next_token }
}

/// The owner with this id, or the only one with this name. A subject of an issuer need not have signed in yet.
pub(crate) fn find(state: &State, wanted: &str, now: Timestamp) -> Result<Owner, Status> {
    let Directory(all) = Directory::scan(state, now);
    // A subject may choose a name that looks like an id, so a valid id is never taken for a name.
    if let Ok(owner) = wanted.parse::<Owner>() {
        let known = all.get(owner.id()).and_then(|summary| summary.owner.as_ref());
        let has_issuer = state.issuers().any(|issuer| owner.issuer() == Some(issuer.name.as_str()));
        if known.is_some() || has_issuer || owner.certificate_identity().is_some() {
            return Ok(owner.named(known.map_or("", |known| &known.name)));
        }
        return Err(not_found(format!("no owner has the id {owner}; see `sandkeeper owner list`")));
    }
    let owners = all.values().filter_map(|summary| summary.owner.as_ref());
    let token = Owner::token(wanted);
    let is_named = |known: &&v1::Owner| {
        (!known.name.is_empty() && known.name.eq_ignore_ascii_case(wanted)) || known.id == token.id()
    };
    let found: Vec<_> = owners.filter(is_named).take(MAX_SUGGESTED).collect();
    match found.as_slice() {
        [only] if let Ok(owner) = only.id.parse::<Owner>() => Ok(owner.named(&only.name)),
        // The text may be a secret that was passed by mistake.
        [] => Err(not_found(
            "no owner has this name; see `sandkeeper owner list`, or use ISSUER:SUBJECT for somebody who is not signed \
             in and owns nothing"
                .to_owned(),
        )),
        several => {
            let ids: Vec<_> = several.iter().map(|known| known.id.as_str()).collect();
            let text = format!("several owners have this name; use one of the ids {}", ids.join(", "));
            Err(Problem::new(Reason::FailedPrecondition, text).status())
        }
    }
}

fn not_found(text: String) -> Status {
    Problem::new(Reason::OwnerNotFound, text).status()
}

/// The credentials that an offboarding revokes.
pub(crate) fn revoked(
    state: &State,
    owner: &Owner,
    keep: &[Label],
    now: Timestamp,
) -> v1::OffboardOwnerResponse {
    let Credentials { tokens, ssh_keys, .. } = state.credentials_of(owner, keep);
    let (logins, tokens): (Vec<_>, Vec<_>) = tokens.into_iter().partition(|token| token.login.is_some());
    v1::OffboardOwnerResponse {
        owner: Some(access::owner(owner)),
        logins: logins.len() as u64,
        tokens: tokens.into_iter().map(|token| access::token(state, token, now)).collect(),
        ssh_keys: ssh_keys.into_iter().map(ssh_key::key).collect(),
        ..v1::OffboardOwnerResponse::default()
    }
}

/// Adds what an owner still has.
pub(crate) fn add_resources(state: &State, owner: &Owner, response: &mut v1::OffboardOwnerResponse) {
    let is_own = |found: Option<&Owner>| found.is_some_and(|found| found.is(owner));
    let mut sandboxes: Vec<_> = state.sandboxes().filter(|sandbox| is_own(sandbox.owner())).collect();
    // Repeating the call then reaches those that did not fit.
    sandboxes.sort_by_key(|found| sandbox::phase(found) == v1::Phase::Stopped);
    let owned = |found: &Sandbox| v1::OwnedSandbox {
        sandbox_id: found.id.to_string(),
        namespace: found.spec.name.namespace.to_string(),
        name: found.spec.name.name.to_string(),
        phase: sandbox::phase(found).into(),
        one_off: found.spec.template.job.or(found.spec.template.build).is_some(),
        expire_time: found.status.expire_time.map_or(0, |time| time.0),
    };
    let reference = |namespace: &Label, name: &Label| v1::VolumeRef {
        namespace: namespace.to_string(),
        name: name.to_string(),
    };
    let volumes = state
        .volumes()
        .filter(|volume| volume.name.kind == VolumeKind::Named && is_own(volume.owner.as_ref()));
    let snapshots = state.volume_snapshots().filter(|snapshot| is_own(snapshot.owner.as_ref()));
    response.sandboxes = sandboxes.into_iter().take(MAX_LISTED).map(owned).collect();
    response.volumes =
        volumes.take(MAX_LISTED).map(|one| reference(&one.name.namespace, &one.name.base)).collect();
    response.snapshots =
        snapshots.take(MAX_LISTED).map(|one| reference(&one.name.namespace, &one.name.name)).collect();
    response.truncated =
        [response.sandboxes.len(), response.volumes.len(), response.snapshots.len()].contains(&MAX_LISTED);
}
