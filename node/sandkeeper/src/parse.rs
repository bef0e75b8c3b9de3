//! How people write amounts, times and pairs on the command line and in settings files.

use std::ops::RangeInclusive;
use std::time::Duration;

use sandkeeper_client::v1;

/// Thousandths of a CPU, as `500m`, `0.5` or `2`.
pub fn cpu(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}` is not an amount of CPU; use millicores (500m) or CPUs (0.5, 2)");
    if let Some(millis) = text.strip_suffix('m') {
        return digits(millis).ok_or_else(wrong);
    }
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    if part.len() > 3 {
        return Err(format!("`{text}` is more precise than 1m, the smallest amount of CPU"));
    }
    let part = digits(part).map(|value| value * 10_u64.pow(3 - part.len() as u32)).ok_or_else(wrong)?;
    let whole = digits(whole).and_then(|whole| whole.checked_mul(1000)).ok_or_else(wrong)?;
    whole.checked_add(part).ok_or_else(wrong)
}

/// Bytes, as `64MiB`, `64Mi`, `64MB`, `64M` or `67108864`.
pub fn bytes(text: &str) -> Result<u64, String> {
    let wrong =
        || format!("`{text}` is not a size; use a value such as 64MiB, 1GiB, 500MB or a number of bytes");
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let factor: u64 = match unit.trim_start() {
        "" | "B" => 1,
        "k" | "K" | "kB" | "KB" => 1000,
        "M" | "MB" => 1000_u64.pow(2),
        "G" | "GB" => 1000_u64.pow(3),
        "T" | "TB" => 1000_u64.pow(4),
        "Ki" | "KiB" => 1 << 10,
        "Mi" | "MiB" => 1 << 20,
        "Gi" | "GiB" => 1 << 30,
        "Ti" | "TiB" => 1 << 40,
        _ => return Err(wrong()),
    };
    digits(number).and_then(|number| number.checked_mul(factor)).ok_or_else(wrong)
}

/// The size of a volume. The API reads 0 as the default size, so 0 is rejected here.
pub fn volume_size(text: &str) -> Result<u64, String> {
    match bytes(text)? {
        0 => Err("a volume cannot be empty; use a size such as 5GiB".to_owned()),
        size => Ok(size),
    }
}

/// A named volume in a sandbox, as `NAME:/PATH`, `NAME:/PATH:ro` or `NAME:/PATH:rw`.
pub fn mount(text: &str) -> Result<v1::VolumeMount, String> {
    let (volume, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [volume, path] | [volume, path, "rw"] => (volume, path, false),
        [volume, path, "ro"] => (volume, path, true),
        _ => return Err(format!("`{text}` is not NAME:/PATH or NAME:/PATH:ro")),
    };
    if volume.is_empty() || volume.starts_with(['.', '~']) || volume.contains('/') {
        return Err(format!(
            "`{text}` does not start with a volume name; host directories cannot be mounted, so create a volume with \
             `sandkeeper volume create NAME`"
        ));
    }
    if !path.starts_with('/') {
        return Err(format!(
            "the mount path in `{text}` is not absolute; use a value such as {volume}:/data"
        ));
    }
    Ok(v1::VolumeMount { volume: volume.to_owned(), path: path.to_owned(), read_only, ..Default::default() })
}

/// A duration, as `10m`, `1h 30m` or `500ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|error| {
        format!("`{text}` is not a duration ({error}); use a value such as 30s, 10m or 1h 30m")
    })
}

/// `KEY=VALUE`; the value may be empty and may contain `=`.
pub fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("`{text}` is not KEY=VALUE")),
    }
}

/// A TCP port other than 0.
pub fn port(text: &str) -> Result<i32, String> {
    match text.parse::<u16>() {
        Ok(port) if port > 0 => Ok(port.into()),
        _ => Err(format!("`{text}` is not a port from 1 to 65535")),
    }
}

/// A port, or `HOSTPORT:PORT`.
pub fn published_port(text: &str) -> Result<(Option<i32>, i32), String> {
    match text.split_once(':') {
        Some((host_port, inside)) => Ok((Some(port(host_port)?), port(inside)?)),
        None => Ok((None, port(text)?)),
    }
}

/// A port, or `PORT/PATH`.
pub fn port_and_path(text: &str) -> Result<(i32, String), String> {
    let end = text.find('/').unwrap_or(text.len());
    let (number, path) = text.split_at(end);
    Ok((port(number)?, path.to_owned()))
}

/// Ports from the lowest to the highest, `20000-29999`.
pub fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let bounds = text.split_once('-').map(|(first, last)| (first.parse(), last.parse()));
    match bounds {
        Some((Ok(first), Ok(last))) if 0 < first && first <= last => Ok(first..=last),
        _ => Err(format!("`{text}` is not a port range; use FIRST-LAST, such as 20000-29999")),
    }
}

/// A share, 0 to 1.
pub fn share(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err(format!("`{text}` is not a fraction from 0 to 1")),
    }
}

/// A whole number of nothing but digits: `parse` would take a sign.
fn digits(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_in_thousandths_and_in_cpus() {
        for (text, millis) in
            [("500m", 500), ("0.5", 500), ("2", 2000), ("1.25", 1250), ("0.001", 1), ("0", 0)]
        {
            assert_eq!(cpu(text), Ok(millis), "{text}");
        }
        for text in ["", "m", "-1", "+1", "1.2345", "1.", ".5", "one", "1e3", "0.-1", "18446744073709551615"]
        {
            assert!(cpu(text).is_err(), "{text}");
        }
    }

    #[test]
    fn memory_in_binary_and_decimal_units() {
        for (text, value) in [
            ("0", 0),
            ("4096", 4096),
            ("64MiB", 64 << 20),
            ("64Mi", 64 << 20),
            ("1GiB", 1 << 30),
            ("1G", 1_000_000_000),
            ("5 kB", 5000),
        ] {
            assert_eq!(bytes(text), Ok(value), "{text}");
        }
        for text in ["", "MiB", "-1", "1.5GiB", "1PB", "64mib", "99999999TiB"] {
            assert!(bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn mounts_and_volume_sizes() {
        let parts = |text| mount(text).map(|mount| (mount.volume, mount.path, mount.read_only));
        assert_eq!(parts("data:/srv/a b"), Ok(("data".into(), "/srv/a b".into(), false)));
        assert_eq!(parts("data:/srv:rw"), Ok(("data".into(), "/srv".into(), false)));
        assert_eq!(parts("data:/srv:ro"), Ok(("data".into(), "/srv".into(), true)));
        for text in ["", "data", "data:", "data:srv", ":/srv", "data:/srv:RO", "data:/srv:ro:z"] {
            assert!(mount(text).is_err(), "{text}");
        }
        for text in ["/tmp:/srv", ".:/srv", "a/b:/srv"] {
            assert!(mount(text).unwrap_err().contains("host directories"), "{text}");
        }
        assert_eq!(volume_size("5GiB"), Ok(5 << 30));
        assert!(volume_size("0GiB").is_err());
    }

    #[test]
    fn durations_pairs_ports_and_ranges() {
        assert_eq!(duration("1h 30m"), Ok(Duration::from_mins(90)));
        assert!(duration("10").is_err(), "a number without a unit says nothing");
        assert_eq!(pair("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert_eq!(pair("a="), Ok(("a".into(), String::new())));
        assert!(pair("=a").is_err() && pair("a").is_err());
        assert_eq!(port("8080"), Ok(8080));
        assert!(port("0").is_err() && port("65536").is_err() && port("http").is_err());
        assert_eq!(published_port("80:8080"), Ok((Some(80), 8080)));
        assert_eq!(published_port("8080"), Ok((None, 8080)));
        assert!(published_port("80:").is_err() && published_port("1.2.3.4:80:80").is_err());
        assert_eq!(port_and_path("80/a/b?c"), Ok((80, "/a/b?c".into())));
        assert_eq!(port_and_path("80"), Ok((80, String::new())));
        assert_eq!(port_range("1-65535"), Ok(1..=65_535));
        assert!(port_range("0-5").is_err() && port_range("6-5").is_err() && port_range("80").is_err());
        assert_eq!(share("0.25"), Ok(0.25));
        assert!(share("1.1").is_err() && share("NaN").is_err());
    }
}
