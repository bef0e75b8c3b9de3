//! The table of tokens, revocations, quotas, SSH keys, secrets and egress policies. A bare state keeps its index too.

pub(super) mod authorities;
pub(super) mod egress;
pub(super) mod egress_plan;
pub(super) mod owners;
pub(crate) mod people;
pub(super) mod sealed;
pub(super) mod ssh;

use std::sync::Arc;

use imbl::OrdMap;
use sandkeeper_vocabulary::nanos::DAY;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use self::egress::{EgressRecord, EgressTable};
use self::people::{PeopleRecord, PeopleTable};
use self::ssh::{SshRecord, SshTable};
use super::State;
use super::digest::RecordSum;
use crate::access::{
    Protection, Quota, SandboxRules, SshHostKey, SshKey, SshKeyId, SshKeyOrigin, Token, TokenId, TokenState,
};
use crate::encoding::digest_of;
use crate::values::ids::{Digest, Label, Revision, Timestamp};
use crate::values::overcommit::Overcommit;

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct AccessTable {
    secured: bool,
    tokens: OrdMap<Label, Arc<Token>>,
    /// The latest date of the certificates that are revoked, in real time.
    revocations: OrdMap<SmolStr, Timestamp>,
    /// The cluster time of each revocation from version 19 on. Before that, the two were equal.
    revoked_at: OrdMap<SmolStr, Timestamp>,
    quotas: OrdMap<Label, Quota>,
    default_quota: Option<Quota>,
    /// The rules of the quotas that have any. None: of the default quota.
    rules: OrdMap<Option<Label>, Arc<SandboxRules>>,
    protection: Option<Arc<Protection>>,
    last_revocation: Option<Revision>,
    ssh: SshTable,
    people: PeopleTable,
    pub(super) egress: EgressTable,
    token_hashes: OrdMap<[u8; 32], Arc<Token>>,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AccessRecord {
    Secured,
    Token(Arc<Token>),
    Revocation(SmolStr, Timestamp),
    Quota(Label, Quota),
    Ssh(SshRecord),
    Egress(EgressRecord),
    DefaultQuota(Quota),
    Rules(Option<Label>, Arc<SandboxRules>),
    RevokedAt(SmolStr, Timestamp),
    Protection(Arc<Protection>),
    LastRevocation(Revision),
    People(PeopleRecord),
}

impl AccessRecord {
    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("access", self))
    }
}

impl AccessTable {
    pub(crate) fn records(&self) -> impl Iterator<Item = AccessRecord> {
        let revocations =
            self.revocations.iter().map(|(identity, time)| AccessRecord::Revocation(identity.clone(), *time));
        let quotas =
            self.quotas.iter().map(|(namespace, quota)| AccessRecord::Quota(namespace.clone(), *quota));
        let tokens = self.tokens.values().cloned().map(AccessRecord::Token);
        self.secured
            .then_some(AccessRecord::Secured)
            .into_iter()
            .chain(tokens)
            .chain(revocations)
            .chain(quotas)
            .chain(self.ssh.records().map(AccessRecord::Ssh))
            .chain(self.egress.records().map(AccessRecord::Egress))
            .chain(self.default_quota.map(AccessRecord::DefaultQuota))
            .chain(
                self.rules.iter().map(|(scope, rules)| AccessRecord::Rules(scope.clone(), Arc::clone(rules))),
            )
            .chain(
                self.revoked_at
                    .iter()
                    .map(|(identity, time)| AccessRecord::RevokedAt(identity.clone(), *time)),
            )
            .chain(self.protection.clone().map(AccessRecord::Protection))
            .chain(self.last_revocation.map(AccessRecord::LastRevocation))
            .chain(self.people.records().map(AccessRecord::People))
    }

    pub(super) fn add_to(&self, sum: &mut RecordSum) {
        self.records().for_each(|record| sum.add(record.digest()));
    }
}

impl State {
    /// Whether the cluster requires credentials.
    pub fn is_secured(&self) -> bool {
        self.access.secured
    }

    /// Whether the cluster is hardened, and which keys restore its backups.
    pub fn protection(&self) -> Protection {
        self.access.protection.as_deref().cloned().unwrap_or_default()
    }

    /// Whether machines that join are hardened.
    pub fn is_hardened(&self) -> bool {
        self.access.protection.as_ref().is_some_and(|protection| protection.hardened == Some(true))
    }

    /// The revision at which a token, a certificate or an SSH key was last revoked. 0: none was, from version 19 on.
    pub fn last_revocation(&self) -> Revision {
        self.access.last_revocation.unwrap_or(0)
    }

    /// A token by its name.
    pub fn token(&self, name: &Label) -> Option<&Token> {
        self.access.tokens.get(name).map(Arc::as_ref)
    }

    /// A token by [the hash of its proof](crate::TokenProof::hash).
    pub(crate) fn token_with_hash(&self, hash: &Digest) -> Option<&Token> {
        self.access.token_hashes.get(&hash.0).map(Arc::as_ref)
    }

    /// A token by its id.
    pub fn token_with_id(&self, id: TokenId) -> Option<&Token> {
        let (_, token) = self.access.token_hashes.range(id.first_hash()..).next()?;
        (token.id() == id).then_some(token.as_ref())
    }

    /// All tokens, by name.
    pub fn tokens(&self) -> impl ExactSizeIterator<Item = &Token> {
        self.access.tokens.values().map(Arc::as_ref)
    }

    /// The tokens that [expire soon](Self::expires_soon).
    pub fn expiring_tokens(&self, now: Timestamp) -> impl Iterator<Item = &Token> {
        self.tokens().filter(move |token| self.expires_soon(token, now))
    }

    /// Whether a token expires within a week, and was issued or rotated at least two weeks before that. A login, and a
    /// token with a shorter lifetime, are meant to expire.
    pub fn expires_soon(&self, token: &Token, now: Timestamp) -> bool {
        const WEEK: i64 = 7 * DAY;
        let issued = token.rotation.as_ref().map_or(token.created, |rotation| rotation.time);
        let is_due = |end: Timestamp| end <= now.plus(WEEK) && issued.plus(2 * WEEK) <= end;
        token.login.is_none()
            && token.expires.is_some_and(is_due)
            && self.token_state(token, now) == TokenState::Active
    }

    /// Whether a token works at `now`. A token of a backup may have been revoked after the backup was taken.
    pub fn token_state(&self, token: &Token, now: Timestamp) -> TokenState {
        if token.expires.is_some_and(|expires| expires <= now) {
            TokenState::Expired
        } else if self.unconfirmed_restore().is_some_and(|restored| token.created <= restored.time) {
            TokenState::Disabled
        } else if token.is_used_up() {
            TokenState::Used
        } else {
            TokenState::Active
        }
    }

    /// Whether a certificate is revoked. `identity` is a path such as `agent/worker-1`.
    pub fn is_revoked(&self, identity: &str, enrolled: Timestamp) -> bool {
        self.access.revocations.get(identity).is_some_and(|revoked| enrolled <= *revoked)
    }

    /// The date of a certificate for which `identity` joins at `now`. It follows every revocation so far.
    pub(crate) fn enrolment_time(&self, identity: &str, now: Timestamp) -> Timestamp {
        let real = self.timeline().real_time(now);
        self.access.revocations.get(identity).map_or(real, |revoked| real.max(revoked.plus(1)))
    }

    /// Whether an identity was revoked at this cluster time or later.
    pub(crate) fn is_revoked_since(&self, identity: &str, time: Timestamp) -> bool {
        let AccessTable { revoked_at, revocations, .. } = &self.access;
        revoked_at.get(identity).or_else(|| revocations.get(identity)).is_some_and(|revoked| time <= *revoked)
    }

    /// Each revoked identity, with the time of its last revocation.
    pub fn revocations(&self) -> impl ExactSizeIterator<Item = (&str, Timestamp)> {
        self.access.revocations.iter().map(|(identity, time)| (identity.as_str(), *time))
    }

    /// The quota that applies to a namespace: its own, or else the default quota.
    pub fn quota(&self, namespace: &Label) -> Option<Quota> {
        self.access.quotas.get(namespace).copied().or(self.access.default_quota)
    }

    /// The rules of that quota, if it has any.
    pub(crate) fn sandbox_rules(&self, namespace: &Label) -> Option<&SandboxRules> {
        let own = self.access.quotas.contains_key(namespace).then(|| namespace.clone());
        self.access.rules.get(&own).map(Arc::as_ref)
    }

    /// The overcommit ratios of that quota.
    pub(crate) fn overcommit(&self, namespace: &Label) -> Option<Overcommit> {
        self.sandbox_rules(namespace)?.overcommit
    }

    /// A namespace's own quota with its rules. None selects the default quota.
    pub fn own_quota(&self, namespace: Option<&Label>) -> Option<(Quota, SandboxRules)> {
        let table = &self.access;
        let limits =
            namespace.map_or(table.default_quota, |namespace| table.quotas.get(namespace).copied())?;
        Some((limits, table.rules.get(&namespace.cloned()).map_or_default(|rules| (**rules).clone())))
    }

    /// All quotas, by namespace.
    pub fn quotas(&self) -> impl ExactSizeIterator<Item = (&Label, &Quota)> {
        self.access.quotas.iter()
    }

    /// The SSH keys of one namespace or of all that have not expired at `now`, by id, starting after `after`.
    pub fn ssh_keys<'a>(
        &'a self,
        namespace: Option<&'a Label>,
        after: Option<SshKeyId>,
        now: Timestamp,
    ) -> impl Iterator<Item = &'a SshKey> {
        self.ssh().keys(namespace, after).filter(move |key| key.is_live(now))
    }

    /// An SSH key by its id, even if it has expired.
    pub fn ssh_key(&self, id: SshKeyId) -> Option<&SshKey> {
        self.ssh().key(id)
    }

    /// The SSH keys with this origin. None: all.
    pub(crate) fn ssh_keys_from(&self, origin: Option<&SshKeyOrigin>) -> Vec<SshKeyId> {
        let keys =
            self.ssh().keys(None, None).filter(|key| origin.is_none_or(|origin| *origin == key.origin));
        keys.map(|key| key.public.id()).collect()
    }

    /// The SSH host key, if a gateway has asked for it.
    pub fn ssh_host_key(&self) -> Option<&SshHostKey> {
        self.ssh().host_key.as_ref()
    }

    pub(crate) fn ssh(&self) -> &SshTable {
        &self.access.ssh
    }

    /// Removes the record that `take` takes out of the SSH table. Returns whether there was one.
    pub(crate) fn remove_ssh(&mut self, take: impl FnOnce(&mut SshTable) -> Option<SshRecord>) -> bool {
        let old = take(&mut self.access.ssh).map(AccessRecord::Ssh);
        self.subtract_access(old.as_ref());
        old.is_some()
    }

    /// Removes the record that `take` takes out of the table of people.
    pub(crate) fn remove_people(&mut self, take: impl FnOnce(&mut PeopleTable) -> Option<PeopleRecord>) {
        let old = take(&mut self.access.people).map(AccessRecord::People);
        self.subtract_access(old.as_ref());
    }

    /// Removes the record that `take` takes out of the egress table. Returns whether there was one.
    pub(crate) fn remove_egress(
        &mut self,
        take: impl FnOnce(&mut EgressTable) -> Option<EgressRecord>,
    ) -> bool {
        let old = take(&mut self.access.egress).map(AccessRecord::Egress);
        self.subtract_access(old.as_ref());
        old.is_some()
    }

    /// Inserts a record, or replaces the one with its key. Returns whether it is new.
    pub(crate) fn put_access(&mut self, record: &AccessRecord) -> bool {
        self.sum.add(|| record.digest());
        let table = &mut self.access;
        let old = match record {
            AccessRecord::Secured => {
                let old = table.secured.then_some(AccessRecord::Secured);
                table.secured = true;
                old
            }
            AccessRecord::Token(token) => {
                table.people.index(token);
                table.token_hashes.extend(token.hashes().map(|hash| (hash, Arc::clone(token))));
                table.tokens.insert(token.spec.name.clone(), Arc::clone(token)).map(AccessRecord::Token)
            }
            AccessRecord::RevokedAt(identity, time) => table
                .revoked_at
                .insert(identity.clone(), *time)
                .map(|old| AccessRecord::RevokedAt(identity.clone(), old)),
            AccessRecord::Revocation(identity, time) => table
                .revocations
                .insert(identity.clone(), *time)
                .map(|old| AccessRecord::Revocation(identity.clone(), old)),
            AccessRecord::Quota(namespace, quota) => table
                .quotas
                .insert(namespace.clone(), *quota)
                .map(|old| AccessRecord::Quota(namespace.clone(), old)),
            AccessRecord::Protection(protection) => {
                table.protection.replace(Arc::clone(protection)).map(AccessRecord::Protection)
            }
            AccessRecord::LastRevocation(revision) => {
                table.last_revocation.replace(*revision).map(AccessRecord::LastRevocation)
            }
            AccessRecord::People(record) => table.people.put(record).map(AccessRecord::People),
            AccessRecord::Ssh(record) => table.ssh.put(record).map(AccessRecord::Ssh),
            AccessRecord::Egress(record) => table.egress.put(record).map(AccessRecord::Egress),
            AccessRecord::DefaultQuota(quota) => {
                table.default_quota.replace(*quota).map(AccessRecord::DefaultQuota)
            }
            AccessRecord::Rules(scope, rules) => table
                .rules
                .insert(scope.clone(), Arc::clone(rules))
                .map(|old| AccessRecord::Rules(scope.clone(), old)),
        };
        self.subtract_access(old.as_ref());
        old.is_none()
    }

    /// Takes a record that was removed or replaced out of the state's digest.
    fn subtract_access(&mut self, old: Option<&AccessRecord>) {
        if let Some(old) = old {
            self.sum.remove(|| old.digest());
        }
    }

    /// Removes a token and returns it.
    pub(crate) fn take_token(&mut self, name: &Label) -> Option<Arc<Token>> {
        let old = self.access.tokens.remove(name)?;
        self.access.people.unindex(&old);
        for hash in old.hashes() {
            self.access.token_hashes.remove(&hash);
        }
        self.sum.remove(|| AccessRecord::Token(Arc::clone(&old)).digest());
        Some(old)
    }

    /// Removes a quota with its rules. None: the default quota.
    pub(crate) fn remove_quota(&mut self, namespace: Option<&Label>) {
        let table = &mut self.access;
        let scope = namespace.cloned();
        let limits = match namespace {
            Some(name) => table.quotas.remove(name).map(|old| AccessRecord::Quota(name.clone(), old)),
            None => table.default_quota.take().map(AccessRecord::DefaultQuota),
        };
        let rules = table.rules.remove(&scope).map(|old| AccessRecord::Rules(scope, old));
        limits.into_iter().chain(rules).for_each(|old| self.sum.remove(|| old.digest()));
    }
}
