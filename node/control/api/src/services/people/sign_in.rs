//! `LoginService`. Anybody may call it, so its requests, its rate and its fetches of keys are bounded.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_oidc::{JwtError, UnverifiedJwt};
use sandkeeper_proto::v1::login_service_server::LoginService;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{
    AccessCommand, Actor, Command, Issuer, Outcome, PeopleCommand, Rejection, SignIn, State, TokenProof,
};
use sandkeeper_transport::ConnectionInfo;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::keys::{Keys, VerifyError};
use crate::access::{Subject, audit};
use crate::limits::bucket::Bucket;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::access;
use crate::services::convert::issuer::{self as convert, SignInOptions};
use crate::services::status::{Problem, RpcResult, fault, rejected, unavailable};

/// The sign-ins that a node takes in a second from one address. A CI system starts many jobs behind one.
const RATE_PER_ADDRESS: u32 = 200;
/// Addresses are spread over this many budgets. They bound the node's whole rate too.
const BUDGETS: usize = 32;

/// What a node keeps for sign-ins.
pub(in crate::services) struct SignIns {
    pub(super) keys: Keys,
    budgets: [Bucket; BUDGETS],
    /// Nobody can tell which addresses share a budget.
    hasher: RandomState,
}

impl Default for SignIns {
    fn default() -> Self {
        let budgets = std::array::from_fn(|_| Bucket::new(RATE_PER_ADDRESS));
        Self { keys: Keys::default(), budgets, hasher: RandomState::new() }
    }
}

impl SignIns {
    fn admit(&self, address: Option<IpAddr>) -> Result<(), Status> {
        // One client has a whole IPv6 network.
        let client = address.map(|address| match address.to_canonical() {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() >> 64,
        });
        self.budgets[self.hasher.hash_one(client) as usize % BUDGETS].take(1).map_err(|wait| {
            let text = format!(
                "this node takes at most {RATE_PER_ADDRESS} sign-ins a second from one address; try again"
            );
            Problem::new(Reason::RateLimited, text).retry_after(wait).status()
        })
    }
}

#[sandkeeper_macros::service]
impl LoginService for Api {
    async fn list_providers(
        &self,
        request: Request<v1::ListProvidersRequest>,
    ) -> RpcResult<v1::ListProvidersResponse> {
        self.inner.sign_ins.admit(address_of(&request))?;
        let read = self.read(None, Call::from_request(&request, DEFAULT_DEADLINE)?.deadline).await?;
        let for_people = read.state.issuers().filter(|issuer| !issuer.client_id.is_empty());
        let providers = for_people.map(|issuer| convert::provider(issuer)).collect();
        Ok(Response::new(v1::ListProvidersResponse { providers }))
    }

    async fn sign_in(&self, request: Request<v1::SignInRequest>) -> RpcResult<v1::SignInResponse> {
        let deadline = Call::from_request(&request, DEFAULT_DEADLINE)?.deadline;
        let Verified { sign_in, secret } = self.verify_sign_in(&request, deadline).await?;
        // Anybody can cause the errors so far, so only refusals among them are logged, which have a budget.
        audit::note(Subject::sign_in);
        let command = Command::Access(Box::new(AccessCommand::People(PeopleCommand::SignIn(sign_in))));
        let actor = Actor::Client(self.node_name().into());
        let outcome =
            self.submit(sandkeeper_statemachine::Request { actor, id: None, command }, deadline).await?;
        let Outcome::Token(login) = outcome else {
            return Err(fault("the decision has an unexpected outcome"));
        };
        audit::note(|subject| {
            subject.detail("owner", login.owner());
            subject.detail("object", &login.spec.name);
            subject.detail("role", login.spec.role.as_str());
            login.spec.namespace.iter().for_each(|namespace| subject.namespace(namespace.as_str()));
        });
        let state = self.read(None, deadline).await?.state;
        let now = state.now(wall());
        let is_new = TokenProof::of(&secret).hash() == login.spec.hash;
        Ok(Response::new(v1::SignInResponse {
            token: if is_new { secret } else { request.into_inner().renews },
            info: Some(access::token(&state, &login, now)),
            ttl: login.expires.and_then(|expires| convert::duration(expires.0 - now.0)),
        }))
    }
}

/// A sign-in that is ready to be decided.
struct Verified {
    sign_in: Box<SignIn>,
    /// The secret of a new login.
    secret: String,
}

impl Api {
    async fn verify_sign_in(
        &self,
        request: &Request<v1::SignInRequest>,
        deadline: Instant,
    ) -> Result<Verified, Status> {
        self.inner.sign_ins.admit(address_of(request))?;
        let has_tls = request.extensions().get::<ConnectionInfo>().is_some_and(|connection| connection.tls);
        if self.is_secured() && !has_tls {
            let why = "the cluster is secured and requires TLS; set SANDKEEPER_CA_FILE or --ca-file";
            return Err(rejected(Rejection::Unauthenticated(why.to_owned())));
        }
        let wire = request.get_ref();
        let SignInOptions { secret, namespace, ttl } = convert::sign_in_options(wire).map_err(rejected)?;
        let jwt = UnverifiedJwt::parse(wire.jwt.trim()).map_err(|error| refused(&error))?;
        let state = self.read(None, deadline).await?.state;
        let issuer = Arc::clone(issuer_of(&jwt, &state).map_err(|error| refused(&error))?);
        let keys = self.inner.sign_ins.keys.of(&issuer, &state);
        // Holding a state forces copy-on-write.
        drop(state);
        audit::note(|subject| subject.detail("issuer", &issuer.name));
        let verified = self.unless_stopped(timeout_at(deadline, keys.verify(&jwt))).await?;
        let claims = match verified.map_err(|_| unavailable("the issuer's keys did not arrive in time"))? {
            Ok(claims) => claims,
            Err(VerifyError::Jwt(error)) => return Err(refused(&error)),
            // The cause may name internal hosts.
            Err(VerifyError::Provider) => {
                let text = format!(
                    "cannot fetch the keys of issuer {}; try again later, or ask an admin to see the log of node {}",
                    issuer.name,
                    self.node_name()
                );
                return Err(Problem::new(Reason::ProviderUnreachable, text).status());
            }
        };
        let read = claims.into_iter().filter(|(name, _)| issuer.reads_claim(name));
        let claims = read.map(|(name, values)| (name.into(), values.into_iter().map(Into::into).collect()));
        let mut sign_in = SignIn::new(&issuer, claims.collect(), TokenProof::of(&secret).hash());
        sign_in.namespace = namespace;
        sign_in.ttl = ttl;
        sign_in.renews = (!wire.renews.is_empty()).then(|| TokenProof::of(&wire.renews).hash());
        Ok(Verified { sign_in: Box::new(sign_in), secret })
    }
}

fn address_of<T>(request: &Request<T>) -> Option<IpAddr> {
    Some(request.extensions().get::<ConnectionInfo>()?.remote?.ip())
}

/// The issuer that a JWT claims to come from.
fn issuer_of<'a>(jwt: &UnverifiedJwt<'_>, state: &'a State) -> Result<&'a Arc<Issuer>, JwtError> {
    let url = jwt.issuer()?;
    let mut with_url = state.issuers().filter(|issuer| issuer.url == url).peekable();
    with_url.peek().ok_or(JwtError::Issuer)?;
    with_url.find(|issuer| jwt.has_audience(&issuer.audience)).ok_or(JwtError::Audience)
}

fn refused(error: &JwtError) -> Status {
    rejected(Rejection::Unauthenticated(format!("the JWT is refused: {error}")))
}
