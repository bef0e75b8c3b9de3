//! Answers a sandbox's DNS queries. Only the name and the type of an allowed query go further.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use hickory_resolver::proto::op::{Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, RData, Record, RecordType};
use sandkeeper_proto::v1::EgressProtocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::dial::{Dialer, PLACEHOLDERS, addresses, lookup_failure};
use crate::log::Stopped;
use crate::name::Name;
use crate::sandbox::{Sandbox, Socket};

/// A larger query is ignored.
pub(crate) const MAX_QUERY_BYTES: usize = 1_232;
/// The most addresses in an answer, which then fits in 512 bytes.
const MAX_ADDRESSES: usize = 12;
/// The lifetime of addresses in the sandbox's caches, in seconds. It is short, because rules change.
const TTL: u32 = 10;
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
    let asked = request.metadata;
    if asked.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(asked.id, asked.op_code);
    response.metadata = Metadata::response_from_request(&asked);
    response.metadata.recursion_available = true;
    let answered = match request.queries.as_slice() {
        [query] if asked.op_code == OpCode::Query && query.query_class == DNSClass::IN => {
            response.queries.push(query.clone());
            answer(dialer, sandbox, query).await
        }
        _ => Err(ResponseCode::NotImp),
    };
    match answered {
        Ok(records) => response.answers = records,
        Err(code) => response.metadata.response_code = code,
    }
    let encoded = response.to_vec().ok()?;
    if is_udp && encoded.len() > usize::from(request.max_payload()) {
        return response.truncate().to_vec().ok();
    }
    Some(encoded)
}

async fn answer(dialer: &Dialer, sandbox: &Sandbox, query: &Query) -> Result<Vec<Record>, ResponseCode> {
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
        RecordType::AAAA | RecordType::HTTPS | RecordType::SVCB => return Ok(Vec::new()),
        RecordType::ANY | RecordType::AXFR | RecordType::IXFR => return Err(ResponseCode::NotImp),
        _ => {}
    }
    let found = match dialer.look_up(&name, kind).await {
        Ok(found) if kind != RecordType::A => {
            sandbox.record(EgressProtocol::Dns, name.to_string(), 0, Ok(""));
            return Ok(found.answers().to_vec());
        }
        Ok(found) => addresses(&found).take(MAX_ADDRESSES).collect(),
        Err(_) if kind == RecordType::A && dialer.has_upstream() => vec![placeholder(&name)],
        Err(error) if error.is_no_records_found() && !error.is_nx_domain() => Vec::new(),
        Err(error) => {
            let code = if error.is_nx_domain() { ResponseCode::NXDomain } else { ResponseCode::ServFail };
            return Err(stop(name.to_string(), lookup_failure(&error), code));
        }
    };
    sandbox.record(EgressProtocol::Dns, name.to_string(), 0, Ok(""));
    let record = |address: Ipv4Addr| {
        sandbox.remember(address, &name);
        Record::from_rdata(query.name.clone(), TTL, RData::A(address.into()))
    };
    Ok(found.into_iter().map(record).collect())
}

fn placeholder(name: &Name) -> Ipv4Addr {
    let mut hasher = DefaultHasher::new();
    name.as_str().hash(&mut hasher);
    PLACEHOLDERS.network() | (PLACEHOLDERS.hostmask() & Ipv4Addr::from_bits(hasher.finish() as u32))
}

/// Answers the queries of a TCP connection, one at a time.
pub(crate) async fn serve(dialer: &Dialer, sandbox: &Sandbox, mut socket: Socket) -> io::Result<()> {
    let mut buffer = [0; MAX_QUERY_BYTES];
    loop {
        let length = timeout(IDLE_TIMEOUT, socket.read_u16()).await??;
        let query = buffer.get_mut(..length.into()).ok_or(io::ErrorKind::InvalidData)?;
        timeout(IDLE_TIMEOUT, socket.read_exact(query)).await??;
        let response = respond(dialer, sandbox, query, false).await.ok_or(io::ErrorKind::InvalidData)?;
        let framed = [&(response.len() as u16).to_be_bytes()[..], &response].concat();
        timeout(IDLE_TIMEOUT, socket.write_all(&framed)).await??;
    }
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
