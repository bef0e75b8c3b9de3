//! `Eq` and `Hash` for messages that were released with them, and have since gained floating-point statistics.
//!
//! Equal messages have equal encodings, because maps are ordered and a zero of either sign is omitted. Statistics are
//! never NaN. `build/main.rs` derives these traits where that is possible.

use std::hash::{Hash, Hasher};

use prost::Message;

use crate::v1;

macro_rules! hash_encoding {
    ($($message:ty),+) => {$(
        impl Eq for $message {}

        impl Hash for $message {
            fn hash<H: Hasher>(&self, state: &mut H) {
                let mut encoded = Vec::new();
                // Encoding fails only if the buffer is full, and a vector grows.
                let _ = self.encode(&mut encoded);
                encoded.hash(state);
            }
        }
    )+};
}

hash_encoding!(v1::ExecOutput, v1::ExecSandboxResponse, v1::Heartbeat, v1::TunnelUp, v1::exec_output::Output);

/// For messages with points, which are never NaN. They are optional, so the sign of a zero is encoded, and the hash must leave them out.
macro_rules! with_points {
    ($($message:ident: $($field:ident)*;)*) => {$(
        impl Eq for v1::$message {}

        impl Hash for v1::$message {
            fn hash<H: Hasher>(&self, state: &mut H) {
                $(self.$field.hash(state);)*
            }
        }
    )*};
}

with_points! {
    JobCase: stdin expected_output group checker_args;
    CaseResult: status exit_code stdout stderr wall_time cpu_time message;
    CaseSummary: verdict accepted total;
}
