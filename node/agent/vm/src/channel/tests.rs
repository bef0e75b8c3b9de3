//! Both ends of a channel, over a socket pair.

use std::os::unix::net::UnixStream as StdStream;

use tokio::net::UnixStream;

use super::*;

/// A guest that relays each task to a socket, and hands out the socket's other end.
struct Guest {
    port: StdStream,
    tasks: mpsc::UnboundedReceiver<UnixStream>,
    seeds: mpsc::UnboundedReceiver<Seed>,
}

impl Guest {
    fn start() -> Self {
        let (port, theirs) = StdStream::pair().unwrap();
        port.set_nonblocking(true).unwrap();
        theirs.set_nonblocking(true).unwrap();
        let ((new_task, tasks), (new_seed, seeds)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let handle = move |_, mut stream| {
            let (near, far) = UnixStream::pair().unwrap();
            new_task.send(far).unwrap();
            async move {
                protocol::write(&mut stream, &Reply::Done).await.unwrap();
                relay(stream, near, None).await;
            }
        };
        tokio::spawn(serve(
            theirs.into(),
            move |seed| new_seed.send(*seed).map_err(io::Error::other),
            handle,
        ));
        Self { port, tasks, seeds }
    }

    fn port(&self) -> UnixStream {
        UnixStream::from_std(self.port.try_clone().unwrap()).unwrap()
    }

    /// Returns the two ends of a new task.
    async fn task(&mut self, session: &Session) -> (UnixStream, UnixStream) {
        let (near, far) = UnixStream::pair().unwrap();
        tokio::spawn(session.task().await.unwrap().relay(near));
        (far, self.tasks.recv().await.unwrap())
    }
}

async fn read_all(socket: &mut UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes).await.unwrap();
    bytes
}

#[tokio::test]
async fn tunnels_carry_half_closes_and_end_with_either_side() {
    let mut guest = Guest::start();
    let session = Session::connect(guest.port()).await.unwrap();
    let (mut outside, mut inside) = guest.task(&session).await;
    let bytes: Vec<u8> = (0..1_000_000_u32).map(|index| (index % 251) as u8).collect();
    let send = async { outside.write_all(&bytes).await.and(outside.shutdown().await).unwrap() };
    assert!(tokio::join!(send, read_all(&mut inside)).1 == bytes);
    inside.write_all(b"reply").await.unwrap();
    assert_eq!(outside.read(&mut [0; 16]).await.unwrap(), 5);

    drop(outside);
    while inside.write_all(&bytes).await.is_ok() {}

    let (mut outside, mut inside) = guest.task(&session).await;
    inside.write_all(b"last words").await.unwrap();
    drop(inside);
    assert_eq!(outside.read(&mut [0; 16]).await.unwrap(), 10);
    while outside.write_all(&bytes).await.is_ok() {}
}

#[tokio::test]
async fn a_new_session_replaces_one_that_was_cut_inside_a_packet() {
    let mut guest = Guest::start();
    // A data packet of 1,000 bytes, cut in its length, in its bytes and before its trailer.
    let packet = [&[2, 3, 232][..], &[7; 1000]].concat();
    let mut previous: Option<(UnixStream, Seed)> = None;
    for cut in [1, 2, 500, 1003, 0] {
        let session = Session::connect(guest.port()).await.unwrap();
        let seed = guest.seeds.recv().await.unwrap();
        if let Some((mut inside, old_seed)) = previous.take() {
            assert_ne!(seed, old_seed);
            assert!(
                inside.read(&mut [0]).await.is_ok_and(|count| count == 0)
                    || inside.write_u8(0).await.is_err()
            );
        }
        let (mut outside, mut inside) = guest.task(&session).await;
        outside.write_u8(42).await.unwrap();
        assert_eq!(inside.read_u8().await.unwrap(), 42);
        drop(session);
        assert_eq!(read_all(&mut outside).await, b"");
        inside.write_all(b"nobody reads this").await.unwrap();
        guest.port().write_all(&packet[..cut]).await.unwrap();
        previous = Some((inside, seed));
    }
}

#[tokio::test]
async fn a_session_holds_as_many_tunnels_as_its_guest_and_names_the_limit() {
    let earlier = Reply::Failed(protocol::Failure::default());
    for (reply, limit, remedy) in
        [(Reply::Done, MAX_CONNECTIONS, "more sandboxes"), (earlier, EARLIER_MAX_CONNECTIONS, "--cold")]
    {
        let (port, theirs) = UnixStream::pair().unwrap();
        let handle = move |open: io::Result<Open>, mut stream: Stream| {
            let reply = if matches!(open, Ok(Open::Control(_))) { reply.clone() } else { Reply::Done };
            async move {
                protocol::write(&mut stream, &reply).await.unwrap();
                let _ = stream.read_u8().await;
            }
        };
        tokio::spawn(serve(theirs.into_std().unwrap().into(), |_| Ok(()), handle));
        let session = Session::connect(port).await.unwrap();
        let mut held = Vec::new();
        while let Ok(connection) = session.tcp(80).await {
            held.push(connection);
        }
        assert_eq!(held.len(), limit - RESERVED_FOR_TASKS);
        for _ in 0..RESERVED_FOR_TASKS {
            held.push(session.task().await.unwrap());
        }
        let error = session.task().await.unwrap_err().to_string();
        assert!(error.contains(&format!("{limit} {FULL}")) && error.contains(remedy), "{error}");
    }
}
