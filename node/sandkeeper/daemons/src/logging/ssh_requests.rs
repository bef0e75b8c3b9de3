//! Passes the SSH library's warnings to the gateway, which learns of some requests only through them.

use std::fmt::Debug;

use sandkeeper_gateway::SshListener;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Context, Layer};

/// Lets those warnings through a filter.
pub(super) fn admit(filter: EnvFilter) -> EnvFilter {
    let directive = format!("{}=warn", SshListener::LOG_TARGET).parse();
    directive.into_iter().fold(filter, EnvFilter::add_directive)
}

/// Keeps the warnings that the gateway takes out of the log.
pub(super) struct Intercept;

impl<S: Subscriber> Layer<S> for Intercept {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let mut is_taken = false;
        // Every record of the `log` crate has this target.
        if event.metadata().target() == "log" && *event.metadata().level() == Level::WARN {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                is_taken |= field.name() == "message" && SshListener::intercept_log(&format!("{value:?}"));
            });
        }
        !is_taken
    }
}
