//! Tests of the parts that do no I/O. `tests/store` runs the public API against real stores.

mod formats;
mod fuzz;
mod urls;
