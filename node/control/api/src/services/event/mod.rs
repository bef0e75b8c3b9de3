//! `EventService`.

#[cfg(test)]
mod million;
pub(super) mod scan;
pub(super) mod watch;

use futures::stream::BoxStream;
use sandkeeper_proto::encoded::event_service_server::EventService;
use sandkeeper_proto::{encoded, v1};
use sandkeeper_statemachine::VOLUMES_SINCE;
use scan::list_limit;
use tonic::{Request, Response, Status};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::event::{Filter, filter};
use super::scope::{Confined, Namespaced, Scope};
use super::status::{history as history_status, rejected};

#[sandkeeper_macros::service]
impl EventService for Api {
    type WatchEventsStream = BoxStream<'static, Result<encoded::WatchEventsResponse, Status>>;

    async fn watch_events(
        &self,
        request: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        let scope = Scope::from_request(&request);
        let mut request = request.into_inner();
        // A client that sets no filter may take a gap for lost events, although its namespace causes it.
        let marks_gaps = scope.namespace().is_some()
            && request.filter.as_ref().is_none_or(|filter| *filter == v1::EventFilter::default());
        request.confine(&scope)?;
        let filter = filter(request.filter.as_ref()).map_err(rejected)?;
        let filter = Filter { reach: scope.reach().clone(), ..filter };
        self.check_cluster(&request.cluster_id)?;
        self.watch(request.from_revision, filter, scope, marks_gaps).await.map(Response::new)
    }

    async fn list_events(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<v1::ListEventsResponse>, Status> {
        let Confined { call, wire: request } = Call::confined(request, DEFAULT_DEADLINE)?;
        let filter = Filter::for_list(request.filter.as_ref()).map_err(rejected)?;
        let filter = Filter { reach: call.reach.clone(), ..filter };
        let limit = list_limit(request.limit).map_err(rejected)?;
        let read = self.read(request.read, call.deadline).await?;
        if filter.volume.is_some() && read.state.cluster_version() < VOLUMES_SINCE {
            // There are no such events yet, and an older peer would ignore this part of the filter.
            let header = Some(self.header(&read));
            return Ok(Response::new(v1::ListEventsResponse { header, ..v1::ListEventsResponse::default() }));
        }
        let newest = read.state.revision();
        let newest =
            if request.before_revision == 0 { newest } else { newest.min(request.before_revision - 1) };
        let found = self.inner.parts.searcher.events(newest, &filter, limit, call.deadline);
        let mut found = self.unless_stopped(found).await?.map_err(|error| history_status(&error))?;
        call.scope().redact(found.events.iter_mut().filter_map(|event| event.sandbox.as_mut()));
        let header = Some(self.header(&read));
        Ok(Response::new(v1::ListEventsResponse { header, events: found.events, truncated: found.truncated }))
    }
}
