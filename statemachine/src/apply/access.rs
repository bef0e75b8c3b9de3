//! Applies events about tokens, revocations, quotas and SSH keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::access::{AccessEvent, Quota, SandboxRules, SshEvent, SshKey, SshKeyId, SshKeyOrigin, Token};
use crate::limits::MAX_JOIN_USES;
use crate::state::{AccessRecord, SshRecord, SshTable, State};
use crate::values::ids::{Label, Timestamp};
use crate::version::{PROTECTION_SINCE, TIME_CORRECTIONS_SINCE};

impl State {
    pub(super) fn apply_to_access(&mut self, event: &AccessEvent, time: Timestamp) {
        if event.is_revocation() && self.cluster_version() >= PROTECTION_SINCE {
            self.put_access(&AccessRecord::LastRevocation(self.revision()));
        }
        let record = match event {
            AccessEvent::TokenCreated { spec, creators, expires } => {
                assert!(self.token(&spec.name).is_none(), "token {} is created twice", spec.name);
                let token = Token { creators: creators.clone(), ..Token::new(spec.clone(), time, *expires) };
                AccessRecord::Token(token.into())
            }
            AccessEvent::TokenRevoked(name) => {
                self.remove_ssh_keys(Some(&SshKeyOrigin::Token(name.as_str().into())));
                self.take_existing_token(name);
                return;
            }
            AccessEvent::JoinTokenUsed { token, joined } => {
                let mut token = self.take_existing_token(token);
                let changed = Arc::make_mut(&mut token);
                // No token from before version 18 has more uses.
                if changed.joined.len() == MAX_JOIN_USES as usize {
                    changed.joined.remove(0);
                    *changed.earlier_uses.get_or_insert(0) += 1;
                }
                changed.joined.push(joined.clone());
                AccessRecord::Token(token)
            }
            AccessEvent::CertificatesRevoked { identity } => {
                self.remove_ssh_keys(Some(&SshKeyOrigin::Certificate(identity.clone())));
                // Certificates have real times, also from clocks that were ahead.
                let latest = self.timeline().latest_real_time(time).max(self.enrolment_time(identity, time));
                if self.cluster_version() >= TIME_CORRECTIONS_SINCE {
                    self.put_access(&AccessRecord::RevokedAt(identity.clone(), time));
                }
                AccessRecord::Revocation(identity.clone(), latest)
            }
            AccessEvent::Secured { kept } => {
                for name in self.tokens_other_than(kept) {
                    self.take_token(&name);
                }
                self.remove_ssh_keys(None);
                // Anybody may have added an issuer to the open cluster.
                for name in self.issuers().map(|issuer| issuer.name.clone()).collect::<Vec<_>>() {
                    self.delete_issuer(&name, time);
                }
                self.remove_ssh(SshTable::take_host_key);
                AccessRecord::Secured
            }
            AccessEvent::QuotaSet { namespace, quota } if *quota == Quota::default() => {
                return self.remove_quota(Some(namespace));
            }
            AccessEvent::QuotaSet { namespace, quota } => AccessRecord::Quota(namespace.clone(), *quota),
            AccessEvent::QuotaChanged { namespace, quota } => {
                return self.replace_quota(namespace.as_ref(), quota.as_deref());
            }
            AccessEvent::TokenRotated { name, hash, rotation, creators, expires } => {
                for id in self.ssh_keys_from(Some(&SshKeyOrigin::Token(name.as_str().into()))) {
                    let key = self.ssh().key(id).expect("the key was just found").clone();
                    self.put_access(&AccessRecord::Ssh(SshRecord::Key(
                        SshKey { expires: *expires, ..key }.into(),
                    )));
                }
                let mut token = Arc::unwrap_or_clone(self.take_existing_token(name));
                token.spec.hash = *hash;
                token.rotation = Some(rotation.clone());
                token.expires = *expires;
                token.creators.clone_from(creators);
                if rotation.earlier.is_empty() {
                    token.signing_key = None;
                }
                AccessRecord::Token(token.into())
            }
            AccessEvent::SigningKeySet { name, sealed } => {
                let mut token = self.take_existing_token(name);
                Arc::make_mut(&mut token).signing_key = Some(sealed.clone());
                AccessRecord::Token(token)
            }
            AccessEvent::Reencrypted(records) => {
                for record in records {
                    self.reencrypt(record).expect("only values that exist are encrypted again");
                }
                return;
            }
            AccessEvent::ProtectionChanged(change) => {
                AccessRecord::Protection(Arc::new(self.protection().after(change)))
            }
            AccessEvent::People(event) => return self.apply_to_people(event, time),
            AccessEvent::Ssh(event) => return self.apply_to_ssh(event),
            AccessEvent::Egress(event) => return self.apply_to_egress(event),
        };
        self.put_access(&record);
    }

    fn replace_quota(&mut self, namespace: Option<&Label>, quota: Option<&(Quota, SandboxRules)>) {
        let before = self.clone();
        self.remove_quota(namespace);
        if let Some((limits, rules)) = quota {
            self.put_access(&match namespace {
                Some(namespace) => AccessRecord::Quota(namespace.clone(), *limits),
                None => AccessRecord::DefaultQuota(*limits),
            });
            if *rules != SandboxRules::default() {
                self.put_access(&AccessRecord::Rules(namespace.cloned(), rules.clone().into()));
            }
        }
        self.requeue_for_ratios(&before);
        self.outdate_instances(&before);
        // A namespace whose quota is deleted inherits the default.
        let rules = quota.map(|(_, rules)| rules).or_else(|| self.sandbox_rules(namespace?));
        if rules.is_some_and(|rules| rules.stop_on_expiry.is_some()) {
            self.convert_lifetimes(&before);
        }
    }

    fn apply_to_ssh(&mut self, event: &SshEvent) {
        match event {
            SshEvent::KeyAdded(key) => {
                if key.origin == SshKeyOrigin::SignUp {
                    self.put_access(&AccessRecord::Ssh(SshRecord::SignUp(key.public.digest)));
                }
                self.put_access(&AccessRecord::Ssh(SshRecord::Key(key.clone().into())));
            }
            SshEvent::KeyRemoved { id, .. } => self.remove_ssh_key(*id),
            SshEvent::SignUpForgotten(id) => {
                let existed = self.remove_ssh(|table| table.take_signup(*id));
                assert!(
                    existed,
                    "event {} refers to the signup of {id}, which does not exist",
                    self.revision
                );
            }
            SshEvent::HostKeySet(key) => {
                self.put_access(&AccessRecord::Ssh(SshRecord::HostKey(key.clone())));
            }
        }
    }

    /// Removes the SSH keys with this origin. None: all.
    fn remove_ssh_keys(&mut self, origin: Option<&SshKeyOrigin>) {
        for id in self.ssh_keys_from(origin) {
            self.remove_ssh_key(id);
        }
    }

    pub(super) fn remove_ssh_key(&mut self, id: SshKeyId) {
        let existed = self.remove_ssh(|table| table.take_key(id));
        assert!(existed, "event {} refers to SSH key {id}, which does not exist", self.revision);
    }

    /// The names of the tokens that are not in `kept`.
    pub(crate) fn tokens_other_than(&self, kept: &[Label]) -> Vec<Label> {
        let kept: BTreeSet<_> = kept.iter().collect();
        self.tokens().map(|token| &token.spec.name).filter(|name| !kept.contains(name)).cloned().collect()
    }

    /// Removes a token from the state. A caller that only changes it puts it back.
    pub(super) fn take_existing_token(&mut self, name: &Label) -> Arc<Token> {
        let token = self.take_token(name);
        token
            .unwrap_or_else(|| panic!("event {} refers to token {name}, which does not exist", self.revision))
    }
}
