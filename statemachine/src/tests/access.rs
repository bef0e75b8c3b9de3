//! Principals, tokens, grants, quotas and secrets.

mod day_two;
mod golden;
mod namespaces;
mod people;
mod quotas;
mod rotation;
pub(super) mod ssh;
mod tokens;

use super::world::*;
use crate::*;

fn access(command: AccessCommand) -> Command {
    Command::Access(Box::new(command))
}

fn spec(name: &str, role: Role, namespace: Option<&str>) -> TokenSpec {
    TokenSpec {
        name: label(name),
        hash: TokenProof::of(name).hash(),
        role,
        namespace: namespace.map(label),
        grants: Grants::default(),
        join: role.joins_as().map(|_| JoinTerms { max_uses: 1, id: None }),
    }
}

fn admin(enrolled: Timestamp) -> Principal {
    Principal {
        name: "ops".into(),
        credential: Credential::Certificate { identity: "admin/ops".into(), enrolled },
        role: Role::Admin,
        namespace: None,
        grants: Grants::ALL,
        on_behalf_of: None,
        subject: None,
        acts_for: None,
    }
}

fn create_in(text: &str) -> Command {
    Command::CreateSandbox(Box::new(create(text)))
}

impl World {
    /// A secured cluster with one simulated agent.
    fn secured() -> Self {
        let mut world = Self::new();
        world.must(access(AccessCommand::Secure { keep: Vec::new() }));
        let networks = vec![NetworkMode::Host, NetworkMode::Bridge];
        world.must(Command::RegisterAgent(Box::new(AgentSpec { networks, ..agent("a1", 100) })));
        world
    }

    /// Creates a token whose secret is its name.
    fn issue(&mut self, spec: TokenSpec, ttl: Option<i64>) -> Principal {
        let proof = TokenProof::of(spec.name.as_str());
        let created = self.call(&admin(START), access(AccessCommand::CreateToken { spec, ttl }));
        let Ok(Outcome::Token(token)) = created else { panic!("{created:?}") };
        token.principal(proof)
    }

    pub(super) fn user(&mut self, namespace: &str) -> Principal {
        self.issue(spec(namespace, Role::User, Some(namespace)), None)
    }

    pub(super) fn call(&mut self, principal: &Principal, command: Command) -> Result<Outcome, Rejection> {
        self.run(&Request { actor: Actor::Principal(principal.clone().into()), id: None, command }).0
    }

    /// The code of a rejection, which must have changed nothing.
    #[track_caller]
    fn denied(&mut self, principal: &Principal, command: Command) -> &'static str {
        let before = (self.state.revision(), self.state.state_digest());
        let code = self.call(principal, command).unwrap_err().code();
        assert_eq!((self.state.revision(), self.state.state_digest()), before);
        code
    }
}
