//! Issuers, logins, owners and private namespaces.

mod golden;
mod issuers;
mod logins;
mod offboarding;
mod owners;
mod ssh_keys;

use super::ssh::key;
use super::*;

const HOUR: i64 = 3_600 * SECOND;
const DAY: i64 = 24 * HOUR;

fn people(command: PeopleCommand) -> Command {
    access(AccessCommand::People(command))
}

/// A rule from conditions such as `a=b c=d`.
fn rule(conditions: &str, role: Role, namespace: Option<&str>) -> ClaimRule {
    let conditions = conditions.split(' ').filter_map(|one| one.split_once('='));
    let conditions = conditions.map(|(claim, pattern)| ClaimCondition::new(claim, pattern));
    ClaimRule::new(conditions.collect(), role, namespace.map(label), Grants::default())
}

/// Makes the group `ops` admins, and the group `eng` users of the namespace `eng`.
fn corp() -> Issuer {
    let rules = vec![rule("groups=ops", Role::Admin, None), rule("groups=eng", Role::User, Some("eng"))];
    Issuer {
        client_id: "cli".into(),
        rules,
        ..Issuer::new(label("corp"), "https://id.test".into(), "cli".into())
    }
}

/// Claims from a text such as `sub=a groups=b,c`.
fn claims(text: &str) -> Claims {
    let claims = text.split(' ').filter_map(|one| one.split_once('='));
    claims.map(|(name, values)| (name.into(), values.split(',').map(Into::into).collect())).collect()
}

fn subject(sub: &str) -> Owner {
    Owner::subject(&label("corp"), sub, "")
}

fn add_key(number: usize) -> Command {
    let command = SshCommand::AddSigned {
        namespace: label("eng"),
        key: key(number),
        boxes_of: None,
        certificate_expires: None,
    };
    access(AccessCommand::Ssh(command))
}

fn set_private(is_private: bool) -> Command {
    people(PeopleCommand::SetPrivate { namespace: label("eng"), is_private })
}

fn offboard(owner: Owner, keep: &[&str]) -> Command {
    people(PeopleCommand::Offboard { owner, keep: keep.iter().map(|name| label(name)).collect() })
}

impl World {
    /// A secured cluster that trusts [`corp`].
    fn with_issuer() -> Self {
        let mut world = Self::secured();
        world.must(people(PeopleCommand::AddIssuer(corp().into())));
        world
    }

    /// A request for a login with this secret.
    fn sign_in_request(&self, text: &str, secret: &str) -> SignIn {
        SignIn::new(self.state.issuer(&label("corp")).unwrap(), claims(text), TokenProof::of(secret).hash())
    }

    fn exchange(&mut self, request: SignIn) -> Result<Token, Rejection> {
        match self.give(people(PeopleCommand::SignIn(Box::new(request))))? {
            Outcome::Token(token) => Ok(*token),
            other => panic!("{other:?}"),
        }
    }

    fn sign_in(&mut self, text: &str) -> Result<Principal, Rejection> {
        let secret = format!("secret {}", self.state.revision());
        let token = self.exchange(self.sign_in_request(text, &secret))?;
        Ok(token.principal(TokenProof::of(&secret)))
    }

    fn engineer(&mut self, sub: &str) -> Principal {
        self.sign_in(&format!("sub={sub} groups=eng")).unwrap()
    }

    fn accepts(&self, principal: &Principal) -> bool {
        let Credential::Token(proof) = &principal.credential else { panic!("{principal} has no token") };
        self.state.authenticate(proof, self.now).is_ok()
    }

    fn accepts_key(&self, number: usize) -> bool {
        self.state.authenticate_ssh_key(&key(number).digest, self.now.max(self.state.last_time())).is_ok()
    }

    fn sandbox_owner(&self, text: &str) -> Option<&str> {
        self.state.sandbox_named(&name(text)).unwrap().owner().map(Owner::id)
    }

    #[track_caller]
    fn assert_survives_a_snapshot(&self) {
        let loaded = State::from_snapshot_chunks(self.state.snapshot_chunks().map(Ok::<_, !>));
        assert!(loaded.unwrap() == self.state);
    }
}
