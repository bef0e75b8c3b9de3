//! The template `judge`, which has the compilers of the built-in languages.

use sandkeeper_proto::v1;

/// Node.js is Debian's: with version 24, a program that fits its memory limit but makes much garbage exceeds it.
pub(super) const PACKAGES: &str = r#"ARG EXTRA_PACKAGES
# Data sets of programming tasks import these libraries.
ARG PACKAGES="default-jdk-headless g++ golang-go nodejs pypy3 python-is-python3 python3 python3-gmpy2 \
python3-networkx python3-numpy python3-pandas python3-pytest python3-scipy python3-sortedcontainers python3-sympy rustc \
$EXTRA_PACKAGES"
# Slim images lack this directory, which Java's packages need.
RUN mkdir -p /usr/share/man/man1"#;
pub(super) const INSTRUCTIONS: &str = include_str!("judge.Dockerfile");
/// Enough for a compiler, or for a solution with its checker, so that most jobs can use a warm instance.
const MEMORY_BYTES: i64 = 1 << 30;

pub(super) fn spec() -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest {
        command: vec![":pause".to_owned()],
        network: v1::NetworkMode::None.into(),
        resources: Some(v1::Resources { cpu_millis: None, memory_bytes: Some(MEMORY_BYTES) }),
        ..Default::default()
    }
}
