//! Converts between the signal names of SSH (RFC 4254, section 6.10) and the signal numbers of Linux.

use russh::Sig;

pub(super) const HUP: i32 = 1;
pub(super) const KILL: i32 = 9;
pub(super) const PIPE: i32 = 13;
pub(super) const TERM: i32 = 15;

/// Returns `None` for a signal that SSH does not define.
pub(super) fn number(name: &Sig) -> Option<i32> {
    Some(match name {
        Sig::HUP => HUP,
        Sig::INT => 2,
        Sig::QUIT => 3,
        Sig::ILL => 4,
        Sig::ABRT => 6,
        Sig::FPE => 8,
        Sig::KILL => KILL,
        Sig::USR1 => 10,
        Sig::SEGV => 11,
        Sig::Custom(name) if name == "USR2" => 12,
        Sig::PIPE => PIPE,
        Sig::ALRM => 14,
        Sig::TERM => TERM,
        Sig::Custom(_) => return None,
    })
}

/// A signal that SSH does not define gets the name that OpenSSH uses for all of them.
pub(super) fn name(number: i32) -> Sig {
    const NAMES: [&str; 15] = [
        "HUP", "INT", "QUIT", "ILL", "", "ABRT", "", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM",
        "TERM",
    ];
    let name = (1..).zip(NAMES).find(|(known, name)| *known == number && !name.is_empty());
    Sig::Custom(name.map_or("SIG@openssh.com", |(_, name)| name).to_owned())
}
