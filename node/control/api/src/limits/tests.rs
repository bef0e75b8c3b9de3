use futures::{StreamExt, stream};
use http_body_util::Full;
use sandkeeper_statemachine::Role;
use test_lives::world::principal;
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use tower::{ServiceExt, service_fn};

use super::table::MAX_PRINCIPALS;
use super::*;

fn user_limits(values: [u32; 4]) -> UserLimits {
    let mut limits = UserLimits::default();
    [limits.create_rate, limits.request_rate, limits.concurrency, limits.streams] = values;
    limits
}

fn limits() -> Limits {
    Limits::new(Reloadable::new(user_limits([2, 5, 3, 2])), Arc::default())
}

fn client(role: Role, namespace: &str) -> Caller {
    Caller::Client(Arc::new(principal(role, namespace)))
}

/// The response of an admitted call, or the reason of its rejection.
async fn call(limits: &Limits, caller: &Caller, method: &str) -> Result<Response<Body>, String> {
    let service = service_fn(async |_| Ok::<_, !>(Response::new(Body::new(Full::from("response")))));
    let path = sandkeeper_proto::rpc::ALL
        .iter()
        .map(|rpc| rpc.path)
        .find(|path| path.ends_with(&format!("/{method}")))
        .unwrap_or(method);
    let request = Request::post(path).extension(caller.clone()).body(Body::empty()).unwrap();
    let response = limits.layer(service).oneshot(request).await.unwrap();
    let Some(status) = Status::from_header_map(response.headers()) else { return Ok(response) };
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.get_details_retry_info().is_some());
    Err(status.get_details_error_info().unwrap().reason)
}

/// How many of 20 simultaneous calls are admitted, if each ends at once.
async fn admitted(limits: &Limits, caller: &Caller, method: &str) -> usize {
    let calls = (0..20).map(async |_| call(limits, caller, method).await.is_ok());
    futures::future::join_all(calls).await.into_iter().filter(|admitted| *admitted).count()
}

#[tokio::test(start_paused = true)]
async fn each_principal_and_each_class_has_its_own_rate() {
    let (limits, user) = (limits(), client(Role::User, "a"));
    assert_eq!(admitted(&limits, &user, "CreateSandbox").await, 2);
    assert_eq!(call(&limits, &user, "BatchCreateSandboxes").await.unwrap_err(), "RATE_LIMITED");
    assert_eq!(admitted(&limits, &user, "GetSandbox").await, 5);
    assert_eq!(admitted(&limits, &user, "TerminateSandbox").await, 5);
    assert_eq!(admitted(&limits, &client(Role::User, "b"), "CreateSandbox").await, 2);
    assert_eq!(admitted(&limits, &client(Role::Viewer, "a"), "GetSandbox").await, 5);
    for unlimited in [client(Role::Admin, "a"), client(Role::Operator, "a"), Caller::Anonymous] {
        assert_eq!(admitted(&limits, &unlimited, "CreateSandbox").await, 20);
    }
    let label = OneLabel { name: "limit", value: "user_create_rate" };
    assert_eq!(limits.0.metrics.limited_calls.get_or_create(&label).get(), 37);
}

#[tokio::test(start_paused = true)]
async fn a_call_counts_until_its_response_ends() {
    let (limits, user) = (limits(), client(Role::User, "a"));
    for (method, most, reason) in
        [("WatchEvents", 2, "TOO_MANY_STREAMS"), ("WaitSandbox", 3, "TOO_MANY_CALLS")]
    {
        let mut open = Vec::new();
        for _ in 0..most {
            open.push(call(&limits, &user, method).await.unwrap());
        }
        assert_eq!(call(&limits, &user, method).await.unwrap_err(), reason);
        call(&limits, &user, "StopSandbox").await.unwrap();
        open.pop();
        call(&limits, &user, method).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn write_sessions_leave_a_user_all_streams() {
    let (limits, user, mut open) = (limits(), client(Role::User, "a"), Vec::new());
    for method in ["MultiplexWrites", "WatchEvents"] {
        for _ in 0..2 {
            open.push(call(&limits, &user, method).await.unwrap());
        }
        assert_eq!(call(&limits, &user, method).await.unwrap_err(), "TOO_MANY_STREAMS");
    }
}

#[tokio::test(start_paused = true)]
async fn batches_and_streams_count_by_sandbox() {
    let rate = CreateRate(limits().0.table.allowance(&principal(Role::User, "a")));
    rate.take(11).unwrap();
    let hint = rate.take(1).unwrap_err().get_details_retry_info().unwrap().retry_delay;
    assert_eq!(hint, Some(Duration::from_secs(5)));
    let began = Instant::now();
    assert_eq!(rate.pace(stream::iter(0..12)).count().await, 12);
    assert_eq!(began.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn the_table_is_bounded_and_forgets_only_unused_allowances() {
    let limits = limits();
    let allowance =
        |number: usize| limits.0.table.allowance(&principal(Role::User, &format!("n{number}"))).unwrap();
    let _streams = [(); 2].map(|()| allowance(0).admit(Limit::Stream).unwrap());
    for number in 1..MAX_PRINCIPALS {
        drop(allowance(number).admit(Limit::Create));
    }
    let is_shared = || Arc::ptr_eq(&allowance(MAX_PRINCIPALS), &allowance(MAX_PRINCIPALS + 1));
    assert!(is_shared());
    sleep(Duration::from_secs(2)).await;
    assert!(!is_shared());
    assert!(allowance(0).admit(Limit::Stream).is_err());
}

#[tokio::test]
async fn anonymous_health_watches_are_bounded() {
    let (limits, watch) = (limits(), "/grpc.health.v1.Health/Watch");
    let mut open = Vec::new();
    while let Ok(response) = call(&limits, &Caller::Anonymous, watch).await {
        open.push(response);
    }
    assert_eq!(open.len(), MAX_ANONYMOUS_STANDARD_CALLS);
    call(&limits, &Caller::Anonymous, "GetSandbox").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waits_of_one_namespace_leave_a_share_for_others() {
    let unlimited = user_limits([0; 4]);
    let (limits, user) = (Limits::new(Reloadable::new(unlimited), Arc::default()), client(Role::User, "a"));
    let mut open = Vec::new();
    for _ in 0..MAX_CALLS / 16 * 7 {
        open.push(call(&limits, &user, "WaitSandbox").await.unwrap());
    }
    let colleague = client(Role::Viewer, "a");
    assert_eq!(call(&limits, &colleague, "WaitSandbox").await.unwrap_err(), "TOO_MANY_CALLS");
    call(&limits, &user, "TerminateSandbox").await.unwrap();
    call(&limits, &client(Role::User, "b"), "WaitSandbox").await.unwrap();
}
