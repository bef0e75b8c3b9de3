//! Redaction and escaping, by example.

mod redactor;
mod text;
