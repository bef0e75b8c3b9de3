//! Serves the channels of a connection that has logged in.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use russh::Channel;
use russh::server::{Handle, Msg};
use sandkeeper_client::v1::Phase;
use sandkeeper_client::{ClientError, Reason, v1};
use tokio::time::sleep;

use super::awake::{Awake, touch};
use super::boxes::{BoxError, Boxes};
use super::channels::{NewSession, Output, Request, Session, Target};
use super::commands::{BoxName, Command, HELP};
use super::logins::Login;
use super::start::{Start, report};
use crate::gateway::reference;

/// The exit code for a gateway failure. `ssh` uses the same code for its own errors.
const EXIT_FAILED: u32 = 255;
const EXIT_USAGE: u32 = 2;
const EXIT_INTERRUPTED: u32 = 130;
/// How often a box is woken for one channel, and the pause before each repeat.
const WAKE_ATTEMPTS: u32 = 5;
const WAKE_PAUSE: Duration = Duration::from_millis(100);
/// A connection that opens no channel within this time, such as that of `ssh -N`, is for its selected box.
const FIRST_CHANNEL_WAIT: Duration = Duration::from_millis(250);
/// How often such a connection checks for a box that does not exist yet.
const BOX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The user of one connection.
pub(super) struct User {
    pub(super) login: Login,
    /// The box that the user name selects.
    selected: BoxName,
    awake: Awake,
    has_opened_channel: AtomicBool,
}

impl User {
    pub(super) fn new(login: Login, selected: BoxName) -> Self {
        Self { login, selected, awake: Awake::default(), has_opened_channel: AtomicBool::new(false) }
    }

    fn boxes(&self) -> &Boxes {
        &self.login.boxes
    }

    /// Only the default box is created without `spinup`, so that a typo creates nothing.
    fn start<'a>(&'a self, name: &'a BoxName, output: Option<&'a Output>) -> Start<'a> {
        Start {
            boxes: self.boxes(),
            awake: &self.awake,
            name,
            create: name.is_default(),
            template: None,
            cold: false,
            output,
        }
    }

    /// Run this for as long as the connection is open.
    pub(super) async fn keep_boxes_awake(&self) -> ! {
        let without_channel = async {
            sleep(FIRST_CHANNEL_WAIT).await;
            while !self.has_opened_channel.load(Ordering::Relaxed) {
                if let Ok(Some(sandbox)) = self.boxes().find(&self.selected).await {
                    let _ = touch(self.boxes().client(), reference(&sandbox)).await;
                    self.awake.hold(&sandbox);
                    return;
                }
                sleep(BOX_POLL_INTERVAL).await;
            }
        };
        tokio::join!(self.awake.keep(self.boxes().client()), without_channel).0
    }

    /// Call this when the connection has closed.
    pub(super) async fn release_boxes(&self) {
        self.awake.release(self.boxes().client()).await;
    }

    /// Serves a session channel.
    pub(super) async fn session(&self, channel: Channel<Msg>, connection: Handle) {
        self.has_opened_channel.store(true, Ordering::Relaxed);
        let Some(NewSession { mut session, request }) = Session::start(channel, connection).await else {
            return;
        };
        let output = session.output();
        let command = match &request {
            Request::Command(line) => Command::parse(line),
            Request::Shell | Request::Sftp => Ok(None),
        };
        let outcome = match command {
            // Everything that is not one of the gateway's commands runs in the selected box.
            Ok(None) => self.enter(&mut session, &self.selected, &request).await,
            Ok(Some(Command::Connect { name, command })) => {
                if command.is_none() && !session.has_terminal() {
                    report(&output, "this shell has no terminal and shows no prompt; use ssh -t for one")
                        .await;
                }
                self.enter(&mut session, &name, &command.map_or(Request::Shell, Request::Command)).await
            }
            Ok(Some(Command::Spinup { name, cold, template })) => {
                print(&mut session, self.spinup(&name, cold, template.as_deref(), &output)).await
            }
            Ok(Some(Command::Remove(name))) => print(&mut session, self.remove(&name)).await,
            Ok(Some(Command::List)) => print(&mut session, self.list()).await,
            Ok(Some(Command::Whoami)) => print(&mut session, async { Ok(self.whoami()) }).await,
            Ok(Some(Command::Help)) => print(&mut session, async { Ok(HELP.to_owned()) }).await,
            Err(problem) => {
                report(&output, &problem.to_string()).await;
                Ok(Some(EXIT_USAGE))
            }
        };
        match outcome {
            // `Session::run` has closed the channel already.
            Ok(None) => {}
            Ok(Some(code)) => session.exit(code).await,
            Err(error) => {
                report(&output, &error.to_string()).await;
                session.exit(EXIT_FAILED).await;
            }
        }
    }

    /// Runs a request in a box. Returns an exit code unless the session has ended.
    async fn enter(
        &self,
        session: &mut Session,
        name: &BoxName,
        request: &Request,
    ) -> Result<Option<u32>, BoxError> {
        let output = session.output();
        let mut attempt = 1;
        let start = self.start(name, Some(&output));
        loop {
            let sandbox = tokio::select! {
                sandbox = start.run() => sandbox?,
                () = session.interrupted() => return Ok(Some(EXIT_INTERRUPTED)),
            };
            let target = Target { client: self.boxes().client().clone(), sandbox: reference(&sandbox) };
            match Box::pin(session.run(&target, request)).await {
                Err(error) if error.is(Reason::NotRunning) && attempt < WAKE_ATTEMPTS => attempt += 1,
                ran => return Ok(ran.map(|()| None)?),
            }
            sleep(WAKE_PAUSE).await;
        }
    }

    async fn spinup(
        &self,
        name: &BoxName,
        cold: bool,
        template: Option<&str>,
        output: &Output,
    ) -> Result<String, BoxError> {
        let template = match template {
            Some(text) => Some(self.boxes().choose_template(name, text).await?),
            None => None,
        };
        Start { create: true, template: template.as_ref(), cold, ..self.start(name, Some(output)) }
            .run()
            .await?;
        Ok(format!("Box {name} is running. For a shell: ssh -t HOST connect {name}\n"))
    }

    async fn remove(&self, name: &BoxName) -> Result<String, BoxError> {
        self.boxes().remove(name).await?;
        Ok(format!("Removed box {name}.\n"))
    }

    async fn list(&self) -> Result<String, BoxError> {
        let boxes = self.boxes().list().await?;
        let width = boxes.keys().map(|name| name.to_string().len()).fold("NAME".len(), usize::max);
        let mut table = format!("{:width$}   {:9}   {:20}   SANDBOX\n", "NAME", "STATE", "CREATED");
        for (name, sandbox) in boxes {
            let created =
                jiff::Timestamp::from_nanosecond(sandbox.create_timestamp.into()).unwrap_or_default();
            let _ =
                writeln!(table, "{name:width$}   {:9}   {created:.0}   {}", state(&sandbox), sandbox.name);
        }
        Ok(table)
    }

    fn whoami(&self) -> String {
        let v1::SshKey { id, fingerprint, namespace, boxes_of, .. } = self.boxes().key();
        let shared = if boxes_of.is_empty() { String::new() } else { format!("Boxes of:     {boxes_of}\n") };
        format!("Key ID:       {id}\nFingerprint:  {fingerprint}\nNamespace:    {namespace}\n{shared}")
    }

    /// Makes a call to the selected box once that runs.
    pub(super) async fn in_selected_box<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        call: impl Fn(v1::Sandbox) -> F,
    ) -> Result<T, BoxError> {
        self.has_opened_channel.store(true, Ordering::Relaxed);
        let start = self.start(&self.selected, None);
        let mut attempt = 1;
        loop {
            match call(start.run().await?).await {
                Err(error) if error.is(Reason::NotRunning) && attempt < WAKE_ATTEMPTS => attempt += 1,
                called => return Ok(called?),
            }
            sleep(WAKE_PAUSE).await;
        }
    }
}

/// Prints the result of one of the gateway's commands, and returns its exit code.
async fn print(
    session: &mut Session,
    command: impl Future<Output = Result<String, BoxError>>,
) -> Result<Option<u32>, BoxError> {
    let text = tokio::select! {
        text = Box::pin(command) => text?,
        () = session.interrupted() => return Ok(Some(EXIT_INTERRUPTED)),
    };
    session.output().stdout(&text).await;
    Ok(Some(0))
}

fn state(sandbox: &v1::Sandbox) -> &'static str {
    match sandbox.phase() {
        Phase::Pending => "waiting",
        Phase::Allocated => "starting",
        Phase::Running => "running",
        Phase::Suspended => "suspended",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "failed",
        Phase::Lost => "lost",
        Phase::Terminating | Phase::Gone | Phase::Unspecified => "unknown",
    }
}
