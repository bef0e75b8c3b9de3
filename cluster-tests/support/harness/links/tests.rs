use std::process::id;

use test_wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::*;

const THERE: (Party, Party) = (Party::Agent(0), Party::Node(0));
const BACK: (Party, Party) = (Party::Node(0), Party::Agent(0));

/// Whether a text arrives, allowing for a busy machine.
async fn hears(stream: &mut TcpStream, text: &str) -> bool {
    let mut buffer = vec![0; text.len()];
    let read = timeout(Duration::from_secs(30), stream.read_exact(&mut buffer)).await;
    read.is_ok_and(|read| read.is_ok() && buffer == text.as_bytes())
}

/// Whether nothing arrives for a moment.
async fn is_silent(stream: &TcpStream) -> bool {
    timeout(Duration::from_millis(300), stream.readable()).await.is_err()
}

/// This process is the agent; the node is a listener in it.
async fn pair(links: &mut Links) -> (TcpStream, TcpStream) {
    links.introduce(id(), Party::Agent(0));
    let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = links.door(0, &node.local_addr().unwrap().to_string()).await;
    let agent = TcpStream::connect(address).await.unwrap();
    let node = timeout(Duration::from_secs(30), node.accept()).await.unwrap().unwrap().0;
    (agent, node)
}

#[tokio::test]
async fn a_one_way_cut_leaves_the_other_direction_open() {
    let mut links = Links::new();
    let (mut agent, mut node) = pair(&mut links).await;
    agent.write_all(b"one").await.unwrap();
    assert!(hears(&mut node, "one").await);
    let cut = links.impair([(BACK, Quality { cut: true, ..Quality::default() })].into());
    // Ending another fault does not end this one.
    drop(links.impair([(BACK, Quality { delay: Duration::from_millis(1), ..Quality::default() })].into()));
    agent.write_all(b"two").await.unwrap();
    node.write_all(b"three").await.unwrap();
    assert!(hears(&mut node, "two").await);
    assert!(is_silent(&agent).await);
    assert!(cut.has_held());
    drop(cut);
    assert!(hears(&mut agent, "three").await);
    drop(agent);
    assert_eq!(node.read(&mut [0]).await.unwrap(), 0, "and then the end");
}

#[tokio::test]
async fn a_cut_link_blocks_new_connections_but_not_unknown_clients() {
    let mut links = Links::new();
    let cut = links.impair([(THERE, Quality { cut: true, ..Quality::default() })].into());
    let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = links.door(0, &node.local_addr().unwrap().to_string()).await;
    let _stranger = TcpStream::connect(&address).await.unwrap();
    let accepted = timeout(Duration::from_secs(30), node.accept()).await;
    assert!(accepted.is_ok(), "a stranger is let in");
    links.introduce(id(), Party::Agent(0));
    let _agent = TcpStream::connect(&address).await.unwrap();
    assert!(timeout(Duration::from_millis(300), node.accept()).await.is_err());
    drop(cut);
    assert!(timeout(Duration::from_secs(30), node.accept()).await.is_ok());
}

#[tokio::test]
async fn links_can_be_delayed_throttled_lossy_or_broken() {
    let mut links = Links::new();
    let (mut agent, mut node) = pair(&mut links).await;
    let slow = Quality { delay: Duration::from_millis(100), ..Quality::default() };
    let narrow = Quality { rate: Some(30), ..Quality::default() };
    let lossy = Quality { loss: 1.0, ..Quality::default() };
    for quality in [slow, narrow, lossy] {
        let _fault = links.impair([(THERE, quality)].into());
        let began = Instant::now();
        agent.write_all(b"one").await.unwrap();
        assert!(hears(&mut node, "one").await);
        assert!(began.elapsed() >= Duration::from_millis(90), "{quality:?}: {:?}", began.elapsed());
    }
    let counters = links.counters();
    let count = |of: &AtomicU64| of.load(Ordering::Relaxed);
    assert_eq!((count(&counters.delayed), count(&counters.throttled), count(&counters.lost)), (1, 1, 1));
    links.break_connections(vec![Party::Agent(1)]);
    links.break_connections(vec![Party::Agent(0)]);
    assert_eq!(agent.read(&mut [0]).await.unwrap_or(0), 0, "it is broken");
}

#[tokio::test]
async fn the_listener_closes_while_its_node_is_down() {
    let mut links = Links::new();
    let ports = Ports::take(1);
    let node = TcpListener::bind(ports.socket(0)).await.unwrap();
    let address = links.door(0, &ports.socket(0).to_string()).await;
    drop(node);
    eventually("the listener closes", async || TcpStream::connect(&address).await.is_err()).await;
    let node = TcpListener::bind(ports.socket(0)).await.unwrap();
    eventually("the listener opens", async || TcpStream::connect(&address).await.is_ok()).await;
    assert!(timeout(Duration::from_secs(30), node.accept()).await.is_ok());
}
