//! Authenticates and authorizes every call on the API port.
//!
//! | file | job |
//! | --- | --- |
//! | `caller` | The identity of a caller. |
//! | `presented` | Reads the credentials of a request. |
//! | `policy` | The table of who may call which RPC. |
//! | `authenticate` | Checks credentials against a state. Pure. |
//! | `gate` | Decides with this node's state, and knows how fresh that is. |
//! | `layer` | Applies the gate to each call, at its start and while it lasts. |
//! | `open_calls` | Checks all lasting calls again, with one timer. |
//! | `audit` | Writes a call's line of the audit log. |
//! | `subject` | Selects the parts of a request that the audit log may hold. |
//! | `actions` | Names the action of each RPC in the audit log. |
//! | `uses` | Collects the uses of tokens. |
//!
//! Architecture invariant: an RPC without a row in the table is never served. The layer decides by role. Handlers and
//! the decider confine a call to its namespace, because only they decode the request.

mod actions;
pub(crate) mod audit;
mod authenticate;
mod caller;
mod gate;
mod layer;
mod open_calls;
mod policy;
mod presented;
mod subject;
mod uses;

pub(crate) use caller::{Caller, speaks_for};
pub(crate) use gate::{Denial, Gate};
pub(crate) use layer::AccessLayer;
pub use presented::{ACTING_NAMESPACE_KEY, ACTOR_KEY, MAX_ACTOR_BYTES};
pub(crate) use presented::{FORWARDED_KEY, actor_name};
pub(crate) use subject::{MAX_FURTHER_PATHS, Subject};
