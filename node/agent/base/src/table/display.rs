//! Sandboxes as text, for logs and test scripts.

use std::fmt;

use super::{Phase, Sandbox, StartFailure};

impl fmt::Display for Sandbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} generation {} ", self.order.spec.sandbox_id, self.generation)?;
        match &self.phase {
            Phase::Creating { late: false } => write!(f, "CREATING"),
            Phase::Creating { late: true } => write!(f, "CREATING (timed out)"),
            Phase::Probing => write!(f, "PROBING"),
            Phase::Running => write!(f, "RUNNING"),
            Phase::Ending { failure: None } => write!(f, "ENDING"),
            Phase::Ending { failure: Some(failure) } => write!(f, "ENDING ({failure})"),
            Phase::Stopping { creating, next, .. } => {
                write!(f, "STOPPING")?;
                if *creating {
                    write!(f, " after its start")?;
                }
                next.as_ref().map_or(Ok(()), |next| write!(f, ", then generation {}", next.spec.generation))
            }
            Phase::Exited { saved_memory: Some(_), .. } => write!(f, "EXITED with saved memory"),
            Phase::Exited { exit_code, reason, .. } => {
                let code = exit_code.map_or("unknown".to_owned(), |code| code.to_string());
                write!(f, "EXITED with {code} ({reason})")
            }
            Phase::Failed(StartFailure { reason, elsewhere: false, .. }) => write!(f, "FAILED ({reason})"),
            Phase::Failed(StartFailure { reason, elsewhere: true, .. }) => {
                write!(f, "FAILED, and may start elsewhere ({reason})")
            }
        }?;
        if let Some(lease) = self.guarded {
            write!(f, ", under {lease}")?;
        }
        if !self.waits_for.is_empty() {
            write!(f, ", waiting: {}", self.waits_for)?;
        }
        if self.is_frozen() {
            write!(f, ", frozen")?;
        }
        if let Some(failure) = self.save.failure() {
            write!(f, ", {failure}")?;
        }
        if self.idle {
            write!(f, ", idle")?;
        }
        if self.expired { write!(f, ", expired") } else { Ok(()) }
    }
}
