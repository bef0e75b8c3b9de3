//! Who may use the cluster, and how much of it: principals, tokens, revocations and quotas.

mod command;
mod principal;
mod quota;
mod token;

pub use self::command::{AccessCommand, AccessEvent};
pub use self::principal::{Credential, Grants, Isolation, Principal, Role, TokenProof};
pub use self::quota::{Quota, QuotaChange, Usage};
pub use self::token::{JoinTerms, Joined, Token, TokenSpec, TokenState};
