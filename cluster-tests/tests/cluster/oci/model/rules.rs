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
    /// The copy that `stop --keep-files` or a drain has made.
    pub kept: Option<Vec<u32>>,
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

    fn root(&self) -> Root {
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
        all.extend((self.state == State::Stopped && self.kept.is_some()).then_some(Reset));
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
            Operation::Suspend | Operation::Expire => self.state = State::Suspended,
            Operation::Resume | Operation::Start => self.state = State::Usable,
            Operation::Stop | Operation::ChangeEnvironment if self.state == State::Stopped => {}
            Operation::Stop => self.discard_files(State::Stopped),
            Operation::StopKeepingFiles => self.keep_files(State::Stopped),
            Operation::ChangeEnvironment if self.is_saved() => self.keep_files(State::Stopped),
            Operation::ChangeEnvironment if self.has(Flag::SaveMemory) => self.keep_files(State::Usable),
            Operation::ChangeEnvironment | Operation::Reset => self.discard_files(State::Usable),
            Operation::StartCold => self.keep_files(State::Usable),
            Operation::Fork | Operation::ForkFiles | Operation::Terminate => {}
        }
    }

    /// The drain of the agent that it is on. One with an idle timeout is asleep by then.
    pub fn drain(&mut self) {
        if self.has(Flag::SaveMemory) || !self.has_volumes() {
            return;
        }
        if self.state == State::Suspended || self.has(Flag::IdleTimeout) || self.root() == Root::Disk {
            return self.keep_files(State::Usable);
        }
        self.jobs = 0;
        self.files = self.kept.as_ref().unwrap_or(&self.image).clone();
    }

    /// `is_running`: the source is neither saved nor stopped.
    pub fn fork(&self, with_memory: bool, is_running: bool) -> Self {
        let with_memory = with_memory && self.has(Flag::SaveMemory);
        let is_committed = self.root() == Root::Agent || (is_running && !with_memory);
        Self {
            state: State::Usable,
            image: if is_committed { &self.files } else { &self.image }.clone(),
            kept: None,
            jobs: if with_memory { self.jobs } else { 0 },
            ..self.clone()
        }
    }

    fn keep_files(&mut self, next: State) {
        self.kept = (self.root() != Root::Disk).then(|| self.files.clone());
        self.jobs = 0;
        self.state = next;
    }

    fn discard_files(&mut self, next: State) {
        if self.root() != Root::Disk {
            self.files = self.image.clone();
        }
        self.kept = None;
        self.jobs = 0;
        self.state = next;
    }
}
