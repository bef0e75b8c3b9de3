//! The devices that an agent offers, as its hello and its heartbeats report them.

use parking_lot::Mutex;
use sandkeeper_proto::text::shorten;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{MAX_AGENT_DEVICES, is_device_name};

/// The most errors that are kept for an agent, and the most bytes of each.
const MAX_ERRORS: usize = 16;
const ERROR_BYTES: usize = 512;

/// An agent's newest report about its devices, within the limits of the state.
#[derive(Debug, Default)]
pub struct OfferedDevices(Mutex<v1::OfferedDevices>);

impl OfferedDevices {
    /// Starts with the report in a hello.
    pub fn new(report: v1::OfferedDevices) -> Self {
        Self(Mutex::new(bounded(report)))
    }

    /// Records the report in a heartbeat.
    pub fn replace(&self, report: v1::OfferedDevices) {
        *self.0.lock() = bounded(report);
    }

    /// Their CDI names, sorted.
    pub(super) fn names(&self) -> Vec<String> {
        self.0.lock().names.clone()
    }

    /// Why the agent does not offer other devices.
    pub fn errors(&self) -> Vec<String> {
        self.0.lock().errors.clone()
    }
}

/// Leaves out what the decider would reject, because a rejected registration disconnects the agent with all its sandboxes.
fn bounded(report: v1::OfferedDevices) -> v1::OfferedDevices {
    let v1::OfferedDevices { mut names, errors } = report;
    names.sort_unstable();
    names.dedup();
    let reported = names.len();
    let names: Vec<_> =
        names.iter().filter(|name| is_device_name(name)).take(MAX_AGENT_DEVICES).cloned().collect();
    let own_error = (names.len() < reported).then(|| {
        format!(
            "the control node ignores {} of the agent's {reported} devices: it accepts at most {MAX_AGENT_DEVICES}, with \
             names of the form VENDOR/CLASS=NAME; correct the agent's CDI files",
            reported - names.len()
        )
    });
    let printable = |error: &String| shorten(error, ERROR_BYTES).replace(char::is_control, " ");
    let errors = own_error.iter().chain(&errors).take(MAX_ERRORS).map(printable).collect();
    v1::OfferedDevices { names, errors }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sorted_and_invalid_ones_become_an_error() {
        let names = ["a.com/gpu=1", "a.com/gpu=0", "/dev/sda", "a.com/gpu=1", ""].map(str::to_owned).into();
        let devices =
            OfferedDevices::new(v1::OfferedDevices { names, errors: vec!["b.json:\ndamaged".into()] });
        assert_eq!(devices.names(), ["a.com/gpu=0", "a.com/gpu=1"]);
        let errors = devices.errors();
        assert!(errors[0].contains("ignores 2 of the agent's 4 devices"), "{errors:?}");
        assert_eq!(errors[1..], ["b.json: damaged"]);

        devices.replace(v1::OfferedDevices::default());
        assert!(devices.names().is_empty() && devices.errors().is_empty());
    }

    #[test]
    fn a_report_is_bounded() {
        let report = |count: usize| v1::OfferedDevices {
            names: (0..count).map(|index| format!("a.com/gpu={index}")).collect(),
            errors: Vec::new(),
        };
        let largest = bounded(report(MAX_AGENT_DEVICES));
        assert_eq!((largest.names.len(), largest.errors.len()), (MAX_AGENT_DEVICES, 0));

        let errors = vec!["x".repeat(4 * ERROR_BYTES); 2 * MAX_ERRORS];
        let larger = bounded(v1::OfferedDevices { errors, ..report(MAX_AGENT_DEVICES + 1) });
        assert_eq!((larger.names.len(), larger.errors.len()), (MAX_AGENT_DEVICES, MAX_ERRORS));
        assert!(larger.errors.iter().all(|error| error.len() <= ERROR_BYTES));
    }
}
