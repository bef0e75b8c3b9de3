//! Who may use the cluster, and how much of it: principals, tokens, issuers, revocations, quotas, SSH keys, secrets and
//! egress policies.

pub(crate) mod actor;
mod command;
mod egress;
pub(crate) mod egress_rules;
mod issuer;
mod people;
mod principal;
mod protection;
mod quota;
mod rules;
mod sealed;
mod ssh;
mod token;

pub use self::command::{AccessCommand, AccessEvent};
pub use self::egress::{EgressAuthority, EgressCommand, EgressEvent, NewSecret, Secret};
pub use self::issuer::{ClaimCondition, ClaimRule, Claims, Issuer};
pub use self::people::{PeopleCommand, PeopleEvent, Resource, SignIn};
pub use self::principal::{Credential, Grants, Isolation, Principal, Role, TokenId, TokenProof};
pub use self::protection::{EscrowedKey, MAX_ESCROWED_KEYS, Protection, ProtectionChange};
pub use self::quota::{Quota, QuotaChange, Usage};
pub(crate) use self::rules::Amount;
pub use self::rules::{Amounts, RulesChange, SandboxRules, SdkDefaults, SdkDefaultsChange};
pub use self::sealed::{Purpose, Reencryption, SealedRecord, SealedValue};
pub use self::ssh::{SshCommand, SshEvent, SshHostKey, SshKey, SshKeyId, SshKeyOrigin, SshPublicKey};
pub use self::token::{
    JoinTerms, Joined, Login, MAX_JOIN_TTL_NANOS, MAX_JOIN_USES, Rotation, Token, TokenSpec, TokenState,
};
