//! Sends a colleague's request to every route that the gateway's source declares.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cluster_tests::Cluster;
use cluster_tests::scripts::repository;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Markers, NAMESPACE, Named, Values};
use crate::gateway::harness::{Gateways, Http};

const ENTRIES: &str = "cluster-tests/tests/cluster/security/namespaces/colleague/routes.txt";
/// The name of the colleague's own sandbox and volume.
const OWN: &str = "colleagues-own";
const ENVD_PORT: u16 = 49_983;
const WEB_PORT: u16 = 8_080;

/// Values for the placeholders of requests.
type Placeholders = BTreeMap<&'static str, String>;

/// Values that name the owner's things, and similar ones that name nothing.
pub struct Names {
    used: Placeholders,
    unused: Placeholders,
    /// The id of the owner's sandbox that has [`WEB_PORT`].
    web: String,
}

impl Names {
    /// Also creates a sandbox with a port, and submits a program to Judge0's API, where it waits for an agent.
    pub async fn of(cluster: &Cluster, owner: &Http, (used, unused): &(Values, Values)) -> Self {
        cluster.cli(&format!("template create judge -n {NAMESPACE} --image image --pool nowhere")).await;
        let program = json!({"language_id": 46, "source_code": "victim-value"});
        let submission = owner.post("/judge0/submissions", &program).await.json(201);
        let web = json!({"name": "web", "image": "image", "mode": "strong", "exposed_ports": [WEB_PORT]});
        let web = owner.post("/v1/sandboxes", &web).await.json(201)["id"].as_str().unwrap().to_owned();
        let volumes = owner.get("/volumes").await.json(200);
        let placeholders = |values: &Values, submission: &str, volume_id: &str| {
            Placeholders::from([
                ("{sandbox}", values[&Named::Sandbox].clone()),
                ("{sandbox_id}", values[&Named::SandboxId].clone()),
                ("{job}", values[&Named::JobId].clone()),
                ("{volume}", values[&Named::Volume].clone()),
                ("{snapshot}", values[&Named::Snapshot].clone()),
                ("{token}", submission.to_owned()),
                ("{volume_id}", volume_id.to_owned()),
            ])
        };
        let nothing = Uuid::new_v4();
        Self {
            web,
            used: placeholders(
                used,
                submission["token"].as_str().unwrap(),
                volumes[0]["volumeID"].as_str().unwrap(),
            ),
            unused: placeholders(unused, &nothing.to_string(), &format!("{NAMESPACE}_unused-data_{nothing}")),
        }
    }

    pub fn markers(&self) -> Vec<String> {
        self.used.values().chain([&self.web]).cloned().collect()
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    /// The request's host names a sandbox.
    is_addressed: bool,
    path: String,
}

/// The paths of the OpenAPI document, and those that are written in the source.
fn declared_routes() -> BTreeSet<Route> {
    let source = repository().join("node/gateway/src");
    let document: Value =
        serde_json::from_slice(&fs::read(source.join("rest/openapi.json")).unwrap()).unwrap();
    let paths = document["paths"].as_object().unwrap().keys();
    let mut routes = paths.map(|path| Route { is_addressed: false, path: path.clone() }).collect();
    collect_routes(&source, &source, &mut routes);
    routes
}

fn collect_routes(source: &Path, path: &Path, routes: &mut BTreeSet<Route>) {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .for_each(|entry| collect_routes(source, &entry.unwrap().path(), routes));
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return;
    }
    let file = path.strip_prefix(source).unwrap().to_str().unwrap();
    let text = fs::read_to_string(path).unwrap();
    let text = text.split("\nmod tests {").next().unwrap();
    let literal = |rest: &str| Some(rest.trim_start().strip_prefix('"')?.split('"').next()?.to_owned());
    for rest in [".route(", ".route_service(", ".nest(", ".nest_service("]
        .iter()
        .flat_map(|call| text.split(call).skip(1))
    {
        let paths: Vec<_> = match (literal(rest), file) {
            (Some(path), _) => vec![path],
            (None, "judge0/mod.rs") => {
                text.split("        (").filter_map(literal).map(|path| format!("/judge0/{path}")).collect()
            }
            // These are in the OpenAPI document, or their responses are the same for everybody.
            (
                None,
                "rest/operation.rs" | "console/mod.rs" | "server/router.rs" | "e2b/api/unsupported.rs",
            ) => continue,
            (None, _) => panic!("teach this test the routes of {file}"),
        };
        let is_addressed = file.starts_with("e2b/envd");
        routes.extend(paths.into_iter().map(|path| Route { is_addressed, path }));
    }
}

/// Replaces the placeholders. Those of things that have no owner name nothing.
fn fill(route: &str, text: &str, values: &Placeholders) -> String {
    let id = match route.trim_start_matches("/v2").split('/').nth(1) {
        Some("sandboxes" | "templates") => "{sandbox_id}",
        Some("volumes" | "volumecontent") => "{volume_id}",
        Some("sandbox") => "{job}",
        _ => "absent",
    };
    let digest = format!("sha256:{}", "0".repeat(64));
    let text =
        text.replace("{id}", id).replace("{digest}", &digest).replace("{build}", &Uuid::max().to_string());
    let mut text = values.iter().fold(text, |text, (placeholder, value)| text.replace(placeholder, value));
    for other in ["agent", "alias", "hash", "image", "name", "process", "reference", "secret", "template"] {
        text = text.replace(&format!("{{{other}}}"), "absent");
    }
    text
}

struct Colleague<'a> {
    gateways: &'a Gateways,
    http: Http,
    /// The access token and the traffic token of the colleague's own sandbox.
    tokens: Value,
    markers: &'a Markers,
}

impl Colleague<'_> {
    /// `extra` is a query or a body. Returns the status.
    async fn send(
        &self,
        method: &str,
        path: &str,
        port: Option<u16>,
        extra: &str,
        values: &Placeholders,
    ) -> u16 {
        let (query, body) = if extra.starts_with('{') { ("", extra) } else { (extra, "{}") };
        let target = fill(path, &format!("{path}{query}"), values);
        let body = fill(path, body, values);
        let mut request = self.http.request(method, &target).header("content-type", "application/json");
        let host = port.map(|port| format!("{port}-{}.{}", values["{sandbox_id}"], self.gateways.domain(0)));
        if let Some(host) = &host {
            request = request
                .header("host", host)
                .header("x-access-token", self.tokens["envdAccessToken"].as_str().unwrap())
                .header("e2b-traffic-access-token", self.tokens["trafficAccessToken"].as_str().unwrap());
        }
        if method != "GET" {
            request = request.body(body.clone());
        }
        let mut response = request.send().await.unwrap();
        let status = response.status().as_u16();
        let mut text = format!("{:?}", response.headers());
        // The stream of events has no end, and the colleague's sandbox is newer than all of the owner's.
        while !(path == "/v1/events" && text.contains(OWN))
            && let Some(chunk) = response.chunk().await.unwrap()
        {
            text += &String::from_utf8_lossy(&chunk);
        }
        self.markers.assert_absent(&format!("{method} {host:?} {target} {body}"), &text);
        status
    }
}

pub async fn probe(gateways: &Gateways, token: &str, names: &Names, markers: &Markers) {
    let http = gateways.http(0).with_token(token);
    let own = json!({"name": OWN, "image": "image", "mode": "strong"});
    let own = http.post("/v1/sandboxes", &own).await.json(201);
    let connect = format!("/sandboxes/{}/connect", own["id"].as_str().unwrap());
    let tokens = http.post(&connect, &json!({})).await.json(200);
    let colleague = Colleague { gateways, http, tokens, markers };

    let table = fs::read_to_string(repository().join(ENTRIES)).unwrap();
    let mut problems = Vec::new();
    for Route { is_addressed, path } in declared_routes() {
        let port = is_addressed.then_some(ENVD_PORT);
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
            let start = format!("{method} {path} ");
            let mut entries: Vec<_> = table.lines().filter_map(|line| line.strip_prefix(&start)).collect();
            if entries.is_empty() {
                // Of a method that the route lacks or does not implement.
                entries.push("405|501");
            }
            for entry in entries {
                let (expected, extra) = entry.split_once(' ').unwrap_or((entry, ""));
                for values in [&names.used, &names.unused] {
                    let status = colleague.send(method, &path, port, extra, values).await;
                    if !expected.contains(&status.to_string()) {
                        problems.push(format!("{start}{status} {extra}"));
                    }
                }
            }
        }
    }
    problems.dedup();
    assert!(
        problems.is_empty(),
        "routes.txt lacks these entries, or has other statuses:\n{}",
        problems.join("\n")
    );
    let web = Placeholders::from([("{sandbox_id}", names.web.clone())]);
    assert_eq!(colleague.send("GET", "/", Some(WEB_PORT), "", &web).await, 404);
    let signed = "?path=/etc/hostname&signature=v1_absent";
    assert_eq!(colleague.send("GET", "/files", None, signed, &names.used).await, 401);
}
