//! The internet of the egress tests: a network namespace beside the test's own, with no route out.
//!
//! Every name resolves to [`SERVER`], except these:
//!
//! | Name | Address |
//! | --- | --- |
//! | `forbidden.test` | [`OTHER`] |
//! | `private.test` | [`PRIVATE`] |
//! | `host.test`, `loopback.test` | [`HOST`], 127.0.0.1 |
//! | `intranet.test` | None. Only [`UPSTREAM_PROXY`] reaches it. |
//! | `two.wild.test`, `down.wild.test` | First 198.51.100.4 or a silent address, and then [`SERVER`] |
//! | `closed.wild.test`, `unreachable.wild.test` | One without open ports, and one without a route |
//! | `many.wild.test`, `alias.wild.test`, `slow.wild.test` | 40 addresses, an alias of `target.test`, and an answer after 3 s |
//! | `missing.wild.test`, `failing.wild.test`, `refusing.wild.test` | NXDOMAIN, SERVFAIL and REFUSED |
//!
//! All addresses serve HTTP on port 80, and HTTP/1 and HTTP/2 over TLS on 443 and 8443. The certificate is valid for
//! `api`, `pypi`, `git`, `other`, `forbidden`, `private`, `intranet`, `wild`, `*.wild` and `*.a.wild` below `test`.
//! `untrusted.test` has a self-signed one. The server speaks first on ports 22, 53 and 853, and echoes UDP on 443 and 4000.
//! Port 5432 sends the server's address, and port 5433 responds to data with a reset.
//!
//! | Path | Response |
//! | --- | --- |
//! | `/simple` | A package index with `greeting` |
//! | `/repository.git` | A git repository with a `README` |
//! | `/endless` | A line with the time in Unix milliseconds, every 10 ms |
//! | `/digests` | A line every 100 ms, without end. Line N has the SHA-256 of N, 16 times. |
//! | `/events` | Two server-sent events, and no end |
//! | `/mebibytes/N` | That many zeros. The request is not recorded. |
//! | Any other | `hello from ADDRESS`, or a WebSocket echo |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, Process, binary, command_of, eventually};
use serde::Deserialize;
use tempfile::TempDir;

use crate::builds::harness::pack;

/// The address of the test's own namespace.
pub const HOST: &str = "198.51.100.1";
pub const SERVER: &str = "198.51.100.2";
/// Another server. It is a name server too.
pub const OTHER: &str = "198.51.100.3";
pub const NAME_SERVER: &str = "198.51.100.53";
pub const PRIVATE: &str = "10.99.0.2";
pub const UPSTREAM_PROXY: &str = "198.51.100.8:3128";

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/egress");

/// Something that the servers have received.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Record {
    /// `query`, `connection`, `handshake` (of TLS), `datagram`, `request`, or `upstream` for a request to [`UPSTREAM_PROXY`].
    pub kind: String,
    /// The server's address.
    pub address: String,
    /// The port of a connection.
    pub port: u16,
    /// The name in a query, or the authority of a request.
    pub host: String,
    pub path: String,
    /// `1.1` or `2.0`.
    pub version: String,
    /// With names in lower case.
    pub headers: BTreeMap<String, String>,
}

/// The running servers. Dropping it stops them.
pub struct World {
    _servers: Process,
    dir: TempDir,
}

impl World {
    /// Call this inside `alone`. Needs iproute2, openssl, git and Node.js.
    pub async fn start() -> Self {
        let (dir, mut node) = (tempfile::tempdir().unwrap(), Command::new(format!("{SCRIPTS}/serve.sh")));
        let log = dir.path().join("log");
        node.arg(dir.path().join("records")).current_dir(content());
        node.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        let world = Self { _servers: Process::start(node, &log), dir };
        eventually("the world's servers listen", || async {
            if world.records("ready").is_empty() { Err(fs::read_to_string(&log).unwrap()) } else { Ok(()) }
        })
        .await;
        world
    }

    /// The certificate of the servers' authority, in PEM.
    pub fn authority() -> PathBuf {
        content().join("authority.crt")
    }

    /// The flags that give an agent's sandboxes egress.
    pub fn agent_flags() -> [String; 2] {
        ["--network-nat".to_owned(), format!("--network-dns={NAME_SERVER}")]
    }

    /// Gives the agents of a prepared cluster egress, and makes them trust the servers.
    pub fn configure(cluster: &mut Cluster) {
        for agent in &mut cluster.agents {
            agent.flags.extend(Self::agent_flags());
            agent.environment.push(("SSL_CERT_FILE".to_owned(), Self::authority().display().to_string()));
        }
    }

    /// The archive of an image named [`crate::builds::harness::DEBIAN`]. It has busybox, trusts the servers, and has
    /// these of the host's tools: `apt`, `sudo`, `wget`, `curl`, `git`, `node`, `python` (with `/probe.py`) and `pip`.
    pub fn image(tools: &[&str]) -> PathBuf {
        let authority = Self::authority();
        let dir = cached(&tools.join("-"), |dir| {
            run(Command::new(format!("{SCRIPTS}/image.sh")).arg(authority).args(tools).current_dir(dir));
            pack(&dir.join("root"), dir);
            fs::remove_dir_all(dir.join("root")).unwrap();
        });
        dir.join("debian.tar")
    }

    /// Puts that image into the store of an agent that has not started. A debug build unpacks only a few megabytes a
    /// second, so this copies a cached store.
    pub fn import(tools: &[&str], data_dir: &Path) {
        let image = Self::image(tools);
        let store = cached(&format!("store-{}", tools.join("-")), |dir| {
            run(command_of(binary())
                .args(["agent", "image", "import"])
                .arg(image)
                .arg("--data-dir")
                .arg(dir.join("agent")));
        });
        run(Command::new("cp").arg("-aT").arg(store.join("agent")).arg(data_dir));
    }

    /// Everything of a [kind](Record::kind) so far, in order.
    pub fn records(&self, kind: &str) -> Vec<Record> {
        let text = fs::read_to_string(self.dir.path().join("records")).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let all = lines.map(|line| serde_json::from_str::<Record>(line).unwrap());
        all.filter(|record| record.kind == kind).collect()
    }

    /// The value of a header in the most recent request.
    pub fn last_header(&self, name: &str) -> Option<String> {
        self.records("request").pop().expect("a request has arrived").headers.remove(name)
    }

    /// Asserts that nothing has reached [`OTHER`] or [`PRIVATE`], and that no query or request had `forbidden` in its name.
    #[track_caller]
    pub fn assert_nothing_forbidden_arrived(&self) {
        for record in
            ["query", "connection", "datagram", "request", "upstream"].map(|kind| self.records(kind)).concat()
        {
            let is_forbidden = [OTHER, PRIVATE].contains(&record.address.as_str());
            assert!(!is_forbidden && !record.host.contains("forbidden"), "{record:?}");
        }
    }
}

fn content() -> PathBuf {
    cached("world", |dir| run(Command::new(format!("{SCRIPTS}/world.sh")).current_dir(dir)))
}

/// A directory below the target directory, which is filled once for each version of the scripts.
fn cached(name: &str, fill: impl FnOnce(&Path)) -> PathBuf {
    let mut hasher = DefaultHasher::new();
    for script in ["world.sh", "image.sh", "probe.py"] {
        fs::read(Path::new(SCRIPTS).join(script)).unwrap().hash(&mut hasher);
    }
    let parent = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("egress-{:016x}", hasher.finish()));
    fs::create_dir_all(&parent).unwrap();
    let (dir, lock) = (parent.join(name), File::create(parent.join(format!("{name}.lock"))).unwrap());
    lock.lock().unwrap();
    if !dir.exists() {
        let new = tempfile::tempdir_in(&parent).unwrap();
        fill(new.path());
        fs::rename(new.keep(), &dir).unwrap();
    }
    dir
}
