//! Follows one direction of an HTTP/1.1 connection, without affecting it. At anything unexpected, it stops for good.

const MAX_HEAD_BYTES: usize = 16 << 10;

pub(super) enum Part<'a> {
    /// The request line or the status line.
    Head(&'a str),
    Body(&'a [u8]),
    End,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Head,
    /// This many bytes of the body, or of a chunk, are left.
    Data {
        left: u64,
        is_chunk: bool,
    },
    ChunkSize,
    Trailers,
    Lost,
}

#[derive(Default)]
pub(super) struct Messages {
    state: State,
    /// The incomplete head or line.
    text: Vec<u8>,
}

impl Messages {
    pub(super) fn feed(&mut self, mut data: &[u8], found: &mut dyn FnMut(Part<'_>)) {
        while !data.is_empty() && self.state != State::Lost {
            let taken;
            if let State::Data { left, is_chunk } = self.state {
                (taken, data) = data.split_at(left.min(data.len() as u64) as usize);
                found(Part::Body(taken));
                self.state = State::Data { left: left - taken.len() as u64, is_chunk };
            } else {
                (taken, data) = data
                    .split_at(data.iter().position(|byte| *byte == b'\n').map_or(data.len(), |at| at + 1));
                if self.text.len() + taken.len() > MAX_HEAD_BYTES {
                    return self.state = State::Lost;
                }
                self.text.extend_from_slice(taken);
                if self.text.ends_with(if self.state == State::Head { b"\r\n\r\n" } else { b"\n" }) {
                    let text = String::from_utf8_lossy(&std::mem::take(&mut self.text)).into_owned();
                    self.state = self.after(text.trim(), found).unwrap_or(State::Lost);
                }
            }
            match self.state {
                State::Data { left: 0, is_chunk: true } => self.state = State::ChunkSize,
                State::Data { left: 0, is_chunk: false } => {
                    found(Part::End);
                    self.state = State::Head;
                }
                _ => {}
            }
        }
    }

    /// The state after a whole head or line.
    fn after(&self, text: &str, found: &mut dyn FnMut(Part<'_>)) -> Option<State> {
        Some(match (self.state, text) {
            (State::Head, _) if text.starts_with("HTTP/1.1 100") => State::Head,
            (State::Head, _) => {
                found(Part::Head(text.lines().next().filter(|line| line.contains("HTTP/1."))?));
                let header = |wanted: &str| {
                    text.lines().find_map(|line| {
                        line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case(wanted))
                    })
                };
                let left =
                    header("content-length").map_or(Some(0), |(_, value)| value.trim().parse().ok())?;
                header("transfer-encoding")
                    .map_or(State::Data { left, is_chunk: false }, |_| State::ChunkSize)
            }
            (State::Trailers, "") => State::Data { left: 0, is_chunk: false },
            (State::Trailers, _) => State::Trailers,
            // This line ends the previous chunk.
            (_, "") => State::ChunkSize,
            _ => match u64::from_str_radix(text.split(';').next()?.trim(), 16).ok()? {
                0 => State::Trailers,
                left => State::Data { left, is_chunk: true },
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(bytes: &[u8], size: usize) -> Vec<u8> {
        let (mut messages, mut all) = (Messages::default(), Vec::new());
        for piece in bytes.chunks(size) {
            messages.feed(piece, &mut |part| match part {
                Part::Head(line) => all.extend(format!("<{line}>").bytes()),
                Part::Body(data) => all.extend(data),
                Part::End => all.push(b'.'),
            });
        }
        all
    }

    #[test]
    fn fuzz_observed_http() {
        let sample = "GET / HTTP/1.1\r\n\r\nHTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200\r\nContent-Length: 2\r\n\r\nab\
            HTTP/1.1 200\r\ntransfer-encoding: chunked\r\n\r\n1;a=b\r\nc\r\n2\r\nd\n\r\n00\r\n\r\n";
        assert_eq!(parts(sample.as_bytes(), 7), b"<GET / HTTP/1.1>.<HTTP/1.1 200>ab.<HTTP/1.1 200>cd\n.");
        test_fuzz::fuzz_text!("observed HTTP", [sample], |text: &str| {
            let whole = parts(text.as_bytes(), usize::MAX);
            assert_eq!(parts(text.as_bytes(), 1), whole);
            !whole.is_empty()
        });
    }
}
