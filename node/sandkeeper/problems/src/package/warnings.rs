//! Prints a bounded number of warnings about a package.

use std::sync::atomic::{AtomicUsize, Ordering};

use sandkeeper_cli_base::output;

const MAX_WARNINGS: usize = 100;

/// A command reads one package.
static COUNT: AtomicUsize = AtomicUsize::new(0);

pub fn warning(message: &str) {
    match COUNT.fetch_add(1, Ordering::Relaxed) {
        ..MAX_WARNINGS => output::warning(&format!("{message:.1000}")),
        MAX_WARNINGS => output::warning("further warnings about the package are not shown"),
        _ => {}
    }
}
