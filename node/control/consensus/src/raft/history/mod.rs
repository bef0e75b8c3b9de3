//! History that this node lacks. It is fetched from peers in the background, and read from them until then.
//!
//! | file | job |
//! | --- | --- |
//! | `retention` | the task that trims old history and starts fetches |
//! | `fetch` | collects entries from peers, and switches peers on failure |
//! | `progress` | counts what is missing and fetched |
//! | `chain` | verifies that entries lead to this node's state (pure) |
//! | `elsewhere` | reads history from peers on behalf of clients |
//!
//! Architecture invariants: fetched entries count only once their digest chain ends in a digest of this node's own state. Until
//! then they are in a directory that a restart removes. A node serves only its own history to peers, so no request loops.

mod chain;
mod elsewhere;
mod fetch;
mod progress;
mod retention;

pub use elsewhere::OtherNodes;
pub use progress::Fetching;
pub(super) use progress::Progress;
pub(super) use retention::RetentionTask;
