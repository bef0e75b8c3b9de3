//! E2B's network options, as egress rules that never allow more than the sandbox's template does.

mod destinations;
mod headers;

use axum::http::StatusCode;
use sandkeeper_client::{Reason, v1};
use sandkeeper_egress_rules::{HeaderRule, RuleSet};
use sandkeeper_vocabulary::labels::PUBLIC_PORTS;
use sandkeeper_vocabulary::previews::PreviewOptions;
use serde::Deserialize;
use serde_json::{Value, json};

use self::destinations::{ALL_TRAFFIC, Destinations};
use self::headers::Transforms;
use super::unsupported::{self, OtherOptions};
use super::{catalog, sandbox};
use crate::config::Config;
use crate::error::ApiError;
use crate::gateway::by_id;
use crate::preview::check_preview_host;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path};

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NetworkOptions {
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    rules: Option<Transforms>,
    /// A create has this field outside of its network options.
    #[serde(rename = "allow_internet_access")]
    allow_internet_access: Option<bool>,
    allow_public_traffic: Option<bool>,
    expose_localhost_ports: Option<bool>,
    mask_request_host: Option<String>,
    #[serde(flatten)]
    other: OtherOptions,
}

/// The egress that a request asks for.
#[derive(Clone, Default)]
pub(super) struct RequestedEgress {
    destinations: Destinations,
    /// With `Some`, even an empty one, the sandbox can get headers later.
    headers: Option<Vec<HeaderRule>>,
}

impl NetworkOptions {
    /// The options of the sandbox's previews.
    pub(super) fn previews(
        &self,
        config: &Config,
        rules: &v1::SandboxRules,
    ) -> Result<PreviewOptions, ApiError> {
        if let Some(host) = &self.mask_request_host {
            check_preview_host(host).map_err(|why| ApiError::invalid("network.maskRequestHost", why))?;
        }
        let public_traffic = self.allow_public_traffic.unwrap_or(rules.public_traffic());
        if public_traffic && !config.allow_public_traffic && !rules.public_traffic() {
            let advice = format!(
                "start the gateway with --allow-public-traffic, run `sandkeeper quota set --public-traffic`, \
                 send the traffic access token, or list ports in the template's label {PUBLIC_PORTS}"
            );
            return Err(unsupported::option("allowPublicTraffic", &advice));
        }
        Ok(PreviewOptions {
            public_traffic,
            host: self.mask_request_host.clone(),
            ..PreviewOptions::default()
        })
    }

    /// None: the options restrict nothing, and have no `rules`.
    pub(super) async fn egress(
        &self,
        caller: &Caller,
        internet_access: Option<bool>,
    ) -> Result<Option<RequestedEgress>, ApiError> {
        self.other.reject()?;
        if self.expose_localhost_ports == Some(false) {
            return Err(unsupported::option("exposeLocalhostPorts", "previews also reach ports on loopback"));
        }
        let destinations = Destinations::parse(
            self.allow_out.as_deref().unwrap_or_default(),
            self.deny_out.as_deref().unwrap_or_default(),
            ![internet_access, self.allow_internet_access].contains(&Some(false)),
        )?;
        let headers = match &self.rules {
            Some(rules) => Some(headers::with_secrets(caller, headers::parse(rules)?).await?),
            None => None,
        };
        Ok((!destinations.is_open() || headers.is_some())
            .then_some(RequestedEgress { destinations, headers }))
    }
}

impl RequestedEgress {
    /// Gives these rules to a create from a template with this specification.
    pub(super) fn apply_to(
        self,
        request: &mut v1::CreateSandboxRequest,
        template: &v1::CreateSandboxRequest,
    ) -> Result<(), ApiError> {
        if self.headers.is_some() {
            request.options.get_or_insert_default().egress_intercept = true;
        }
        self.within(&rules_of(template)?)?.apply_to(request);
        Ok(())
    }

    /// The rules that replace those of an existing sandbox.
    pub(super) async fn for_sandbox(
        self,
        caller: &Caller,
        sandbox: &v1::Sandbox,
    ) -> Result<RuleSet, ApiError> {
        let options = sandbox.options.as_deref();
        let trusts_proxy = options.is_some_and(|options| options.egress_intercept);
        if !trusts_proxy && self.headers.as_ref().is_some_and(|headers| !headers.is_empty()) {
            let problem = "need a sandbox that has trusted the proxy's certificate authority since its start; create it \
                           with `network={\"rules\": {}}`, or run `sandkeeper template update NAME --egress-intercept` \
                           and create a new one";
            return Err(ApiError::invalid("network.rules", problem));
        }
        let template = match sandbox::origin(sandbox) {
            Some(name) => catalog::get(caller, &name).await?,
            None => None,
        };
        let mut limit = match template {
            Some(template) => rules_of(&template.spec())?,
            // Without a template, the rules can only become narrower.
            None => RuleSet {
                headers: Vec::new(),
                ..RuleSet::parse(sandbox.egress.as_ref(), options).map_err(sandbox::conflict)?
            },
        };
        // The template may have got its headers after the sandbox was created.
        limit.headers.retain(|_| trusts_proxy);
        self.within(&limit)
    }

    fn within(self, template: &RuleSet) -> Result<RuleSet, ApiError> {
        let own = RuleSet { headers: self.headers.unwrap_or_default(), ..self.destinations.rules(template) };
        own.within(template).map_err(|problem| ApiError::invalid("network.rules", problem))
    }
}

fn rules_of(spec: &v1::CreateSandboxRequest) -> Result<RuleSet, ApiError> {
    RuleSet::parse(spec.egress.as_ref(), spec.options.as_deref()).map_err(sandbox::conflict)
}

/// Replaces all rules of a sandbox, and returns when its agent enforces them.
pub(super) async fn replace(caller: &Caller, id: &str, rules: &RuleSet) -> Result<(), ApiError> {
    match caller.client.update(rules.update(by_id(id))).await {
        Ok(_) => Ok(()),
        // The SDKs take a 404 to mean that the sandbox is gone.
        Err(error) if error.is(Reason::SecretNotFound) => Err(ApiError::invalid("network.rules", error)),
        Err(error) => Err(sandbox::in_e2b_terms(error)),
    }
}

/// Replaces a sandbox's egress settings. Those that the request omits are cleared.
pub(super) async fn update(
    caller: Caller,
    Path(id): Path<String>,
    Json(options): Json<NetworkOptions>,
) -> Result<StatusCode, ApiError> {
    if options.allow_public_traffic.is_some() {
        return Err(unsupported::option("allowPublicTraffic", "set it when you create the sandbox"));
    }
    if options.mask_request_host.is_some() {
        let advice = "set it when you create the sandbox, or with `sandkeeper update --preview-host`";
        return Err(unsupported::option("maskRequestHost", advice));
    }
    let sandbox = sandbox::enter(&caller, &id).await?;
    let egress = options.egress(&caller, None).await?.unwrap_or_default();
    replace(&caller, &sandbox.sandbox_id, &egress.for_sandbox(&caller, &sandbox).await?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The network options that a sandbox has, including those from its template.
pub(super) fn describe(sandbox: &v1::Sandbox, may_be_public: bool) -> Value {
    let previews = PreviewOptions::from_labels(&sandbox.labels);
    let mut network = json!({ "allowPublicTraffic": may_be_public && previews.public_traffic });
    if let Some(host) = previews.host {
        network["maskRequestHost"] = json!(host);
    }
    let options = sandbox.options.as_deref().cloned().unwrap_or_default();
    let mut denied = options.egress_deny;
    if let Some(egress) = &sandbox.egress {
        network["allowOut"] = json!(egress.allow);
        denied.insert(0, ALL_TRAFFIC.to_owned());
    }
    if !denied.is_empty() {
        network["denyOut"] = json!(denied);
    }
    if options.egress_intercept {
        network["rules"] = json!(headers::describe(&options.egress_headers));
    }
    network
}
