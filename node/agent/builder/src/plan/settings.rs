//! Evaluates the instructions that change only an image's configuration.

use parse_dockerfile::{
    Command, HealthcheckArguments, HealthcheckInstruction, Instruction, JsonOrStringArray, UnescapedString,
};
use serde_json::{Value, json};

use super::scope::{Globals, Scope, flag};
use crate::dockerfile::{Budget, Statement};
use crate::error::{Result, bail};
use crate::image::Config;

/// The most variables of an image. Setting one searches them all.
const MAX_VARIABLES: usize = 4_096;
/// The memory that an exposed port counts for.
const PORT_BYTES: usize = 64;
/// A longer duration can overflow, and then its parser panics.
const MAX_DURATION_BYTES: usize = 20;

pub(super) fn apply(statement: &Statement, scope: &mut Scope, globals: &Globals<'_>) -> Result<()> {
    let lookup = |name: &str| scope.variable(name);
    let (words, text) = (globals.expander(&lookup), statement.arguments(0));
    match statement.instruction()? {
        Instruction::From(_) => {}
        Instruction::Arg(_) => scope.declare(text, globals)?,
        Instruction::Env(_) => {
            for (name, value) in words.pairs(text)? {
                if scope.metadata.config.env.len() >= MAX_VARIABLES {
                    bail!("the image has more than {MAX_VARIABLES} environment variables");
                }
                scope.metadata.config.set_variable(&name, &value);
            }
        }
        Instruction::Label(_) => {
            let labels = words.pairs(text)?;
            scope.metadata.config.labels.extend(labels);
        }
        Instruction::Expose(_) => {
            for word in words.word(text)?.split_whitespace() {
                expose(word, &mut scope.metadata.config, &globals.budget)?;
            }
        }
        Instruction::Volume(volume) => {
            let paths = match &volume.arguments {
                JsonOrStringArray::Json(paths) => &paths.value,
                JsonOrStringArray::String(paths) => paths,
            };
            let paths = paths.iter().map(|path| words.word(&path.value)).collect::<Result<Vec<_>>>()?;
            if paths.iter().any(String::is_empty) {
                bail!("VOLUME has an empty path");
            }
            scope.metadata.config.volumes.extend(paths.into_iter().map(|path| (path, json!({}))));
        }
        Instruction::User(_) => scope.metadata.config.user = words.word(text)?,
        Instruction::Stopsignal(_) => scope.metadata.config.stop_signal = words.word(text)?,
        Instruction::Maintainer(_) => scope.metadata.author = Some(text.to_owned()),
        Instruction::Shell(shell) => scope.metadata.config.shell = strings(&shell.arguments),
        Instruction::Healthcheck(check) => {
            scope.metadata.config.healthcheck = healthcheck(&check, statement)?
        }
        Instruction::Cmd(cmd) => {
            let config = &mut scope.metadata.config;
            config.cmd = exec_form(&cmd.arguments).unwrap_or_else(|| config.in_shell(text));
            scope.has_own_cmd = true;
        }
        Instruction::Entrypoint(entrypoint) => {
            let config = &mut scope.metadata.config;
            config.entrypoint = exec_form(&entrypoint.arguments).unwrap_or_else(|| config.in_shell(text));
            if !scope.has_own_cmd {
                config.cmd.clear();
            }
        }
        _ => bail!("{} is not supported", statement.keyword()),
    }
    Ok(())
}

/// The arguments of a command that is written as a JSON array.
pub(super) fn exec_form(command: &Command<'_>) -> Option<Vec<String>> {
    if let Command::Exec(args) = command { Some(strings(&args.value)) } else { None }
}

fn strings(words: &[UnescapedString<'_>]) -> Vec<String> {
    words.iter().map(|word| word.value.to_string()).collect()
}

fn expose(word: &str, config: &mut Config, budget: &Budget) -> Result<()> {
    let (ports, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    // Docker ignores a host port.
    let ports = ports.rsplit_once(':').map_or(ports, |(_, ports)| ports);
    let ((first, last), protocol) =
        (ports.split_once('-').unwrap_or((ports, ports)), protocol.to_lowercase());
    match (first.parse::<u16>(), last.parse::<u16>(), &*protocol) {
        (Ok(first), Ok(last), "tcp" | "udp" | "sctp") if first <= last => {
            budget.spend((first..=last).len() * PORT_BYTES)?;
            config.exposed_ports.extend((first..=last).map(|port| (format!("{port}/{protocol}"), json!({}))));
            Ok(())
        }
        _ => bail!("EXPOSE has the invalid port {word:?}; write it like 80, 53/udp or 8000-8010"),
    }
}

fn healthcheck(check: &HealthcheckInstruction<'_>, statement: &Statement) -> Result<Value> {
    let HealthcheckArguments::Cmd { arguments, .. } = &check.arguments else {
        return Ok(json!({"Test": ["NONE"]}));
    };
    let mut value = match exec_form(arguments) {
        Some(args) => json!({"Test": ([vec!["CMD".to_owned()], args].concat())}),
        None => json!({"Test": ["CMD-SHELL", statement.arguments(check.options.len() + 1)]}),
    };
    for (name, field) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start-period", "StartPeriod"),
        ("start-interval", "StartInterval"),
    ] {
        let Some(text) = flag(&check.options, name) else { continue };
        if text.len() > MAX_DURATION_BYTES {
            bail!("HEALTHCHECK --{name} is longer than {MAX_DURATION_BYTES} bytes; write it like 1m30s");
        }
        match humantime::parse_duration(text).map(|duration| i64::try_from(duration.as_nanos())) {
            Ok(Ok(nanos)) => value[field] = json!(nanos),
            _ => bail!("HEALTHCHECK --{name}={text} is not a duration; write it like 30s or 1m30s"),
        }
    }
    if let Some(text) = flag(&check.options, "retries") {
        let Ok(retries) = text.parse::<u32>() else { bail!("HEALTHCHECK --retries={text} is not a number") };
        value["Retries"] = json!(retries);
    }
    Ok(value)
}
