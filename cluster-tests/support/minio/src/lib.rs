//! A real MinIO server on loopback, with one bucket, for tests of the volume store.
//!
//! The binary is `$SANDKEEPER_TEST_MINIO`, or `minio` in `PATH`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use test_ports::Ports;
use test_wait::blocking::eventually;

const BUCKET: &str = "volumes";
const ACCESS_KEY: &str = "sandkeeper-test";
const SECRET_KEY: &str = "sandkeeper-test-secret";

/// A MinIO server. Dropping it kills the server and deletes its data.
#[derive(Debug)]
pub struct Minio {
    process: Option<Child>,
    directory: TempDir,
    ports: Ports,
}

impl Minio {
    /// Starts a server with an empty bucket, and waits until it serves requests.
    ///
    /// # Panics
    /// If MinIO is not installed, or does not start.
    pub fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        // MinIO serves each directory of its drive as a bucket.
        fs::create_dir_all(directory.path().join("data").join(BUCKET)).expect("the bucket can be created");
        let mut minio = Self { process: None, directory, ports: Ports::take(1) };
        minio.restart();
        minio
    }

    /// The address that the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.ports.socket(0)
    }

    /// The URL of a volume store in the bucket.
    pub fn url(&self) -> String {
        format!("s3://{BUCKET}/store?endpoint=http://{}", self.address())
    }

    /// The environment variables that hold the credentials.
    pub fn environment(&self) -> Vec<(String, String)> {
        [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into()
    }

    /// The process id of the server.
    ///
    /// # Panics
    /// If the server is stopped.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("MinIO is running").id()
    }

    /// Kills the server. Its data and its port are kept for [`Self::restart`].
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Starts the server again with the same data and port, and waits until it serves requests.
    ///
    /// # Panics
    /// As [`Self::start`].
    pub fn restart(&mut self) {
        self.stop();
        let (root, address) = (self.directory.path(), self.address());
        let log_path = root.join("log");
        let log = File::create(&log_path).expect("the log can be created");
        let binary = std::env::var_os("SANDKEEPER_TEST_MINIO").unwrap_or_else(|| "minio".into());
        let process = Command::new(binary)
            .args(["server", "--quiet", "--address", &address.to_string()])
            .arg(root.join("data"))
            .env("HOME", root)
            .envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)])
            .envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")))
            // Without this, MinIO preallocates buffers in proportion to the machine's memory.
            .env("MINIO_CI_CD", "on")
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log can be shared"))
            .stderr(log)
            .spawn()
            .expect("MinIO starts; install it in PATH, or set SANDKEEPER_TEST_MINIO to its binary");
        let process = self.process.insert(process);
        let log = || fs::read_to_string(&log_path).unwrap_or_default();
        eventually("MinIO is ready", || {
            if is_ready(address).unwrap_or(false) {
                return Ok(());
            }
            assert!(matches!(process.try_wait(), Ok(None)), "MinIO has exited:\n{}", log());
            Err(log())
        });
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Unlike the liveness probe, the cluster probe succeeds only once buckets and credentials are loaded.
fn is_ready(address: SocketAddr) -> io::Result<bool> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_read_timeout(Some(Duration::from_secs(5)))?;
    connection
        .write_all(format!("GET /minio/health/cluster HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response.split(' ').nth(1) == Some("200"))
}
