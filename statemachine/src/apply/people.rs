//! Applies events about issuers, logins and owners.

use std::sync::Arc;

use super::subject_sandbox;
use crate::access::{Login, PeopleEvent, SshKey, SshKeyOrigin, Token};
use crate::event::Header;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{AccessRecord, Block, PeopleRecord, SshRecord, State};
use crate::values::ids::{Label, Timestamp};
use crate::values::owner::Owner;
use crate::volume::VolumeSubject;

impl State {
    pub(super) fn apply_to_people(&mut self, event: &PeopleEvent, time: Timestamp) {
        match event {
            PeopleEvent::IssuerSet(issuer) => {
                self.put_people(PeopleRecord::Issuer(Arc::clone(issuer)));
                self.end_logins_without_rule(&issuer.name, time);
            }
            PeopleEvent::IssuerDeleted(name) => self.delete_issuer(name, time),
            PeopleEvent::SignedIn { spec, login, expires } => {
                let created = self.take_token(&spec.name).map_or(time, |renewed| renewed.created);
                let token = Token {
                    login: Some(login.clone()),
                    last_used: Some(time),
                    ..Token::new(spec.clone(), created, Some(*expires))
                };
                self.put_access(&AccessRecord::Token(token.into()));
            }
            PeopleEvent::LoginsExpired { limit } => {
                let expired = self.logins().take_while(|login| login.expires <= Some(time));
                self.remove_tokens(names(expired.take(*limit as usize)));
            }
            PeopleEvent::Offboarded { owner, kept } => self.offboard(owner, kept, time),
            PeopleEvent::Unblocked(subject) => self.remove_people(|table| table.take_block(subject)),
            PeopleEvent::PrivacySet { namespace, is_private: true } => {
                self.put_people(PeopleRecord::Private(namespace.clone()));
            }
            PeopleEvent::PrivacySet { namespace, is_private: false } => {
                self.remove_people(|table| table.take_private(namespace));
            }
            PeopleEvent::TokensUsed(names) => {
                for name in names {
                    let mut token = self.take_existing_token(name);
                    Arc::make_mut(&mut token).last_used = Some(time);
                    self.put_access(&AccessRecord::Token(token));
                }
            }
        }
    }

    fn put_people(&mut self, record: PeopleRecord) {
        self.put_access(&AccessRecord::People(record));
    }

    fn remove_tokens(&mut self, names: Vec<Label>) {
        for name in names {
            self.take_token(&name);
        }
    }

    pub(super) fn delete_issuer(&mut self, name: &Label, time: Timestamp) {
        self.remove_people(|table| table.take_issuer(name));
        self.end_logins_without_rule(name, time);
    }

    /// Revokes the logins whose rule an issuer no longer has. Their SSH keys only lapse, so the next sign-in restores them.
    fn end_logins_without_rule(&mut self, name: &Label, time: Timestamp) {
        let issuer = self.issuer(name);
        let rules: Vec<_> =
            issuer.map_or_default(|issuer| issuer.rules.iter().map(|rule| issuer.rule_id(rule)).collect());
        let has_ended =
            |login: &Login| login.subject.issuer() == Some(name.as_str()) && !rules.contains(&login.rule);
        self.remove_tokens(names(self.logins().filter(|token| token.login.as_ref().is_some_and(has_ended))));
        let lapsed = self
            .ssh_keys(None, None, time)
            .filter(|key| matches!(&key.origin, SshKeyOrigin::Login(login) if has_ended(login)));
        for key in lapsed.cloned().collect::<Vec<_>>() {
            self.put_access(&AccessRecord::Ssh(SshRecord::Key(SshKey { expires: Some(time), ..key }.into())));
        }
    }

    fn offboard(&mut self, owner: &Owner, kept: &[Label], time: Timestamp) {
        let credentials = self.credentials_of(owner, kept);
        let keys: Vec<_> = credentials.ssh_keys.iter().map(|key| key.public.id()).collect();
        self.remove_tokens(names(credentials.tokens.into_iter()));
        for id in keys {
            self.remove_ssh_key(id);
        }
        if owner.issuer().is_some() && self.blocked_since(owner).is_none() {
            self.put_people(PeopleRecord::Block(Block { subject: owner.clone(), since: time }));
        }
    }

    pub(super) fn change_owner(&mut self, header: &Header) {
        let owner = header.subject.owner.clone();
        let revision = self.revision;
        match header.subject.volume.as_deref() {
            Some(VolumeSubject::Volume(id, _)) => {
                let mut volume = self.take_volume(id).expect("only a volume that exists changes its owner");
                volume.owner = owner;
                volume.revision = revision;
                self.put_volume(volume);
            }
            Some(VolumeSubject::Snapshot(id, _)) => {
                let mut snapshot =
                    self.take_volume_snapshot(id).expect("only a snapshot that exists changes its owner");
                snapshot.owner = owner;
                snapshot.revision = revision;
                self.put_volume_snapshot(snapshot);
            }
            None => {
                let id = subject_sandbox(header);
                self.change_spec(id, |_, spec| SharedSpec { owner, ..spec.clone() });
                self.change_sandbox(id, |sandbox| sandbox.record_mut().status.revision = revision);
            }
        }
    }
}

fn names<'a>(tokens: impl Iterator<Item = &'a Token>) -> Vec<Label> {
    tokens.map(|token| token.spec.name.clone()).collect()
}
