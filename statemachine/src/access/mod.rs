//! Who may use the cluster, and how much of it: principals, tokens, revocations, quotas and SSH keys.

mod command;
mod principal;
mod quota;
mod ssh;
mod token;

pub use self::command::{AccessCommand, AccessEvent};
pub use self::principal::{Credential, Grants, Isolation, Principal, Role, TokenId, TokenProof};
pub use self::quota::{Quota, QuotaChange, Usage};
pub use self::ssh::{SshCommand, SshEvent, SshHostKey, SshKey, SshKeyId, SshKeyOrigin, SshPublicKey};
pub use self::token::{JoinTerms, Joined, Token, TokenSpec, TokenState};
