//! A bounded queue between the threads that log and the one thread that writes.
//!
//! `tracing-appender` does not fit. It limits lines instead of bytes, and drops the newest line, which may be the fatal
//! error. If its queue is full at exit, it prints to standard output, which often is the same full pipe.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The pause before retrying a full output that was opened in non-blocking mode.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A kind of lines with a limit of its own, so that a flood of one kind drops no other.
#[derive(Clone, Copy)]
pub enum Lane {
    Log,
    Accesses,
    Refusals,
}

const LANES: usize = 3;

/// Lines that wait to be written, in their order. When a lane is full, its oldest lines are dropped.
pub struct Queue<'a> {
    limit_bytes: usize,
    dropped: [&'a AtomicU64; LANES],
    state: Mutex<State>,
    has_lines: Condvar,
    is_idle: Condvar,
}

struct State {
    /// The lines of each lane, with their numbers.
    lines: [VecDeque<(u64, Vec<u8>)>; LANES],
    bytes: [usize; LANES],
    pushed: u64,
    /// Whether a line is queued or being written.
    busy: bool,
}

impl<'a> Queue<'a> {
    /// An empty queue that counts each lane's dropped lines in `dropped`.
    pub const fn new(limit_bytes: usize, dropped: [&'a AtomicU64; LANES]) -> Self {
        let state = Mutex::new(State {
            lines: [const { VecDeque::new() }; LANES],
            bytes: [0; LANES],
            pushed: 0,
            busy: false,
        });
        Self { limit_bytes, dropped, state, has_lines: Condvar::new(), is_idle: Condvar::new() }
    }

    /// Queues a line of the ordinary log.
    pub fn push(&self, line: Vec<u8>) {
        self.push_to(Lane::Log, line);
    }

    /// Queues a line without waiting for the output.
    pub fn push_to(&self, lane: Lane, line: Vec<u8>) {
        let state = &mut *self.state.lock();
        let lane = lane as usize;
        // A line that exceeds the limit by itself is still queued.
        while state.bytes[lane] + line.len() > self.limit_bytes && !state.lines[lane].is_empty() {
            state.pop(lane);
            self.dropped[lane].fetch_add(1, Ordering::Relaxed);
        }
        state.bytes[lane] += line.len();
        state.lines[lane].push_back((state.pushed, line));
        state.pushed += 1;
        state.busy = true;
        self.has_lines.notify_one();
    }

    /// Waits until every line is written, for at most `timeout`. Returns whether every line was.
    pub fn flush(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        self.is_idle.wait_while_for(&mut state, |state| state.busy, timeout);
        !state.busy
    }

    /// Writes lines to `output` forever. Whenever the output has caught up after a loss, `report` is called with the
    /// number of ordinary lines lost. It may push a line.
    pub fn write_to(&self, mut output: impl Write, report: impl Fn(u64)) -> ! {
        let mut reported = 0;
        loop {
            let (lane, line) = self.next();
            if write_line(&mut output, &line).is_err() {
                // The output is closed, or its disk is full. A report would fail too.
                self.dropped[lane].fetch_add(1, Ordering::Relaxed);
                continue;
            }
            let dropped = self.dropped[Lane::Log as usize].load(Ordering::Relaxed);
            if dropped > reported && self.state.lock().lines[Lane::Log as usize].is_empty() {
                report(dropped - reported);
                reported = dropped;
            }
        }
    }

    fn next(&self) -> (usize, Vec<u8>) {
        let mut state = self.state.lock();
        loop {
            let oldest = (0..LANES).filter_map(|lane| Some((state.lines[lane].front()?.0, lane))).min();
            if let Some((_, lane)) = oldest
                && let Some(line) = state.pop(lane)
            {
                return (lane, line);
            }
            state.busy = false;
            self.is_idle.notify_all();
            self.has_lines.wait(&mut state);
        }
    }
}

impl State {
    fn pop(&mut self, lane: usize) -> Option<Vec<u8>> {
        let (_, line) = self.lines[lane].pop_front()?;
        self.bytes[lane] -= line.len();
        Some(line)
    }
}

/// Writes the whole line. Unlike `write_all`, it waits for an output in non-blocking mode.
fn write_line(output: &mut impl Write, mut line: &[u8]) -> io::Result<()> {
    while !line.is_empty() {
        match output.write(line) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => line = &line[written..],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                std::thread::sleep(RETRY_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::net::UnixStream;

    use super::*;

    const LONG: Duration = Duration::from_mins(1);

    fn start(limit_bytes: usize, output: UnixStream) -> &'static Queue<'static> {
        let queue = &*Box::leak(Box::new(Queue::new(
            limit_bytes,
            Box::leak(Box::<[AtomicU64; LANES]>::default()).each_ref(),
        )));
        let report = |lost| queue.push(format!("lost {lost}\n").into_bytes());
        std::thread::spawn(move || queue.write_to(output, report));
        queue
    }

    #[test]
    fn a_stalled_output_loses_the_oldest_lines_and_reports_how_many() {
        const LINES: u64 = 5_000;
        for non_blocking in [false, true] {
            let (output, reader) = UnixStream::pair().unwrap();
            output.set_nonblocking(non_blocking).unwrap();
            let queue = start(10_000, output);
            // This line exceeds the socket's buffer, so the writer stalls in it.
            queue.push(format!("{}\n", "0".repeat(4 << 20)).into_bytes());
            let mut reader = BufReader::new(reader);
            reader.fill_buf().unwrap();
            for number in 1..=LINES {
                queue.push(format!("{number:099}\n").into_bytes());
            }
            assert!(!queue.flush(Duration::from_millis(10)));

            let lines: Vec<_> = reader.lines().skip(1).take(101).map(Result::unwrap).collect();
            let kept: Vec<u64> = lines[..100].iter().map(|line| line.parse().unwrap()).collect();
            assert_eq!(kept, (LINES - 99..=LINES).collect::<Vec<_>>());
            assert_eq!(lines[100], "lost 4900");
            assert!(queue.flush(LONG));
            assert_eq!(queue.dropped[0].load(Ordering::Relaxed), 4_900);
        }
    }

    #[test]
    fn a_flood_drops_only_the_lines_of_its_lane() {
        let dropped: [AtomicU64; LANES] = Default::default();
        let queue = Queue::new(2, dropped.each_ref());
        queue.push_to(Lane::Accesses, vec![100]);
        (0..10).for_each(|number| queue.push_to(Lane::Refusals, vec![number]));
        queue.push(vec![200]);
        assert_eq!([(); 4].map(|()| queue.next().1[0]), [100, 8, 9, 200]);
        assert_eq!(queue.dropped.map(|lines| lines.load(Ordering::Relaxed)), [0, 0, 8]);
    }

    #[test]
    fn lines_for_a_closed_output_are_counted_once() {
        let (output, _reader) = UnixStream::pair().unwrap();
        output.shutdown(std::net::Shutdown::Write).unwrap();
        let queue = start(100, output);
        queue.push(b"one\n".to_vec());
        queue.push(b"two\n".to_vec());
        assert!(queue.flush(LONG));
        assert_eq!(queue.dropped[0].load(Ordering::Relaxed), 2);
    }
}
