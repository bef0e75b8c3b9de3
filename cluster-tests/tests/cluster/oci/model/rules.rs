//! What each operation keeps, according to `docs/concepts/lifecycle.md`. This shares no code with the product.

/// Where a container has its root file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Root {
    Agent,
    MachineVolume,
    Disk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    SaveMemory,
    Nesting,
    Home,
    Disk,
    IdleTimeout,
    PauseOnExpiry,
    KeepFiles,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// It runs, or wakes on use.
    #[default]
    Usable,
    Suspended,
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    Write,
    Rename,
    /// Its main command exits, and it is started again.
    Exit,
    /// The same with `stop --keep-files` between.
    ExitAndKeep,
    /// A fork, while its time to live ends.
    ForkAtExpiry,
    StartJob,
    Resize,
    Suspend,
    Expire,
    Resume,
    Stop,
    StopKeepingFiles,
    Start,
    StartCold,
    Reset,
    ChangeEnvironment,
    Fork,
    ForkFiles,
    Terminate,
}

/// Files are the numbers of the steps that wrote them.
#[derive(Clone, Debug, Default)]
pub struct Model {
    pub flags: Vec<Flag>,
    pub state: State,
    pub files: Vec<u32>,
    pub home: Vec<u32>,
    /// The files that a fresh start has.
    pub image: Vec<u32>,
    /// Whether it has kept files from one generation to the next.
    pub has_kept: bool,
    pub jobs: usize,
    pub mebibytes: u64,
}

impl Model {
    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    pub fn has_volumes(&self) -> bool {
        self.has(Flag::Home) || self.root() != Root::Agent
    }

    /// Whether a drain moves it.
    pub fn moves(&self) -> bool {
        self.has_volumes() || (self.has(Flag::KeepFiles) && self.state == State::Usable)
    }

    /// Whether only its processes are on its agent, so that their end leaves it stopped.
    pub fn is_frozen(&self) -> bool {
        let is_asleep =
            self.state == State::Suspended || (self.state == State::Usable && self.has(Flag::IdleTimeout));
        is_asleep && !self.has(Flag::SaveMemory)
    }

    /// Whether a restart that nobody has asked for keeps its files.
    fn keeps_files(&self) -> bool {
        self.has(Flag::KeepFiles) || self.has_kept || self.root() != Root::Agent
    }

    pub fn root(&self) -> Root {
        match (self.has(Flag::Disk), self.has(Flag::SaveMemory)) {
            (true, _) => Root::Disk,
            (false, true) => Root::MachineVolume,
            (false, false) => Root::Agent,
        }
    }

    fn is_saved(&self) -> bool {
        self.state == State::Suspended && self.has(Flag::SaveMemory)
    }

    /// The operations that must succeed now. Repeats make one more likely.
    pub fn operations(&self) -> Vec<Operation> {
        use Operation::*;
        let mut all = vec![Resize, ChangeEnvironment, Stop, Fork, Terminate];
        all.extend(match self.state {
            State::Usable => {
                [&[Write; 8][..], &[StartJob, Suspend, StopKeepingFiles].repeat(3), &[Reset, ForkFiles]]
                    .concat()
            }
            State::Suspended => [&[Resume; 8][..], &[StopKeepingFiles, ForkFiles]].concat(),
            State::Stopped => vec![Start; 12],
        });
        all.extend((self.state == State::Usable && self.has(Flag::PauseOnExpiry)).then_some(Expire));
        all.extend((self.state == State::Stopped && self.has_kept).then_some(Reset));
        if self.state == State::Usable {
            all.extend([Exit, ExitAndKeep]);
            all.extend([Rename; 3].into_iter().filter(|_| !self.files.is_empty()));
            all.extend((self.has(Flag::PauseOnExpiry) && self.root() == Root::Agent).then_some(ForkAtExpiry));
            // Its result would depend on whether the idle timeout has just frozen it.
            if self.has(Flag::IdleTimeout) && !self.keeps_files() {
                all.retain(|operation| *operation != ChangeEnvironment);
            }
        }
        // An operation on an empty sandbox shows little.
        if self.state == State::Usable && self.jobs == 0 {
            all.extend([StartJob; 12]);
        }
        if self.is_saved() {
            all.extend([StartCold; 3]);
        }
        all
    }

    pub fn apply(&mut self, operation: Operation, step: u32) {
        match operation {
            Operation::Write => {
                self.files.push(step);
                self.home.extend(self.has(Flag::Home).then_some(step));
            }
            Operation::StartJob => self.jobs += 1,
            Operation::Resize => self.mebibytes += 16,
            Operation::Suspend | Operation::Expire | Operation::ForkAtExpiry => self.state = State::Suspended,
            Operation::Resume | Operation::Start => self.state = State::Usable,
            Operation::Stop | Operation::ChangeEnvironment if self.state == State::Stopped => {}
            Operation::Stop if self.has(Flag::KeepFiles) => self.keep_files(State::Stopped),
            Operation::Stop => self.discard_files(State::Stopped),
            Operation::StopKeepingFiles => self.keep_files(State::Stopped),
            Operation::ChangeEnvironment if self.is_saved() => self.keep_files(State::Stopped),
            Operation::ChangeEnvironment | Operation::Exit => self.restart(self.state == State::Suspended),
            Operation::Reset => self.discard_files(State::Usable),
            Operation::StartCold | Operation::ExitAndKeep => self.keep_files(State::Usable),
            Operation::Rename | Operation::Fork | Operation::ForkFiles | Operation::Terminate => {}
        }
    }

    /// The drain of the agent that it is on. One with an idle timeout is asleep by then.
    pub fn drain(&mut self) {
        if self.moves() && !self.has(Flag::SaveMemory) {
            self.restart(self.is_frozen());
        }
    }

    /// Its processes end without a request to keep or to erase its files.
    pub fn restart(&mut self, was_frozen: bool) {
        if was_frozen || self.keeps_files() {
            self.keep_files(State::Usable)
        } else {
            self.discard_files(State::Usable)
        }
    }

    /// `is_running`: the source is neither saved nor stopped.
    pub fn fork(&self, with_memory: bool, is_running: bool) -> Self {
        let with_memory = with_memory && self.has(Flag::SaveMemory);
        let is_committed = self.root() == Root::Agent || (is_running && !with_memory);
        Self {
            state: State::Usable,
            image: if is_committed { &self.files } else { &self.image }.clone(),
            has_kept: false,
            jobs: if with_memory { self.jobs } else { 0 },
            ..self.clone()
        }
    }

    fn keep_files(&mut self, next: State) {
        self.has_kept = self.root() != Root::Disk;
        self.jobs = 0;
        self.state = next;
    }

    fn discard_files(&mut self, next: State) {
        if self.root() != Root::Disk {
            self.files = self.image.clone();
        }
        self.has_kept = false;
        self.jobs = 0;
        self.state = next;
    }
}
