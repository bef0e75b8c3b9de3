//! How a virtual machine ended. Its shim knows only how the runner did.

use std::io::ErrorKind;

use nix::sys::signal::Signal;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::SavedMemory;
use sandkeeper_agent_shim::{ExitRecord, HOST_SHUT_DOWN, Outcome, SandboxDir};
use sandkeeper_async::blocking;
use sandkeeper_vm::runner::{End, Record};

use super::RuntimeFault;
use crate::runtime::shim_client::describe;

/// Reads the runner's record. One that a power cut has damaged counts as empty, so the machine counts as not saved.
pub(in crate::runtime) async fn vm_record(dir: SandboxDir) -> Result<Record, RuntimeFault> {
    blocking(move || match Record::read(dir.path()) {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
            Ok(Record::default())
        }
        read => Ok(read.map_err(FileFault::of("read the runner's record in", dir.path()))?),
    })
    .await
}

/// Adds what the runner has recorded to `ended`. No process of the sandbox may be left.
pub(super) async fn with_record(dir: SandboxDir, ended: Ended) -> Result<Ended, RuntimeFault> {
    let Some(end) = vm_record(dir.clone()).await?.end else { return Ok(ended) };
    let path = dir.spec();
    let spec = blocking(move || dir.read_spec()).await.map_err(FileFault::of("read", &path))?;
    Ok(combine(&ended, end, spec.and_then(|spec| spec.machine)))
}

fn combine(of_shim: &Ended, end: End, machine: Option<String>) -> Ended {
    let Ended { expired, lease_over, .. } = *of_shim;
    let ended = |outcome, out_of_memory| {
        describe(&ExitRecord { expired, lease_over, out_of_memory, ..ExitRecord::now(outcome) })
    };
    match end {
        End::Exited { .. } if of_shim.reason == HOST_SHUT_DOWN => of_shim.clone(),
        End::Exited { code, out_of_memory } => ended(Outcome::of_container(code.into()), out_of_memory),
        End::Crashed { out_of_memory, .. } if out_of_memory || of_shim.out_of_memory => {
            ended(Outcome::Signalled(Signal::SIGKILL as i32), true)
        }
        End::Crashed { reason, .. } => ended(Outcome::Failed(reason), false),
        End::NotStarted(error) => ended(Outcome::Failed(error.to_string()), false),
        End::Saved(key) => Ended {
            saved_memory: machine.map(|machine| SavedMemory { machine, key: *key.as_bytes() }),
            ..ended(Outcome::Failed("its memory was saved".to_owned()), false)
        },
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_vm::memory::Key;

    use super::*;

    #[test]
    fn the_record_of_the_runner_wins_over_its_exit_status() {
        let killed = describe(&ExitRecord::now(Outcome::Signalled(9)));
        let saved = End::Saved(Key::from_slice(&[7; 32]).unwrap());
        let ended = combine(&killed, saved.clone(), Some("machine=a".to_owned()));
        assert_eq!(
            ended.memory_to_resume(),
            Some(SavedMemory { machine: "machine=a".to_owned(), key: [7; 32] })
        );

        let expired = Ended { expired: true, ..killed.clone() };
        assert_eq!(combine(&expired, saved, Some("machine=a".to_owned())).memory_to_resume(), None);
        let exited = End::Exited { code: 3, out_of_memory: false };
        assert_eq!(combine(&expired, exited.clone(), None).reason, "expired: exited with code 3");
        let interrupted = describe(&ExitRecord::now(Outcome::Failed(HOST_SHUT_DOWN.to_owned())));
        assert_eq!(combine(&interrupted, exited, None), interrupted);
        let crashed =
            |out_of_memory| combine(&killed, End::Crashed { reason: "panic".into(), out_of_memory }, None);
        assert_eq!((crashed(false).exit_code, crashed(false).reason.as_str()), (None, "panic"));
        assert_eq!((crashed(true).exit_code, crashed(true).reason.as_str()), (Some(137), "out of memory"));
    }
}
