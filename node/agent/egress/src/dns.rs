//! Answers a sandbox's DNS queries. Only the name and the type of an allowed query go further.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, RData, Record, RecordType};
use sandkeeper_proto::v1::EgressProtocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::dial::{Dialer, MAX_ADDRESSES, PLACEHOLDERS, lookup_failure};
use crate::log::Stopped;
use crate::sandbox::{Sandbox, Socket};
use sandkeeper_egress_rules::Name;

/// A larger query is ignored, and a larger response over UDP is truncated.
pub(crate) const MAX_QUERY_BYTES: usize = 1_232;
/// The longest lifetime of records in the sandbox's caches, in seconds. It is short, because sandboxes move.
const MAX_TTL: u32 = 10;
/// How long a TCP connection may take to send a query.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The response to a message. `None`: it is not a query.
pub(crate) async fn respond(
    dialer: &Dialer,
    sandbox: &Sandbox,
    bytes: &[u8],
    is_udp: bool,
) -> Option<Vec<u8>> {
    let request = Message::from_vec(bytes).ok()?;
    let header = request.metadata;
    if header.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(header.id, header.op_code);
    response.metadata = Metadata::response_from_request(&header);
    response.metadata.recursion_available = true;
    if request.edns.is_some() {
        response.edns.insert(Edns::new()).set_max_payload(MAX_QUERY_BYTES as u16);
    }
    let result = match request.queries.as_slice() {
        [query] if header.op_code == OpCode::Query && query.query_class == DNSClass::IN => {
            response.queries.push(query.clone());
            add_records(dialer, sandbox, query, &mut response).await
        }
        _ => Err(ResponseCode::NotImp),
    };
    response.metadata.response_code = result.err().unwrap_or(ResponseCode::NoError);
    // An alias must not outlive its address, or a client would ask for its target, which no rule may allow.
    let ttl =
        response.answers.iter().chain(&response.authorities).fold(MAX_TTL, |ttl, record| ttl.min(record.ttl));
    for record in response.answers.iter_mut().chain(&mut response.authorities) {
        record.ttl = ttl;
    }
    let limit = if is_udp { usize::from(request.max_payload()).min(MAX_QUERY_BYTES) } else { usize::MAX };
    loop {
        let encoded = response.to_vec().ok()?;
        if encoded.len() <= limit {
            return Some(encoded);
        }
        // Some records stay, for clients that do not repeat a query over TCP.
        response.metadata.truncation = true;
        response.authorities.clear();
        response.answers.truncate(response.answers.len() * limit / encoded.len());
    }
}

/// Adds the records to `response`.
async fn add_records(
    dialer: &Dialer,
    sandbox: &Sandbox,
    query: &Query,
    response: &mut Message,
) -> Result<(), ResponseCode> {
    let stop = |host: String, stopped: Stopped, code| {
        sandbox.record(EgressProtocol::Dns, host, 0, Err(&stopped));
        code
    };
    // This escapes dots and other special bytes inside labels, and a name has no escapes.
    let text = query.name.to_ascii();
    let name: Name = text.parse().map_err(|problem| {
        stop(format!("{text:.253}"), Stopped::Refused(format!("the name {problem}")), ResponseCode::NXDomain)
    })?;
    let checked = dialer.check_lookup(&sandbox.policy(), &name);
    checked.map_err(|refusal| stop(name.to_string(), refusal, ResponseCode::NXDomain))?;
    let kind = query.query_type;
    match kind {
        // Sandboxes have no IPv6, and service bindings would offer them QUIC and an encrypted server name.
        RecordType::AAAA | RecordType::HTTPS | RecordType::SVCB if dialer.has_upstream() => return Ok(()),
        RecordType::AAAA | RecordType::HTTPS | RecordType::SVCB => {
            let found = dialer.look_up(&name, RecordType::A).await;
            return found.map(drop).or_else(|error| negative_answer(&error, response));
        }
        RecordType::ANY | RecordType::AXFR | RecordType::IXFR => return Err(ResponseCode::NotImp),
        _ => {}
    }
    match dialer.look_up(&name, kind).await {
        Ok(found) => response.answers = found.answers().iter().take(MAX_ADDRESSES).cloned().collect(),
        Err(_) if kind == RecordType::A && dialer.has_upstream() => {
            let address = RData::A(placeholder(&name).into());
            response.answers.push(Record::from_rdata(query.name.clone(), MAX_TTL, address));
        }
        Err(error) => {
            negative_answer(&error, response)
                .map_err(|code| stop(name.to_string(), lookup_failure(&error), code))?;
        }
    }
    sandbox.record(EgressProtocol::Dns, name.to_string(), 0, Ok(""));
    for record in &mut response.answers {
        // This restores the case of the query.
        if record.name == query.name {
            record.name.clone_from(&query.name);
        }
        if kind == RecordType::A
            && let RData::A(address) = &record.data
        {
            sandbox.remember(address.0, &name);
        }
    }
    Ok(())
}

/// Passes on the name server's response without records. `Ok`: the name has only records of other types.
fn negative_answer(error: &NetError, response: &mut Message) -> Result<(), ResponseCode> {
    match error {
        NetError::Dns(DnsError::NoRecordsFound(none)) => {
            response.authorities.extend(none.soa.clone().map(|soa| soa.into_record_of_rdata()));
            if error.is_nx_domain() { Err(ResponseCode::NXDomain) } else { Ok(()) }
        }
        NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused)) => Err(ResponseCode::Refused),
        _ => Err(ResponseCode::ServFail),
    }
}

fn placeholder(name: &Name) -> Ipv4Addr {
    let mut hasher = DefaultHasher::new();
    name.as_str().hash(&mut hasher);
    PLACEHOLDERS.network() | (PLACEHOLDERS.hostmask() & Ipv4Addr::from_bits(hasher.finish() as u32))
}

/// Answers the queries of a TCP connection, one at a time.
pub(crate) async fn serve(dialer: &Dialer, sandbox: &Sandbox, mut socket: Socket) -> io::Result<()> {
    let mut buffer = [0; MAX_QUERY_BYTES];
    while let Ok(Ok(length)) = timeout(IDLE_TIMEOUT, socket.read_u16()).await {
        let query = buffer.get_mut(..length.into()).ok_or(io::ErrorKind::InvalidData)?;
        timeout(IDLE_TIMEOUT, socket.read_exact(query)).await??;
        let response = respond(dialer, sandbox, query, false).await.ok_or(io::ErrorKind::InvalidData)?;
        let framed = [&(response.len() as u16).to_be_bytes()[..], &response].concat();
        timeout(IDLE_TIMEOUT, socket.write_all(&framed)).await??;
    }
    socket.shutdown().await
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;

    use super::*;
    use crate::log::Log;
    use crate::policy::Policy;

    /// It has no name server, so it sends nothing.
    fn dialer() -> Dialer {
        Dialer::new(&[], PLACEHOLDERS, Vec::new(), None).unwrap()
    }

    #[tokio::test]
    async fn every_valid_name_reaches_the_resolver() {
        let dialer = dialer();
        let failure = async |name: &str| {
            dialer.look_up(&name.parse().unwrap(), RecordType::A).await.unwrap_err().to_string()
        };
        for name in ["my_bucket.a.test", "_srv.a.test", "r3---sn.a.test", "a-.a.test", "xn--a.test"] {
            assert_eq!(failure(name).await, failure("a.test").await, "{name}");
        }
    }

    #[test]
    fn fuzz_egress_queries() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let egress = Some(v1::Egress { allow: vec!["*.a.test".into()] });
        let plan =
            v1::EgressPlan { own: Some(v1::EgressRules { egress, deny: Vec::new() }), ..Default::default() };
        let sandbox = Sandbox::new(Policy::new(&plan).unwrap().into(), Log::default(), |_, _| {});
        let dialer = dialer();
        let samples = [RecordType::A, RecordType::AAAA, RecordType::TXT].map(|kind| {
            let mut message = Message::new(7, MessageType::Query, OpCode::Query);
            message.queries.push(Query::query("www.a.test.".parse().unwrap(), kind));
            message.to_vec().unwrap()
        });
        test_fuzz::fuzz!("DNS queries of sandboxes", samples, |bytes: &[u8]| {
            let Some(response) = runtime.block_on(respond(&dialer, &sandbox, bytes, true)) else {
                return false;
            };
            assert_eq!(response[..2], bytes[..2]);
            let response = Message::from_vec(&response).unwrap();
            if ![ResponseCode::NXDomain, ResponseCode::NotImp].contains(&response.metadata.response_code) {
                assert_eq!(response.queries[0].name.trim_to(2).to_lowercase().to_ascii(), "a.test.");
            }
            true
        });
    }
}
