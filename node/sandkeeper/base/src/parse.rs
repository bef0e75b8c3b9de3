//! Parsers for the values of flags, environment variables and files. Each error says how to write the value.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Command, ValueEnum};
use sandkeeper_client::v1;
use sandkeeper_egress_rules::Rule;
use sandkeeper_transport::address::{Address, AddressError, Host};

use crate::output::note;
pub use crate::parse_error::ParseError;
use crate::suggest;

/// The smallest plausible amount of memory or disk space that is written as a number of bytes.
const SMALLEST_BARE_SIZE: u64 = 1 << 20;
/// The overcommit ratios that the API accepts, in thousandths.
const RATIOS: RangeInclusive<u32> = 1000..=1_000_000;

/// Thousandths of a CPU, as `500m`, `0.5` or `2`.
pub fn cpu(text: &str) -> Result<u64, ParseError> {
    let wrong = || {
        ParseError::from(format!("`{text}` is not an amount of CPU; use millicores (500m) or CPUs (0.5, 2)"))
    };
    if let Some(millis) = text.strip_suffix('m') {
        return digits(millis).ok_or_else(wrong);
    }
    if text.split_once('.').is_some_and(|(_, part)| part.len() > 3) {
        return Err(format!("`{text}` is more precise than 1m, the smallest amount of CPU").into());
    }
    thousandths(text).ok_or_else(wrong)
}

/// An overcommit ratio in thousandths, as `20` or `1.5`.
pub fn ratio(text: &str) -> Result<u32, ParseError> {
    let millis = thousandths(text).and_then(|millis| u32::try_from(millis).ok());
    millis.filter(|millis| RATIOS.contains(millis)).ok_or_else(|| {
        "a ratio must be from 1 to 1000, with at most 3 decimals; with 4, a sandbox reserves a quarter of its limit".into()
    })
}

/// A number with at most three decimals, multiplied by 1000.
fn thousandths(text: &str) -> Option<u64> {
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let missing_digits = 3_u32.checked_sub(u32::try_from(part.len()).ok()?)?;
    digits(whole)?.checked_mul(1000)?.checked_add(digits(part)? * 10_u64.pow(missing_digits))
}

/// A request for devices, as `KIND[=N]`. The cluster checks the kind.
pub fn device(text: &str) -> Result<String, ParseError> {
    const KINDS: &str = "name a kind that an agent offers with --device-kind, such as nvidia.com/gpu";
    if text.starts_with('/') {
        return Err(
            format!("`{text}` is a path, but the cluster chooses the agent and the device; {KINDS}").into()
        );
    }
    let (kind, count) = text.split_once('=').unwrap_or((text, "1"));
    if kind.is_empty() {
        return Err(format!("the kind is missing; {KINDS}").into());
    }
    device_count(count)?;
    Ok(text.to_owned())
}

/// A number of GPUs. Returns the request for these devices.
pub fn gpus(text: &str) -> Result<String, ParseError> {
    Ok(format!("gpu={}", device_count(text)?))
}

/// Docker takes `all`, an index or a name in this place.
fn device_count(text: &str) -> Result<u64, ParseError> {
    digits(text).filter(|count| *count > 0).ok_or_else(|| {
        format!(
            "`{text}` is not a count of at least 1; the cluster chooses the devices, so give their number, and not \
             `all`, an index or a name"
        )
        .into()
    })
}

/// A number of bytes, as `4096`, `64MiB` or `1G`.
pub fn bytes(text: &str) -> Result<u64, ParseError> {
    sandkeeper_client::parse_size(text).map_err(ParseError::new)
}

/// An amount of memory or disk space. Like [`bytes`], but a small number without a unit is rejected.
pub fn size(text: &str) -> Result<u64, ParseError> {
    match bytes(text)? {
        size @ 1..SMALLEST_BARE_SIZE if text.trim_end().ends_with(|c: char| c.is_ascii_digit()) => {
            let or_larger = if size < 1024 { format!(" or {size}GiB") } else { String::new() };
            Err(format!("`{text}` has no unit and would be {size} bytes; did you mean {size}MiB{or_larger}?")
                .into())
        }
        size => Ok(size),
    }
}

/// The size of a volume. The API reads 0 as the default size, so 0 is rejected here.
pub fn volume_size(text: &str) -> Result<u64, ParseError> {
    match size(text)? {
        0 => Err("a volume cannot be empty; use a size such as 5GiB".into()),
        size => Ok(size),
    }
}

/// A named volume in a sandbox, as `NAME:/PATH`, `NAME:/PATH:ro` or `NAME:/PATH:rw`.
pub fn mount(text: &str) -> Result<v1::VolumeMount, ParseError> {
    let (volume, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [volume, path] | [volume, path, "rw"] => (volume, path, false),
        [volume, path, "ro"] => (volume, path, true),
        _ => return Err(format!("`{text}` is not NAME:/PATH or NAME:/PATH:ro").into()),
    };
    if volume.is_empty() || volume.starts_with(['.', '~']) || volume.contains('/') {
        return Err(format!(
            "`{text}` does not start with a volume name; host directories cannot be mounted, so create a volume with \
             `sandkeeper volume create NAME`"
        ).into());
    }
    if !path.starts_with('/') {
        return Err(format!(
            "the mount path in `{text}` is not absolute; use a value such as {volume}:/data"
        )
        .into());
    }
    Ok(v1::VolumeMount { volume: volume.to_owned(), path: path.to_owned(), read_only, ..Default::default() })
}

/// A duration, as `10m`, `1h 30m`, `1.5s` or `+500ms`.
pub fn duration(text: &str) -> Result<Duration, ParseError> {
    sandkeeper_client::parse_duration(text.strip_prefix('+').unwrap_or(text)).map_err(|error| {
        format!("`{text}` is not a duration ({error}); use a value such as 30s, 10m or 1h 30m").into()
    })
}

/// `KEY=VALUE`; the value may be empty and may contain `=`.
pub fn pair(text: &str) -> Result<(String, String), ParseError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("`{text}` is not KEY=VALUE").into()),
    }
}

/// `KEY[=SOURCE]`, as `KEY` and the value of this process's variable `SOURCE`.
pub fn own_variable(text: &str) -> Result<(String, String), ParseError> {
    let (key, source) = text.split_once('=').unwrap_or((text, text));
    let value =
        std::env::var(source).map_err(|_| "no variable of that name is exported, or it is not UTF-8")?;
    Ok((key.to_owned(), value))
}

/// A TCP port other than 0, in the API's type.
pub fn port(text: &str) -> Result<i32, ParseError> {
    tcp_port(text).map(i32::from)
}

/// A TCP port other than 0.
pub fn tcp_port(text: &str) -> Result<u16, ParseError> {
    match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(format!("`{text}` is not a port from 1 to 65535").into()),
    }
}

/// A port that a sandbox listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedPort {
    pub port: i32,
    /// The host port that leads to it, if the user has chosen one.
    pub host_port: Option<i32>,
}

/// A port, or `HOSTPORT:PORT`.
pub fn published_port(text: &str) -> Result<PublishedPort, ParseError> {
    match text.split_once(':') {
        Some((host_port, inside)) => {
            Ok(PublishedPort { host_port: Some(port(host_port)?), port: port(inside)? })
        }
        None => Ok(PublishedPort { host_port: None, port: port(text)? }),
    }
}

/// The target of an HTTP probe, as `PORT` or `PORT/PATH`.
pub fn http_check(text: &str) -> Result<v1::HttpCheck, ParseError> {
    let end = text.find('/').unwrap_or(text.len());
    let (number, path) = text.split_at(end);
    Ok(v1::HttpCheck { port: port(number)?, path: path.to_owned() })
}

/// Ports from the lowest to the highest, `20000-29999`.
pub fn port_range(text: &str) -> Result<RangeInclusive<u16>, ParseError> {
    let bounds = text.split_once('-').map(|(first, last)| (first.parse(), last.parse()));
    match bounds {
        Some((Ok(first), Ok(last))) if 0 < first && first <= last => Ok(first..=last),
        _ => Err(format!("`{text}` is not a port range; use FIRST-LAST, such as 20000-29999").into()),
    }
}

/// Collects labels. The last value of a key counts, with a warning.
pub fn last_values(flag: &str, pairs: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for (key, value) in pairs {
        let replaced = labels.insert(key.clone(), value.clone());
        if let Some(other) = replaced.filter(|other| *other != value) {
            note(format!("warning: {flag} gives `{key}` two values; `{value}` replaces `{other}`"));
        }
    }
    labels
}

/// What happens to an idle or expired sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum IdleAction {
    /// Freeze its processes, and keep its memory
    Suspend,
    /// Stop it, and keep its volumes
    Stop,
}

/// A destination of an egress rule. Returns its normal form.
pub fn destination(text: &str) -> Result<String, ParseError> {
    text.trim().parse::<Rule>().map(|rule| rule.to_string()).map_err(ParseError::new)
}

/// The URL of a gateway.
pub fn gateway_url(text: &str) -> Result<reqwest::Url, ParseError> {
    let url = reqwest::Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| "expected a URL such as https://sandboxes.example.com:8443".into())
}

/// A parser for a value that may hold a credential. Unlike clap's own errors, its errors do not quote the value.
pub struct Confidential<T, E>(pub fn(&str) -> Result<T, E>);

// A derived implementation would require `E: Clone`.
impl<T, E> Clone for Confidential<T, E> {
    fn clone(&self) -> Self {
        Self(self.0)
    }
}

impl<T: Clone + Send + Sync + 'static, E: fmt::Display + 'static> TypedValueParser for Confidential<T, E> {
    type Value = T;

    fn parse_ref(&self, _: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        let invalid = |why: &dyn fmt::Display| {
            let arg = arg.map_or_default(ToString::to_string);
            clap::Error::raw(ErrorKind::ValueValidation, format!("invalid value for '{arg}': {why}"))
        };
        let text = value.to_str().ok_or_else(|| invalid(&"it is not valid UTF-8"))?;
        (self.0)(text).map_err(|why| invalid(&why))
    }
}

/// A fraction from 0 to 1.
pub fn share(text: &str) -> Result<f64, ParseError> {
    match text.parse::<f64>() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err(format!("`{text}` is not a fraction from 0 to 1").into()),
    }
}

/// A whole number.
pub fn number<T: FromStr>(text: &str) -> Result<T, ParseError> {
    typed(text, "a whole number in the range of this setting")
}

/// A value whose type has its own syntax. `expected` describes it.
pub fn typed<T: FromStr>(text: &str, expected: &str) -> Result<T, ParseError> {
    text.trim().parse().map_err(|_| format!("`{text}` is not {expected}").into())
}

/// A boolean, as `true`, `yes`, `on` or `1`, their opposites, or their initials.
pub fn boolean(text: &str) -> Result<bool, ParseError> {
    match text.to_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err(format!("`{text}` is not true or false").into()),
    }
}

/// One of the values of a flag.
pub fn choice<T: ValueEnum>(text: &str) -> Result<T, ParseError> {
    T::from_str(text, true).map_err(|_| {
        let values: Vec<_> = T::value_variants().iter().filter_map(T::to_possible_value).collect();
        let names = values.iter().map(clap::builder::PossibleValue::get_name);
        format!("unknown value `{text}`; {}", suggest::did_you_mean(text, names)).into()
    })
}

/// An entry of a comma-separated list. It is `None` if it is blank, as after a trailing comma.
pub type Entry<T> = Option<T>;

/// A parser for the entries of a list, which ignores the blanks around each.
pub fn entry<T, E>(parse: fn(&str) -> Result<T, E>) -> impl Fn(&str) -> Result<Entry<T>, E> + Clone {
    move |text| Some(text.trim()).filter(|text| !text.is_empty()).map(parse).transpose()
}

/// Any text, for a value that is checked later.
pub fn any(text: &str) -> Result<String, ParseError> {
    Ok(text.to_owned())
}

/// An address to dial, as `HOST:PORT`.
pub fn address(text: &str) -> Result<String, ParseError> {
    let address = text.trim().parse::<Address>();
    address.map(|address| address.to_string()).map_err(|error| format!("{error}; expected HOST:PORT").into())
}

/// An address to listen on, as `IP:PORT`. Port 0 lets the kernel choose.
pub fn listen_address(text: &str) -> Result<SocketAddr, ParseError> {
    text.trim().parse().map_err(|_| {
        let why = text
            .trim()
            .parse::<Address>()
            .map_or_else(|error| error.to_string(), |_| "the host must be an IP address".to_owned());
        format!("cannot listen on `{text}`: {why}; use IP:PORT, such as 127.0.0.1:7600 or 0.0.0.0:7600")
            .into()
    })
}

/// Whether the text is one label of a DNS name.
pub fn is_dns_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && label.trim_matches('-') == label
}

/// An image registry, as `HOST` or `HOST:PORT`.
pub fn registry(text: &str) -> Result<String, ParseError> {
    let checked = match text.parse::<Host>() {
        Err(AddressError::UnexpectedPort) => text.parse::<Address>().map(drop),
        host => host.map(drop),
    };
    checked
        .map(|()| text.to_owned())
        .map_err(|error| format!("`{text}` is not HOST or HOST:PORT: {error}").into())
}

/// A parser for a path that cannot be standard input or output, such as a directory.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(not_stdin)
}

/// Rejects `-`, unless something of that name exists.
pub fn not_stdin(path: PathBuf) -> Result<PathBuf, ParseError> {
    if path == Path::new("-") && !path.exists() {
        return Err("standard input and output cannot be used here; give a path".into());
    }
    Ok(path)
}

/// Parses digits only. `parse` would also accept a sign.
fn digits(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

/// Splits `[NAMESPACE/]NAME`. The namespace is empty if there is none.
pub fn template(text: &str) -> Result<v1::TemplateRef, ParseError> {
    let (namespace, name) = text.split_once('/').unwrap_or(("", text));
    if name.is_empty() || name.contains('/') || text.starts_with('/') {
        return Err("expected NAME or NAMESPACE/NAME".into());
    }
    Ok(v1::TemplateRef { namespace: namespace.to_owned(), name: name.to_owned() })
}

#[cfg(test)]
mod tests;
