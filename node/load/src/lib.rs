//! Callers that put a load on a server, and what they measure: in a closed loop, or in an open one without coordinated omission (a
//! request that had to wait for others is measured from when it was due). `sandkeeper bench` and the comparison with peers
//! measure with the same callers, and ask the same of a cluster ([`Work`]).

mod cost;
mod error;
mod fan_out;
mod load;
mod rounds;
mod target;
mod work;

pub use cost::{Cost, Meter, Used};
pub use error::LoadError;
pub use fan_out::{WRITERS, fan_out};
pub use load::{Found, Load, connections};
pub use rounds::{Row, Summary, median};
pub use target::Target;
pub use work::{DEFAULT_BATCH, Work};
