//! Gateways in front of a test cluster, and clients for them.

mod containers;
mod devices;
mod gateways;
mod http;
mod scripts;

pub use self::containers::{Containers, IMAGE, image};
pub use self::devices::offer_devices;
pub use self::gateways::Gateways;
pub use self::http::{Http, Reply, client_builder};
pub use self::scripts::Scripts;
