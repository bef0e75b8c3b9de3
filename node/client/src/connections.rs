//! The connections to one server.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sandkeeper_proto::socket::connect_lazy;
use tonic::transport::{Channel, Endpoint};

/// A host that does not answer at all (rather than refuse) is given up after this time, so that the next server is
/// tried well within the default deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Calls that are on their way on one connection at a time. A server takes 1,024 of one, and one more would hold up all that come after it.
const CALLS: usize = 512;

/// Time between pings on a connection that carries one long conversation, …
const PATIENT_INTERVAL: Duration = Duration::from_secs(10);
/// … and the longest wait for an answer: a network that is away for a moment must not end a shell that was open for hours.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(20);

/// One for all calls, and more while there are too many for it. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Connections {
    endpoint: Endpoint,
    /// Never empty.
    shared: Arc<Mutex<Vec<Shared>>>,
}

/// A connection, with what the calls on it hold.
type Shared = (Channel, Arc<()>);

/// Says that a call is on its way, until it is dropped.
#[derive(Clone, Debug)]
#[must_use]
pub(crate) struct Place(#[expect(dead_code, reason = "it is only counted")] Arc<()>);

impl Connections {
    /// Nothing is dialled yet.
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        let first = (connect_lazy(&endpoint, CONNECT_TIMEOUT), Arc::new(()));
        Self { endpoint, shared: Arc::new(Mutex::new(vec![first])) }
    }

    fn shared(&self) -> MutexGuard<'_, Vec<Shared>> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One with a place for another call.
    pub(crate) fn take(&self) -> (Channel, Place) {
        let mut shared = self.shared();
        if let Some((channel, calls)) = shared.iter().find(|(_, calls)| Arc::strong_count(calls) <= CALLS) {
            return (channel.clone(), Place(Arc::clone(calls)));
        }
        let (channel, calls) = (connect_lazy(&self.endpoint, CONNECT_TIMEOUT), Arc::new(()));
        shared.push((channel.clone(), Arc::clone(&calls)));
        (channel, Place(calls))
    }

    /// One for a single stream, whose reader may stop reading for as long as he likes.
    pub(crate) fn apart(&self) -> Channel {
        let endpoint = self.endpoint.clone().http2_keep_alive_interval(PATIENT_INTERVAL);
        connect_lazy(&endpoint.keep_alive_timeout(PATIENT_TIMEOUT), CONNECT_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn there_is_another_one_when_the_first_has_no_place() {
        let connections = Connections::new(Endpoint::from_static("http://127.0.0.1:1"));
        let mut places: Vec<_> = (0..CALLS).map(|_| connections.take().1).collect();
        assert_eq!(connections.shared().len(), 1);
        places.push(connections.take().1);
        assert_eq!(connections.shared().len(), 2);
        places.clear();
        let _place = connections.take();
        assert_eq!(connections.shared().len(), 2, "the first one has places again");
    }
}
