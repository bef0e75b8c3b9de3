//! Evaluates the instructions that change only an image's configuration.

use serde_json::{Value, json};

use super::scope::{Globals, Scope};
use crate::error::{Result, bail};
use crate::image::Config;
use crate::syntax::{Budget, Clause, Statement, json_form, split_keyword};

/// The most variables of an image. Setting one searches them all.
const MAX_VARIABLES: usize = 4_096;
/// The memory that an exposed port counts for.
const PORT_BYTES: usize = 64;
/// A longer duration can overflow, and then its parser panics.
const MAX_DURATION_BYTES: usize = 20;
/// The names of Linux's signals, except the real-time ones.
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV STKFLT \
                       STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ";

pub(super) fn apply(statement: &Statement, scope: &mut Scope, globals: &Globals<'_>) -> Result<()> {
    let lookup = |name: &str| scope.variable(name);
    let words = globals.expander(&lookup);
    let text = statement.arguments.as_str();
    match &*statement.keyword {
        "ARG" => scope.declare(text, globals)?,
        "ENV" => {
            for (name, value) in words.pairs(text)? {
                if scope.metadata.config.env.len() >= MAX_VARIABLES {
                    bail!("the image has more than {MAX_VARIABLES} environment variables");
                }
                scope.set_variable(&name, &value);
            }
        }
        "LABEL" => {
            let labels = words.pairs(text)?;
            scope.metadata.config.labels.extend(labels);
        }
        "EXPOSE" => {
            for word in words.word(text)?.split_whitespace() {
                expose(word, &mut scope.metadata.config, &globals.budget)?;
            }
        }
        "VOLUME" => {
            let paths = statement.list(words.escape)?;
            let paths = paths.iter().map(|path| words.word(path.trim())).collect::<Result<Vec<_>>>()?;
            if paths.iter().any(String::is_empty) {
                bail!("VOLUME has an empty path");
            }
            scope.metadata.config.volumes.extend(paths.into_iter().map(|path| (path, json!({}))));
        }
        "USER" => scope.metadata.config.user = words.word(text)?,
        "STOPSIGNAL" => scope.metadata.config.stop_signal = checked_signal(words.word(text)?)?,
        "MAINTAINER" => scope.metadata.author = Some(text.to_owned()),
        "ONBUILD" => scope.metadata.config.on_build.push(statement.with_heredocs()),
        "SHELL" => match json_form(text)? {
            Some(shell) if !shell.is_empty() => scope.metadata.config.shell = shell,
            _ => bail!(r#"SHELL needs a JSON array; write it like ["/bin/bash", "-c"]"#),
        },
        "HEALTHCHECK" => scope.metadata.config.healthcheck = healthcheck(statement)?,
        "CMD" => {
            let config = &mut scope.metadata.config;
            config.cmd = json_form(text)?.unwrap_or_else(|| config.in_shell(text));
            scope.has_own_cmd = true;
        }
        "ENTRYPOINT" => {
            let config = &mut scope.metadata.config;
            config.entrypoint = json_form(text)?.unwrap_or_else(|| config.in_shell(text));
            // An inherited `CMD` holds the arguments of the base's entry point.
            if !scope.has_own_cmd {
                config.cmd.clear();
            }
        }
        _ => bail!("{} is not supported", statement.keyword),
    }
    Ok(())
}

fn checked_signal(text: String) -> Result<String> {
    let name = text.to_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let number = name.strip_prefix("RTMIN+").or(name.strip_prefix("RTMAX-")).unwrap_or(name);
    if !SIGNALS.split(' ').chain(["RTMIN", "RTMAX"]).any(|known| known == name)
        && number.parse::<u8>().is_err()
    {
        bail!("STOPSIGNAL has the unknown signal {text:?}; write it like SIGTERM or 15");
    }
    Ok(text)
}

fn expose(word: &str, config: &mut Config, budget: &Budget) -> Result<()> {
    let word = word.strip_suffix('/').unwrap_or(word);
    let (ports, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    // Docker ignores a host port.
    let ports = ports.rsplit_once(':').map_or(ports, |(_, ports)| ports);
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let protocol = protocol.to_lowercase();
    match (first.parse::<u16>(), last.parse::<u16>(), &*protocol) {
        (Ok(first), Ok(last), "tcp" | "udp" | "sctp") if first <= last => {
            budget.spend((first..=last).len() * PORT_BYTES)?;
            config.exposed_ports.extend((first..=last).map(|port| (format!("{port}/{protocol}"), json!({}))));
            Ok(())
        }
        _ => bail!("EXPOSE has the invalid port {word:?}; write it like 80, 53/udp or 8000-8010"),
    }
}

fn healthcheck(statement: &Statement) -> Result<Value> {
    let Clause { keyword: kind, arguments: command } = split_keyword(&statement.arguments);
    let mut value = match (&*kind, json_form(command)?) {
        ("NONE", _) if command.is_empty() => return Ok(json!({"Test": ["NONE"]})),
        ("CMD", Some(args)) if !args.is_empty() => json!({"Test": ([vec!["CMD".to_owned()], args].concat())}),
        ("CMD", None) if !command.is_empty() => json!({"Test": ["CMD-SHELL", command]}),
        _ => bail!("expected HEALTHCHECK CMD and a command, or HEALTHCHECK NONE"),
    };
    for (name, field) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start-period", "StartPeriod"),
        ("start-interval", "StartInterval"),
    ] {
        let Some(text) = statement.flags.get(name) else { continue };
        if text.len() > MAX_DURATION_BYTES {
            bail!("HEALTHCHECK --{name} is longer than {MAX_DURATION_BYTES} bytes; write it like 1m30s");
        }
        // A fraction may lack its leading zero.
        let padded = if text.starts_with('.') { format!("0{text}") } else { text.to_owned() };
        match humantime::parse_duration(&padded).map(|duration| i64::try_from(duration.as_nanos())) {
            Ok(Ok(0)) => {}
            Ok(Ok(nanos)) => value[field] = json!(nanos),
            _ => bail!("HEALTHCHECK --{name}={text} is not a duration; write it like 30s or 1m30s"),
        }
    }
    if let Some(text) = statement.flags.get("retries").filter(|text| *text != "0") {
        let Ok(retries) = text.parse::<u32>() else { bail!("HEALTHCHECK --retries={text} is not a number") };
        value["Retries"] = json!(retries);
    }
    Ok(value)
}
