//! The flags of `docker build` that become the options of a recipe.

use std::net::IpAddr;

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_client::v1;

#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Build")]
pub struct OptionFlags {
    /// Build on an agent of this platform: linux/amd64 or linux/arm64 [default: any]
    #[arg(long, value_parser = architecture)]
    platform: Option<String>,
    /// Compression of the layers. Docker before version 23 needs gzip [default: zstd]
    #[arg(long, value_enum)]
    compression: Option<Compression>,
    /// Run every step of these stages, separated by commas; repeatable
    #[arg(long, value_name = "STAGE", value_delimiter = ',')]
    no_cache_filter: Vec<String>,
    /// Entry for /etc/hosts during RUN; repeatable
    #[arg(long, value_name = "HOST=ADDRESS", value_delimiter = ',', value_parser = host)]
    add_host: Vec<String>,
    /// Size of /dev/shm during RUN, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    shm_size: Option<u64>,
    /// Limit of RUN's processes: core, cpu, data, fsize, memlock, nofile, nproc or stack; repeatable
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = ulimit)]
    ulimit: Vec<(String, v1::Ulimit)>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Compression {
    /// New layers have zstd, and those of the base image stay as they are
    Zstd,
    /// All layers have gzip
    Gzip,
}

impl OptionFlags {
    pub fn into_options(self) -> v1::BuildOptions {
        let compression = match self.compression {
            Some(Compression::Gzip) => v1::LayerCompression::Gzip,
            Some(Compression::Zstd) | None => v1::LayerCompression::Unspecified,
        };
        v1::BuildOptions {
            architecture: self.platform.unwrap_or_default(),
            compression: compression.into(),
            no_cache_stages: self.no_cache_filter,
            extra_hosts: self.add_host,
            shm_bytes: self.shm_size.unwrap_or(0),
            ulimits: self.ulimit.into_iter().collect(),
            ..Default::default()
        }
    }
}

fn architecture(text: &str) -> Result<String, String> {
    match text.strip_prefix("linux/").unwrap_or(text) {
        "" | "linux" => Ok(String::new()),
        "amd64" | "amd64/v1" | "x86_64" => Ok("amd64".to_owned()),
        "arm64" | "arm64/v8" | "aarch64" => Ok("arm64".to_owned()),
        _ if text.contains(',') => Err("a build has one platform; run one build for each".to_owned()),
        _ => Err("agents build for linux/amd64 or linux/arm64".to_owned()),
    }
}

/// A size, also with Docker's units as in `512m`.
pub fn size(text: &str) -> Result<u64, ParseError> {
    parse::size(text).or_else(|why| {
        parse::size(&format!("{}iB", text.to_uppercase().trim_end_matches('B'))).map_err(|_| why)
    })
}

fn host(text: &str) -> Result<String, String> {
    let (name, address) = text.split_once(['=', ':']).ok_or("expected HOST=ADDRESS")?;
    let parsed = address.trim_matches(['[', ']']).parse::<IpAddr>();
    parsed.map(|address| format!("{name}={address}")).map_err(|_| format!("`{address}` is not an IP address"))
}

fn ulimit(text: &str) -> Result<(String, v1::Ulimit), ParseError> {
    let (name, values) = parse::pair(text)?;
    let (soft, hard) = values.split_once(':').unwrap_or((&values, &values));
    let value = |text: &str| if text == "-1" { Ok(u64::MAX) } else { parse::number(text) };
    Ok((name, v1::Ulimit { soft: value(soft)?, hard: value(hard)? }))
}

/// `KEY=VALUE`, or `KEY` for an empty value.
pub fn label(text: &str) -> Result<(String, String), ParseError> {
    if text.contains('=') { parse::pair(text) } else { parse::pair(&format!("{text}=")) }
}

/// `[manifest:]KEY=VALUE`.
pub fn annotation(text: &str) -> Result<(String, String), ParseError> {
    match parse::pair(text.strip_prefix("manifest:").unwrap_or(text))? {
        (key, _) if key.contains(':') => Err("only the manifest can have annotations".into()),
        pair => Ok(pair),
    }
}
