use super::*;
use crate::human;

#[test]
fn cpu_in_thousandths_and_in_cpus() {
    for (text, millis) in [("500m", 500), ("0.5", 500), ("2", 2000), ("1.25", 1250), ("0.001", 1), ("0", 0)] {
        assert_eq!(cpu(text), Ok(millis), "{text}");
    }
    for text in ["", "m", "-1", "+1", "1.2345", "1.", ".5", "one", "1e3", "0.-1", "18446744073709551615"] {
        assert!(cpu(text).is_err(), "{text}");
    }
}

#[test]
fn a_ratio_is_from_1_to_1000() {
    for (text, millis) in [("1", 1000), ("1.5", 1500), ("1.001", 1001), ("20", 20_000), ("1000", 1_000_000)] {
        assert_eq!(ratio(text), Ok(millis), "{text}");
        assert_eq!(human::ratio(millis), text);
    }
    for text in ["", "0", "0.999", "1000.001", "1.0001", "-2", "2x", "2000m", "4294969", "unlimited"] {
        assert!(ratio(text).unwrap_err().to_string().contains("from 1 to 1000"), "{text}");
    }
}

#[test]
fn devices_are_requested_by_kind_and_count() {
    for text in ["gpu", "nvidia.com/gpu", "nvidia.com/gpu=2"] {
        assert_eq!(device(text).as_deref(), Ok(text));
    }
    assert_eq!(gpus("2").as_deref(), Ok("gpu=2"));
    for (result, expected) in [
        (device("/dev/kvm:/dev/kvm"), "is a path"),
        (device("=2"), "kind is missing"),
        (device("nvidia.com/gpu=all"), "`all` is not a count"),
        (device("nvidia.com/gpu=0"), "`0` is not a count"),
        (device("nvidia.com/gpu="), "is not a count"),
        (gpus("all"), "`all` is not a count"),
        (gpus("device=0,1"), "is not a count"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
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
        ("23.5GiB", 25_232_932_864),
        ("1.1KiB", 1126),
        ("1.050 MB", 1_050_000),
    ] {
        assert_eq!(bytes(text), Ok(value), "{text}");
    }
    for text in ["", "MiB", "-1", "1.5", "1.GiB", "1.2.3GiB", "1,5GiB", "1PB", "64mib", "99999999TiB"] {
        assert!(bytes(text).is_err(), "{text}");
    }
}

#[test]
fn a_small_size_needs_a_unit() {
    assert!(size("8192").unwrap_err().to_string().ends_with("did you mean 8192MiB?"));
    assert!(volume_size("20").unwrap_err().to_string().ends_with("did you mean 20MiB or 20GiB?"));
    assert!(size("512m").unwrap_err().to_string().ends_with("did you mean 512MiB?"));
    assert!(size("1048575").is_err());
    for (text, value) in [("0", 0), ("1048576", 1 << 20), ("8192B", 8192), ("512Mi", 512 << 20)] {
        assert_eq!(size(text), Ok(value), "{text}");
    }
}

#[test]
fn printed_values_are_read_back() {
    for value in [0, 1, 1023, 3 << 9, 64 << 20, 47 << 29, 64 << 40] {
        assert_eq!(size(&human::bytes(value)), Ok(value));
        assert_eq!(size(&indicatif::BinaryBytes(value).to_string()), Ok(value));
    }
    for millis in [0, 1, 500, 1250, 10_000] {
        assert_eq!(cpu(&human::cpu(millis)), Ok(millis));
    }
    for micros in [850, 12_300, 850_000, 1_240_000] {
        let time = Duration::from_micros(micros);
        for text in [human::stopwatch(time), human::delta(micros as i64 * 1000), format!("{time:?}")] {
            assert_eq!(duration(&text), Ok(time), "{text}");
        }
    }
    for time in [0, 12, 192, 7500, 273_600].map(Duration::from_secs) {
        assert_eq!(duration(&human::duration(time)), Ok(time));
    }
}

#[test]
fn listen_addresses_and_registries() {
    assert_eq!(listen_address(" [::]:0"), Ok("[::]:0".parse().unwrap()));
    for (text, why) in
        [("::1:80", "brackets"), ("localhost:80", "IP address"), ("0.0.0.0", "port is missing")]
    {
        assert!(listen_address(text).unwrap_err().to_string().contains(why), "{text}");
    }
    assert!(registry("registry.lan").is_ok() && registry("registry.lan:5000").is_ok());
    assert!(registry("http://registry.lan:5000").unwrap_err().to_string().contains("URL"));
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
        assert!(mount(text).unwrap_err().to_string().contains("host directories"), "{text}");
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
    assert_eq!(published_port("80:8080"), Ok(PublishedPort { host_port: Some(80), port: 8080 }));
    assert_eq!(published_port("8080"), Ok(PublishedPort { host_port: None, port: 8080 }));
    assert!(published_port("80:").is_err() && published_port("1.2.3.4:80:80").is_err());
    assert_eq!(http_check("80/a/b?c"), Ok(v1::HttpCheck { port: 80, path: "/a/b?c".into() }));
    assert_eq!(http_check("80"), Ok(v1::HttpCheck { port: 80, path: String::new() }));
    assert_eq!(port_range("1-65535"), Ok(1..=65_535));
    assert!(port_range("0-5").is_err() && port_range("6-5").is_err() && port_range("80").is_err());
    assert_eq!(share("0.25"), Ok(0.25));
    assert!(share("1.1").is_err() && share("NaN").is_err());
}
