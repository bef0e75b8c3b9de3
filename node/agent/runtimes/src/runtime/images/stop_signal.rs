//! Parses the stop signal of an image.

use nix::sys::signal::Signal;

/// The real-time signals as glibc and Docker number them.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;

/// The number of the signal that `text` names, with or without `SIG`. SIGTERM if there is none, or it is invalid.
pub(super) fn stop_signal(text: Option<&str>) -> i32 {
    text.and_then(parse).unwrap_or(Signal::SIGTERM as i32)
}

fn parse(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse() {
        return (1..=RTMAX).contains(&number).then_some(number);
    }
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    for (prefix, base) in [("RTMIN", RTMIN), ("RTMAX", RTMAX)] {
        if let Some(offset) = name.strip_prefix(prefix) {
            let offset: i8 = if offset.is_empty() { 0 } else { offset.parse().ok()? };
            return Some(base + i32::from(offset)).filter(|number| (RTMIN..=RTMAX).contains(number));
        }
    }
    format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_signal_is_a_name_or_a_number() {
        assert_eq!(stop_signal(None), 15);
        let valid = [("SIGQUIT", 3), ("quit", 3), ("3", 3), ("37", 37), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)];
        for (text, number) in valid {
            assert_eq!(stop_signal(Some(text)), number, "{text}");
        }
        for invalid in ["", "0", "-9", "65", "SIGRTMAX+1", "SIGRTMIN+x", "SIGNONE"] {
            assert_eq!(stop_signal(Some(invalid)), 15, "{invalid}");
        }
    }
}
