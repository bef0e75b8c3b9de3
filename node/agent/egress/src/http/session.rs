//! Decides what becomes of each frame of an HTTP/2 connection. Pure.
//!
//! Both peers see the same stream ids, and control each other's flow, so the proxy buffers no bodies. It decodes only the
//! sandbox's header blocks. It encodes them again without a dynamic table, so that their size reveals nothing about a
//! secret. The server never learns of a rejected request: the proxy responds, discards the body, and corrects both
//! connection windows.

use std::collections::HashMap;

use compcol::hpack::{DEFAULT_TABLE_SIZE, HeaderField, HpackDecoder, HpackEncoder};

use super::fields::{Fields, MAX_HEAD_BYTES, TOO_LARGE, is, is_path, is_token};
use super::forwarder::Rejection;
use super::frame::{BAD_FRAME, Frame, LOW_31_BITS, MAX_PAYLOAD_BYTES, code, flag, kind, setting};

const MAX_STREAMS: usize = 1_000;
const PRIORITY_BYTES: usize = 5;
const WRONG_LENGTH: &str = "the body does not have the request's Content-Length";
const PSEUDO_HEADERS: [&str; 5] = [":method", ":scheme", ":authority", ":path", ":protocol"];
const HTTP1_HEADERS: [&str; 5] =
    ["connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"];

/// Applies the rules to requests, and logs their outcomes.
pub(super) trait Gate {
    /// Checks and completes a well-formed request.
    fn admit(&self, fields: &mut Fields) -> Result<(), Rejection>;
    fn restrict_trailers(&self, trailers: &mut Fields);
    fn malformed(&self, reason: &str) -> Rejection;
    fn fail(&self, reason: &str);
}

/// The frames to send as a result of one frame from the sandbox.
#[derive(Default)]
pub(super) struct Output {
    pub to_server: Vec<Frame>,
    pub to_sandbox: Vec<Frame>,
}

/// A request that the server has been sent.
struct Stream {
    /// What remains of its `Content-Length`.
    unsent: Option<u64>,
    is_sending: bool,
    is_receiving: bool,
}

pub(super) struct Session<G> {
    gate: G,
    decoder: HpackDecoder,
    encoder: HpackEncoder,
    /// A HEADERS frame without its padding, and with its CONTINUATION frames so far.
    block: Option<Frame>,
    streams: HashMap<u32, Stream>,
    pub last_stream: u32,
    /// The last stream that the server will process.
    last_accepted: u32,
    /// The bytes of the sandbox's window that rejections have used. The server must not be credited with them.
    debt: u32,
    /// The size of the sandbox's dynamic table, if it has lowered that.
    small_table: Option<usize>,
    has_server_settings: bool,
}

impl<G: Gate> Session<G> {
    pub(super) fn new(gate: G) -> Self {
        Self {
            gate,
            decoder: HpackDecoder::with_limits(DEFAULT_TABLE_SIZE, MAX_HEAD_BYTES),
            encoder: HpackEncoder::with_max_table_size(0),
            block: None,
            streams: HashMap::new(),
            last_stream: 0,
            last_accepted: LOW_31_BITS,
            debt: 0,
            small_table: None,
            has_server_settings: false,
        }
    }

    /// Forgets all requests, and returns whether the server owed a response.
    pub(super) fn abandon(&mut self) -> bool {
        self.streams.drain().any(|(id, stream)| stream.is_receiving && id <= self.last_accepted)
    }

    /// Notes a frame that goes on to the sandbox. An error ends the connection.
    pub(super) fn on_server_frame(&mut self, frame: &mut Frame) -> Result<(), &'static str> {
        match frame.kind {
            kind::DATA | kind::HEADERS if frame.has(flag::END_STREAM) => {
                if let Some(stream) = self.streams.get_mut(&frame.stream) {
                    stream.is_receiving = false;
                    if !stream.is_sending {
                        self.streams.remove(&frame.stream);
                    }
                }
            }
            kind::RST_STREAM => {
                let code = frame.first_word()?;
                let reset = self.streams.remove(&frame.stream);
                if reset.is_some_and(|stream| stream.is_receiving) {
                    self.gate.fail(&format!("the server reset the request with HTTP/2 error {code}"));
                }
            }
            kind::SETTINGS if !frame.has(flag::ACK) => {
                if !self.has_server_settings {
                    self.has_server_settings = true;
                    frame.default_setting(setting::MAX_CONCURRENT_STREAMS, MAX_STREAMS);
                }
                frame.limit_setting(setting::MAX_CONCURRENT_STREAMS, MAX_STREAMS);
                frame.limit_setting(setting::HEADER_TABLE_SIZE, DEFAULT_TABLE_SIZE);
                frame.limit_setting(setting::MAX_FRAME_SIZE, MAX_PAYLOAD_BYTES);
                // The data of such a tunnel would go unchecked. Clients open WebSockets with HTTP/1.1 instead.
                frame.limit_setting(setting::ENABLE_CONNECT_PROTOCOL, 0);
            }
            kind::GOAWAY => self.last_accepted = frame.first_word()? & LOW_31_BITS,
            kind::PUSH_PROMISE => return Err("it pushed a response, although that is disabled"),
            _ => {}
        }
        Ok(())
    }

    /// An error ends the connection.
    pub(super) fn on_sandbox_frame(&mut self, mut frame: Frame) -> Result<Output, &'static str> {
        let mut output = Output::default();
        if let Some(mut block) = self.block.take() {
            if (frame.kind, frame.stream) != (kind::CONTINUATION, block.stream) {
                return Err(BAD_FRAME);
            }
            block.payload.append(&mut frame.payload);
            block.flags |= frame.flags & flag::END_HEADERS;
            frame = block;
        }
        let id = frame.stream;
        let is_known = self.streams.contains_key(&frame.stream);
        let passes = match frame.kind {
            kind::HEADERS => return self.on_headers(frame),
            kind::DATA => {
                let passes = if is_known {
                    self.count_body(&frame, frame.content()?.len(), &mut output)
                } else {
                    false
                };
                // The server never sees discarded data, so the proxy returns its credit to the sandbox.
                if !passes && !frame.payload.is_empty() {
                    let credit =
                        |id| Frame::from_words(kind::WINDOW_UPDATE, id, &[frame.payload.len() as u32]);
                    output.to_sandbox.push(credit(0));
                    output.to_sandbox.extend((!is_known && !frame.has(flag::END_STREAM)).then(|| credit(id)));
                }
                passes
            }
            kind::RST_STREAM => self.streams.remove(&id).is_some(),
            kind::WINDOW_UPDATE if id == 0 => {
                let increment = frame.first_word()? & LOW_31_BITS;
                let repaid = increment.min(self.debt);
                self.debt -= repaid;
                frame = Frame::from_words(kind::WINDOW_UPDATE, 0, &[increment - repaid]);
                increment > repaid
            }
            kind::WINDOW_UPDATE => is_known,
            kind::SETTINGS if !frame.has(flag::ACK) => {
                // A server copies headers of a request, and so secrets, into the requests that it pushes.
                frame.default_setting(setting::ENABLE_PUSH, 0);
                frame.limit_setting(setting::ENABLE_PUSH, 0);
                frame.limit_setting(setting::MAX_FRAME_SIZE, MAX_PAYLOAD_BYTES);
                if let Some(size) = frame.setting(setting::HEADER_TABLE_SIZE) {
                    self.small_table = Some(size as usize).filter(|size| *size < DEFAULT_TABLE_SIZE);
                }
                true
            }
            kind::SETTINGS | kind::PRIORITY | kind::PING | kind::GOAWAY | kind::PRIORITY_UPDATE => true,
            kind::CONTINUATION | kind::PUSH_PROMISE => return Err(BAD_FRAME),
            // An unknown extension could carry unchecked requests.
            _ => false,
        };
        if passes {
            if !frame.has_valid_length() {
                return Err(BAD_FRAME);
            }
            output.to_server.push(frame);
        }
        Ok(output)
    }

    fn on_headers(&mut self, mut frame: Frame) -> Result<Output, &'static str> {
        let id = frame.stream;
        let mut output = Output::default();
        if frame.has(flag::PADDED) {
            frame.payload = frame.content()?.to_vec();
            frame.flags &= !flag::PADDED;
        }
        if frame.payload.len() > MAX_HEAD_BYTES {
            return Err(TOO_LARGE);
        }
        if frame.is_continued() {
            self.block = Some(frame);
            return Ok(output);
        }
        let start = if frame.has(flag::PRIORITY) { PRIORITY_BYTES } else { 0 };
        // A client's streams have odd ids.
        let (priority, block) =
            frame.payload.split_at_checked(start).filter(|_| id % 2 == 1).ok_or(BAD_FRAME)?;
        let explain =
            |error| if matches!(error, compcol::Error::OutputLimitExceeded) { TOO_LARGE } else { BAD_FRAME };
        // Every block is decoded, even that of a refused stream, because it changes the decoder's table.
        let mut fields = Fields(self.decoder.decode(block).map_err(explain)?);
        if id > self.last_stream {
            self.last_stream = id;
            if self.streams.len() == MAX_STREAMS {
                output.to_sandbox.push(Frame::from_words(kind::RST_STREAM, id, &[code::REFUSED_STREAM]));
            } else if let Err(rejection) = self.open(&frame, &mut fields) {
                output.to_sandbox = self.reject(id, rejection, fields.get(":method") == Some(b"HEAD"));
            }
        } else {
            // A later block of a stream holds its trailers.
            check_fields(&fields, &[])?;
            if !frame.has(flag::END_STREAM) {
                return Err(BAD_FRAME);
            }
            self.gate.restrict_trailers(&mut fields);
        }
        let passes = self.count_body(&frame, 0, &mut output);
        if passes {
            let payload = [priority, &self.encoder.encode(&fields.0)].concat();
            output.to_server =
                Frame::from_header_block(id, frame.flags & (flag::END_STREAM | flag::PRIORITY), &payload);
        }
        Ok(output)
    }

    fn open(&mut self, frame: &Frame, fields: &mut Fields) -> Result<(), Rejection> {
        let unsent = check_request(fields, frame.has(flag::END_STREAM))
            .map_err(|reason| self.gate.malformed(reason))?;
        self.gate.admit(fields)?;
        self.streams.insert(frame.stream, Stream { unsent, is_sending: true, is_receiving: true });
        Ok(())
    }

    /// Counts `length` bytes of a request's body, and returns whether their frame passes. A wrong `Content-Length`
    /// resets the stream, since it would smuggle a request past a server that translates to HTTP/1.
    fn count_body(&mut self, frame: &Frame, length: usize, output: &mut Output) -> bool {
        let Some(mut stream) = self.streams.remove(&frame.stream) else { return false };
        let length = length as u64;
        let ends = frame.has(flag::END_STREAM);
        if !stream.is_sending
            || stream.unsent.is_some_and(|unsent| length > unsent || (ends && length < unsent))
        {
            let reset = || Frame::from_words(kind::RST_STREAM, frame.stream, &[code::PROTOCOL_ERROR]);
            output.to_server.push(reset());
            // After a complete response, this is how curl stops an upload.
            if stream.is_receiving {
                self.gate.malformed(WRONG_LENGTH);
                output.to_sandbox.push(reset());
            }
            return false;
        }
        stream.unsent = stream.unsent.map(|unsent| unsent - length);
        stream.is_sending = !ends;
        if stream.is_sending || stream.is_receiving {
            self.streams.insert(frame.stream, stream);
        }
        true
    }

    fn reject(&mut self, id: u32, Rejection { status, text }: Rejection, is_head: bool) -> Vec<Frame> {
        // Fields that are never indexed leave the table that the sandbox shares with the server as it is.
        let fields = [(":status", status.as_str()), ("content-type", "text/plain")]
            .map(|(name, value)| HeaderField::sensitive(name.as_bytes(), value.as_bytes()));
        let block = self
            .small_table
            .map_or_else(HpackEncoder::new, HpackEncoder::with_max_table_size)
            .encode(&fields);
        let payload = if is_head { Vec::new() } else { text.into_bytes() };
        self.debt = self.debt.saturating_add(payload.len() as u32);
        let mut frames = Frame::from_header_block(id, 0, &block);
        frames.push(Frame { kind: kind::DATA, flags: flag::END_STREAM, stream: id, payload });
        frames
    }
}

/// Returns the `Content-Length` of a well-formed request.
fn check_request(fields: &Fields, ends: bool) -> Result<Option<u64>, &'static str> {
    check_fields(fields, &PSEUDO_HEADERS)?;
    let method = fields.get(":method").unwrap_or_default();
    let has_target =
        matches!(fields.get(":scheme"), Some(b"https" | b"http")) && fields.get(":path").is_some_and(is_path);
    // The gate refuses CONNECT.
    let is_valid =
        method == b"CONNECT" || (is_token(method) && has_target && fields.get(":protocol").is_none());
    if !is_valid {
        return Err("the method or the target is not valid");
    }
    let length = fields.length()?;
    if fields.items("content-length").count() > 1 || (ends && length > Some(0)) {
        return Err(WRONG_LENGTH);
    }
    Ok(length)
}

/// Each of the `pseudo` headers may occur once, before all others.
fn check_fields(fields: &Fields, pseudo: &[&str]) -> Result<(), &'static str> {
    fields.check()?;
    let (first, rest) = fields.0.split_at(pseudo.iter().filter(|name| fields.get(name).is_some()).count());
    let is_regular = |field: &HeaderField| {
        !field.name.starts_with(b":") && !HTTP1_HEADERS.iter().any(|name| is(&field.name, name))
    };
    let is_lower = |field: &HeaderField| !field.name.iter().any(u8::is_ascii_uppercase);
    let is_valid = rest.iter().all(is_regular) && first.iter().chain(rest).all(is_lower);
    is_valid.then_some(()).ok_or("a header is not valid in HTTP/2")
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;

    const REQUEST: &str = ":method=POST :scheme=https :authority=a.test :path=/";

    struct OneHost;

    impl Gate for OneHost {
        fn admit(&self, fields: &mut Fields) -> Result<(), Rejection> {
            let is_allowed =
                fields.get(":method") != Some(b"CONNECT") && fields.get(":authority") == Some(b"a.test");
            is_allowed.then_some(()).ok_or_else(|| self.malformed("no"))
        }

        fn restrict_trailers(&self, _: &mut Fields) {}
        fn malformed(&self, reason: &str) -> Rejection {
            Rejection { status: StatusCode::BAD_REQUEST, text: reason.to_owned() }
        }

        fn fail(&self, _: &str) {}
    }

    fn headers(id: u32, flags: u8, text: &str) -> Frame {
        let pairs = text.split(' ').map(|pair| pair.split_once('=').unwrap());
        let fields: Vec<_> =
            pairs.map(|(name, value)| HeaderField::new(name.as_bytes(), value.as_bytes())).collect();
        Frame::from_header_block(id, flags, &HpackEncoder::new().encode(&fields)).remove(0)
    }

    fn data(flags: u8, length: usize) -> Frame {
        Frame { kind: kind::DATA, flags, stream: 1, payload: vec![0; length] }
    }

    /// The kinds of the frames that the server gets.
    fn passed(frames: impl IntoIterator<Item = Frame>) -> Vec<u8> {
        let mut session = Session::new(OneHost);
        let outputs = frames.into_iter().map_while(|frame| session.on_sandbox_frame(frame).ok());
        outputs.flat_map(|output| output.to_server).map(|frame| frame.kind).collect()
    }

    #[test]
    fn ambiguous_requests_do_not_reach_the_server() {
        assert_eq!(passed([headers(1, flag::END_STREAM, REQUEST)]), [kind::HEADERS]);
        for more in [
            ":authority=b.test",
            ":x=y",
            "a=b\r\nhost:b.test",
            "a:b=c",
            "A=b",
            "transfer-encoding=chunked",
            "content-length=1",
            ":protocol=x",
        ] {
            assert!(
                passed([headers(1, flag::END_STREAM, &format!("{REQUEST} {more}"))]).is_empty(),
                "{more:?}"
            );
        }
        for (old, new) in
            [("=/", "=http://b.test/"), ("https", "http://b.test/?"), ("POST", "CONNECT :protocol=websocket")]
        {
            assert!(passed([headers(1, 0, &REQUEST.replace(old, new))]).is_empty(), "{new:?}");
        }
        assert_eq!(passed([headers(1, 0, REQUEST), headers(1, flag::END_STREAM, REQUEST)]), [kind::HEADERS]);
    }

    #[test]
    fn a_body_must_have_its_length() {
        let start = || headers(1, 0, &format!("{REQUEST} content-length=2"));
        assert_eq!(passed([start(), data(flag::END_STREAM, 2)]), [kind::HEADERS, kind::DATA]);
        for wrong in [data(0, 3), data(flag::END_STREAM, 1), headers(1, flag::END_STREAM, "a=b")] {
            assert_eq!(passed([start(), wrong]), [kind::HEADERS, kind::RST_STREAM]);
        }
    }

    #[test]
    fn a_rejection_leaves_both_windows_right() {
        let mut session = Session::new(OneHost);
        let mut send = |frame| session.on_sandbox_frame(frame).unwrap();
        assert_eq!(send(headers(1, 0, &REQUEST.replace("a.test", "b.test"))).to_sandbox[1].payload, b"no");
        let Output { to_server, to_sandbox } = send(data(0, 7));
        assert_eq!((to_server.len(), to_sandbox[0].stream, to_sandbox[0].first_word()), (0, 0, Ok(7)));
        for expected in [8, 10] {
            assert_eq!(
                send(Frame::from_words(kind::WINDOW_UPDATE, 0, &[10])).to_server[0].first_word(),
                Ok(expected)
            );
        }
    }

    #[test]
    fn streams_and_header_blocks_are_bounded() {
        assert_eq!(
            passed((0..=MAX_STREAMS as u32).map(|n| headers(2 * n + 1, 0, REQUEST))).len(),
            MAX_STREAMS
        );
        let mut session = Session::new(OneHost);
        let mut frames = Frame::from_header_block(1, 0, &vec![0; 2 * MAX_HEAD_BYTES]).into_iter();
        assert_eq!(frames.find_map(|frame| session.on_sandbox_frame(frame).err()), Some(TOO_LARGE));
    }

    #[test]
    fn fuzz_request_frames() {
        // A frame is four bytes (length, kind, flags and stream) and its payload.
        let frames = [
            headers(1, 0, REQUEST),
            data(flag::PADDED, 2),
            headers(1, flag::END_STREAM, "a=b"),
            headers(3, 0, REQUEST),
        ];
        let pack =
            |f: Frame| [vec![f.payload.len() as u8, f.kind, f.flags, f.stream as u8], f.payload].concat();
        let samples = [frames.map(pack).concat()];
        test_fuzz::fuzz!("HTTP/2 frames of requests", samples, |bytes: &[u8]| {
            let mut session = Session::new(OneHost);
            let mut server = HpackDecoder::default();
            let mut bytes = bytes;
            let mut last = 0;
            while let Some((&[length, kind, flags, stream], rest)) = bytes.split_first_chunk()
                && let Some((payload, rest)) = rest.split_at_checked(length.into())
                && let Ok(output) = session.on_sandbox_frame(Frame {
                    kind,
                    flags,
                    stream: stream.into(),
                    payload: payload.to_vec(),
                })
            {
                for frame in output
                    .to_server
                    .iter()
                    .filter(|frame| frame.kind == kind::HEADERS && !frame.is_continued())
                {
                    let start = if frame.has(flag::PRIORITY) { PRIORITY_BYTES } else { 0 };
                    let fields = Fields(server.decode(&frame.payload[start..]).unwrap());
                    assert!(fields.values(":authority").eq((frame.stream > last).then_some(&b"a.test"[..])));
                    last = last.max(frame.stream);
                }
                bytes = rest;
            }
            last > 0
        });
    }
}
