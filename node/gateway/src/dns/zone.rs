//! The records of the zone `sandkeeper.`, and the response to a query.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, NS, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable;

use super::directory::{Locate, Location, LookupError};
use super::rate::RateExceeded;

const ZONE: &str = "sandkeeper";
/// For records and for negative answers, in seconds.
const TTL: u32 = 5;
/// The largest UDP response that is not fragmented on common links.
const UDP_BYTES: u16 = 1_232;

/// How a query arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// The encoded response to an encoded query. `None`: the bytes are not a query, and get no response.
pub(super) async fn respond(bytes: &[u8], transport: Transport, directory: &impl Locate) -> Option<Vec<u8>> {
    let asked = Header::from_bytes(bytes).ok()?.metadata;
    if asked.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(asked.id, asked.op_code);
    response.metadata = Metadata::response_from_request(&asked);
    let Ok(request) = Message::from_vec(bytes) else {
        response.metadata.response_code = ResponseCode::FormErr;
        return response.to_vec().ok();
    };
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_BYTES);
        response.edns = Some(edns);
    }
    response.queries.extend(request.queries.first().cloned());
    response.metadata.response_code = match request.queries.as_slice() {
        _ if request.version() > 0 => ResponseCode::BADVERS,
        _ if asked.op_code != OpCode::Query => ResponseCode::NotImp,
        [query] => answer(query, directory, &mut response).await.unwrap_or_else(|error| {
            if !error.is::<RateExceeded>() {
                tracing::warn!(name = query.name.to_ascii(), %error, "cannot answer a DNS query");
            }
            ResponseCode::ServFail
        }),
        _ => ResponseCode::FormErr,
    };
    let encoded = response.to_vec().ok()?;
    // A truncated response makes the resolver ask again over TCP.
    if transport == Transport::Udp && encoded.len() > request.max_payload().min(UDP_BYTES).into() {
        return response.truncate().to_vec().ok();
    }
    Some(encoded)
}

/// Fills the sections of `response`.
async fn answer(
    query: &Query,
    directory: &impl Locate,
    response: &mut Message,
) -> Result<ResponseCode, LookupError> {
    // From the right: the zone, the namespace, the sandbox, and then the service.
    let labels = query.name.iter().rev().map(|label| String::from_utf8_lossy(label).to_ascii_lowercase());
    let labels: Vec<_> = labels.collect();
    let labels: Vec<_> = labels.iter().map(String::as_str).collect();
    let is_served =
        query.query_class == DNSClass::IN && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    if !is_served {
        return Ok(ResponseCode::Refused);
    }
    let [ZONE, below @ ..] = labels.as_slice() else { return Ok(ResponseCode::Refused) };

    let zone = query.name.trim_to(1);
    let sandbox = query.name.trim_to(3);
    let server = Name::from_ascii("localhost.")?;
    let soa = RData::SOA(SOA::new(
        server.clone(),
        Name::from_ascii("nobody.invalid.")?,
        1,
        3_600,
        600,
        86_400,
        TTL,
    ));
    let mut addresses = Vec::new();
    // `None`: neither the name nor any name below it exists.
    let records = match below {
        [] => Some(vec![soa.clone(), RData::NS(NS(server))]),
        // Namespaces are not listed anywhere, and NXDOMAIN would deny all names in one.
        [namespace] => is_label(namespace).then(Vec::new),
        [namespace, name, service @ ..] if is_label(namespace) && is_label(name) => {
            directory.locate(namespace, name).await?.and_then(|location| {
                addresses = location.addresses.iter().copied().map(address_record).collect();
                sandbox_records(&sandbox, &location, service)
            })
        }
        _ => None,
    };

    let record = |name: &Name, data| Record::from_rdata(name.clone(), TTL, data);
    let code = if records.is_some() { ResponseCode::NoError } else { ResponseCode::NXDomain };
    let is_wanted = |data: &RData| [data.record_type(), RecordType::ANY].contains(&query.query_type);
    let wanted = records.into_iter().flatten().filter(is_wanted);
    response.metadata.authoritative = true;
    response.answers = wanted.map(|data| record(&query.name, data)).collect();
    if response.answers.is_empty() {
        response.authorities.push(record(&zone, soa));
    } else if query.query_type == RecordType::SRV {
        response.additionals = addresses.into_iter().map(|data| record(&sandbox, data)).collect();
    }
    Ok(code)
}

/// The records of a sandbox's name, or of `_PORT._tcp` below it. `service` is in reverse order.
fn sandbox_records(sandbox: &Name, location: &Location, service: &[&str]) -> Option<Vec<RData>> {
    let srv = |host_port: &u16| RData::SRV(SRV::new(0, 0, *host_port, sandbox.clone()));
    match service {
        [] => {
            let addresses = location.addresses.iter().copied().map(address_record);
            Some(addresses.chain(location.ports.values().map(srv)).collect())
        }
        ["_tcp"] => (!location.ports.is_empty()).then(Vec::new),
        ["_tcp", label] => {
            let published = location.ports.iter().find(|(port, _)| format!("_{port}") == *label);
            published.map(|(_, host_port)| vec![srv(host_port)])
        }
        _ => None,
    }
}

fn address_record(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}

/// Whether a sandbox or a namespace could have this name.
fn is_label(label: &str) -> bool {
    label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    struct Fixed;

    impl Locate for Fixed {
        async fn locate(&self, namespace: &str, name: &str) -> Result<Option<Location>, LookupError> {
            let addresses = ["192.0.2.1", "2001:db8::1"].map(|address| address.parse().unwrap()).into();
            Ok(match (namespace, name) {
                ("team", "web") => Some(Location { addresses, ports: [(80, 20_000), (81, 20_001)].into() }),
                ("team", "many") => {
                    Some(Location { addresses, ports: (1..=16).map(|port| (port, port)).collect() })
                }
                ("team", "stopped") => Some(Location::default()),
                ("down", _) => return Err("no cluster".into()),
                _ => None,
            })
        }
    }

    fn query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message.to_vec().unwrap()
    }

    fn response(query: &[u8], transport: Transport) -> Option<Message> {
        let bytes = respond(query, transport, &Fixed).now_or_never().unwrap()?;
        Some(Message::from_vec(&bytes).unwrap())
    }

    #[test]
    fn a_missing_name_differs_from_a_name_without_records() {
        use RecordType::{A, AAAA, AXFR, SOA, SRV, TXT};
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        let cases: [(_, _, _, &[&str]); 15] = [
            ("WEB.Team.SandKeeper.", A, NoError, &["192.0.2.1"]),
            ("web.team.sandkeeper.", AAAA, NoError, &["2001:db8::1"]),
            ("_81._tcp.web.team.sandkeeper.", SRV, NoError, &["0 0 20001 web.team.sandkeeper."]),
            ("sandkeeper.", SOA, NoError, &["localhost. nobody.invalid. 1 3600 600 86400 5"]),
            ("web.team.sandkeeper.", TXT, NoError, &[]),
            ("stopped.team.sandkeeper.", A, NoError, &[]),
            ("team.sandkeeper.", A, NoError, &[]),
            ("_tcp.web.team.sandkeeper.", SRV, NoError, &[]),
            ("_82._tcp.web.team.sandkeeper.", SRV, NXDomain, &[]),
            ("www.web.team.sandkeeper.", A, NXDomain, &[]),
            ("missing.team.sandkeeper.", A, NXDomain, &[]),
            ("_x.down.sandkeeper.", A, NXDomain, &[]),
            ("web.down.sandkeeper.", A, ServFail, &[]),
            ("example.com.", A, Refused, &[]),
            ("sandkeeper.", AXFR, Refused, &[]),
        ];
        for (name, kind, code, answers) in cases {
            let response = response(&query(name, kind), Transport::Udp).unwrap();
            let found: Vec<_> = response.answers.iter().map(|record| record.data.to_string()).collect();
            assert_eq!(response.metadata.response_code, code, "{name}");
            assert_eq!(found, answers, "{name}");
            assert_eq!(response.queries[0].name.to_ascii(), name, "the question keeps its case");
            let is_authoritative = matches!(code, NoError | NXDomain);
            assert_eq!(response.metadata.authoritative, is_authoritative, "{name}");
            assert_eq!(
                response.authorities.len(),
                usize::from(is_authoritative && answers.is_empty()),
                "{name}"
            );
        }
    }

    #[test]
    fn a_large_response_needs_tcp() {
        let query = query("many.team.sandkeeper.", RecordType::SRV);
        assert!(response(&query, Transport::Udp).unwrap().metadata.truncation);
        let whole = response(&query, Transport::Tcp).unwrap();
        assert_eq!((whole.metadata.truncation, whole.answers.len(), whole.additionals.len()), (false, 16, 2));
    }

    #[test]
    fn a_damaged_query_gets_an_error_and_a_response_gets_nothing() {
        let query = query("web.team.sandkeeper.", RecordType::A);
        let damaged = response(&query[..16], Transport::Udp).unwrap();
        assert_eq!(damaged.metadata.response_code, ResponseCode::FormErr);
        assert!(response(&damaged.to_vec().unwrap(), Transport::Udp).is_none());
    }

    #[test]
    fn fuzz_dns_queries() {
        let samples = vec![query("_80._tcp.web.team.sandkeeper.", RecordType::SRV)];
        test_fuzz::fuzz!("dns queries", samples, |bytes: &[u8]| {
            respond(bytes, Transport::Udp, &Fixed).now_or_never().unwrap().is_some()
        });
    }
}
