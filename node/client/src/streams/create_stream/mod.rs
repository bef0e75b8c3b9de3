//! Many creates over one stream that survives server failures. Frozen: it gets fixes, but nothing new. Use concurrent calls
//! of [`Client::create`] instead, which share a stream by themselves, or [`Client::batch_create`].
//!
//! The client generates an ID for itself and numbers its creates. When a stream breaks, it opens one to another server
//! and resends the creates that have no response. The cluster deduplicates by ID and number, so each create takes
//! effect once.

mod worker;

use sandkeeper_proto::v1;
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::ClientError;
use worker::{Create, Worker};

/// The buffer between the caller and the task, in each direction: enough to keep both busy.
const QUEUE: usize = 256;

/// A stream of creates. See [`Client::create_stream`].
#[derive(Debug)]
pub struct CreateStream {
    sender: CreateSender,
    responses: CreateAnswers,
}

/// The sending half of a [`CreateStream`]. Dropping it ends the stream after the last response.
#[derive(Debug)]
pub struct CreateSender {
    creates: mpsc::Sender<Create>,
    client: Client,
    sent: u64,
}

/// The receiving half of a [`CreateStream`]. Dropping it ends the stream immediately.
#[derive(Debug)]
pub struct CreateAnswers {
    receiver: mpsc::Receiver<Result<CreateAnswer, ClientError>>,
}

/// The response to one create.
#[derive(Debug)]
pub struct CreateAnswer {
    /// The sequence number that [`CreateSender::send`] returned for the create.
    pub sequence: u64,
    /// The created sandbox, or the error.
    pub result: Result<v1::CreateSandboxResponse, ClientError>,
}

impl Client {
    /// Opens a stream of creates in one namespace (empty: the caller's own, or "default"). One stream carries many thousands of creates per
    /// second.
    ///
    /// Streams of creates are frozen: they get fixes, but nothing new. Prefer concurrent calls of [`Self::create`].
    ///
    /// A create that gets no response within the client's deadline fails with [`ClientError::Deadline`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn create_stream(&self, namespace: &str) -> CreateStream {
        let (creates, receiver) = mpsc::channel(QUEUE);
        let (sender, responses) = mpsc::channel(QUEUE);
        let worker = Worker::new(self.clone(), namespace.to_owned(), receiver, sender);
        // The task exits when the caller drops the receiving half.
        tokio::spawn(worker.run());
        CreateStream {
            sender: CreateSender { creates, client: self.clone(), sent: 0 },
            responses: CreateAnswers { receiver: responses },
        }
    }
}

impl CreateStream {
    /// See [`CreateSender::send`]. Sending many creates without reading responses blocks forever; use [`Self::split`]
    /// to do both concurrently.
    pub async fn send(&mut self, create: v1::CreateSandboxRequest) -> Option<u64> {
        self.sender.send(create).await
    }

    /// See [`CreateAnswers::next`].
    ///
    /// # Errors
    /// See [`CreateAnswers::next`].
    pub async fn next(&mut self) -> Option<Result<CreateAnswer, ClientError>> {
        self.responses.next().await
    }

    /// Splits the stream, so that one task can send while another receives.
    pub fn split(self) -> (CreateSender, CreateAnswers) {
        (self.sender, self.responses)
    }
}

impl CreateSender {
    /// Sends a create, which must have no request ID, and returns its sequence number (1, 2, 3, …). Waits while the
    /// cluster's window of outstanding creates is full. Returns `None` if the stream has ended;
    /// [`CreateAnswers::next`] returns the reason.
    pub async fn send(&mut self, create: v1::CreateSandboxRequest) -> Option<u64> {
        let checked = self.client.check_spec(Some(&create)).await;
        self.creates.send(checked.map(|()| create)).await.ok()?;
        self.sent += 1;
        Some(self.sent)
    }
}

impl CreateAnswers {
    /// Returns the next response, in any order. Returns `None` once the sender is dropped and every create has a
    /// response.
    ///
    /// # Errors
    /// If the stream cannot continue. The outcome of creates without a response is then unknown.
    pub async fn next(&mut self) -> Option<Result<CreateAnswer, ClientError>> {
        self.receiver.recv().await
    }
}
