//! Applies the terminal modes of an SSH client (RFC 4254, section 8, and RFC 8160).

use std::collections::BTreeMap;

use rustix::termios::{ControlModes, InputModes, LocalModes, OutputModes, SpecialCodeIndex, Termios};

const CHARACTERS: [(u32, SpecialCodeIndex); 15] = [
    (1, SpecialCodeIndex::VINTR),
    (2, SpecialCodeIndex::VQUIT),
    (3, SpecialCodeIndex::VERASE),
    (4, SpecialCodeIndex::VKILL),
    (5, SpecialCodeIndex::VEOF),
    (6, SpecialCodeIndex::VEOL),
    (7, SpecialCodeIndex::VEOL2),
    (8, SpecialCodeIndex::VSTART),
    (9, SpecialCodeIndex::VSTOP),
    (10, SpecialCodeIndex::VSUSP),
    (12, SpecialCodeIndex::VREPRINT),
    (13, SpecialCodeIndex::VWERASE),
    (14, SpecialCodeIndex::VLNEXT),
    (16, SpecialCodeIndex::VSWTC),
    (18, SpecialCodeIndex::VDISCARD),
];
const INPUT: [(u32, InputModes); 13] = [
    (30, InputModes::IGNPAR),
    (31, InputModes::PARMRK),
    (32, InputModes::INPCK),
    (33, InputModes::ISTRIP),
    (34, InputModes::INLCR),
    (35, InputModes::IGNCR),
    (36, InputModes::ICRNL),
    (37, InputModes::IUCLC),
    (38, InputModes::IXON),
    (39, InputModes::IXANY),
    (40, InputModes::IXOFF),
    (41, InputModes::IMAXBEL),
    (42, InputModes::IUTF8),
];
const LOCAL: [(u32, LocalModes); 13] = [
    (50, LocalModes::ISIG),
    (51, LocalModes::ICANON),
    (52, LocalModes::XCASE),
    (53, LocalModes::ECHO),
    (54, LocalModes::ECHOE),
    (55, LocalModes::ECHOK),
    (56, LocalModes::ECHONL),
    (57, LocalModes::NOFLSH),
    (58, LocalModes::TOSTOP),
    (59, LocalModes::IEXTEN),
    (60, LocalModes::ECHOCTL),
    (61, LocalModes::ECHOKE),
    (62, LocalModes::PENDIN),
];
const OUTPUT: [(u32, OutputModes); 6] = [
    (70, OutputModes::OPOST),
    (71, OutputModes::OLCUC),
    (72, OutputModes::ONLCR),
    (73, OutputModes::OCRNL),
    (74, OutputModes::ONOCR),
    (75, OutputModes::ONLRET),
];
/// A pseudo-terminal always has 8 bits without parity, so the other control modes have no effect.
const CONTROL: [(u32, ControlModes); 1] = [(93, ControlModes::PARODD)];
const OUTPUT_SPEED: u32 = 129;
/// The value of a character that is disabled: in SSH, and in Linux.
const NO_CHARACTER: u32 = 255;
const DISABLED: u8 = 0;

/// Modes that Linux lacks are ignored, as sshd does.
pub(super) fn apply(modes: &BTreeMap<u32, u32>, terminal: &mut Termios) {
    for (index, value) in given(&CHARACTERS, modes) {
        terminal.special_codes[index] = if value == NO_CHARACTER { DISABLED } else { value as u8 };
    }
    given(&INPUT, modes).for_each(|(flag, value)| terminal.input_modes.set(flag, value != 0));
    given(&LOCAL, modes).for_each(|(flag, value)| terminal.local_modes.set(flag, value != 0));
    given(&OUTPUT, modes).for_each(|(flag, value)| terminal.output_modes.set(flag, value != 0));
    given(&CONTROL, modes).for_each(|(flag, value)| terminal.control_modes.set(flag, value != 0));
    // The input has the same speed. A speed of 0 would mean a hangup.
    if let Some(&speed @ 1..) = modes.get(&OUTPUT_SPEED) {
        let _ = terminal.set_output_speed(speed);
    }
}

/// The settings of `table` that the client has sent, with their values.
fn given<T: Copy>(table: &[(u32, T)], modes: &BTreeMap<u32, u32>) -> impl Iterator<Item = (T, u32)> {
    table.iter().filter_map(|(code, setting)| Some((*setting, *modes.get(code)?)))
}
