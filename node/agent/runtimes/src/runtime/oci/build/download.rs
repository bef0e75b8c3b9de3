//! A download outside any build, which tests a container and its network.

use std::io;
use std::time::Instant;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::Image;
use sandkeeper_proto::v1;
use tokio::runtime::Handle;

use super::fetch::Fetch;
use super::step::Step;
use crate::runtime::oci::Containers;

/// The most bytes that a test may put on the agent's disk.
const MAX_BYTES: u64 = 16 << 20;

impl Containers {
    /// Downloads a URL in a container of a build's sandbox, and discards it. Blocks.
    pub(in crate::runtime) fn try_download(
        &self,
        sandbox: &SandboxSpec,
        url: &str,
        deadline: Instant,
    ) -> io::Result<()> {
        let runtime = Handle::current();
        let empty = runtime.block_on(self.images.layers(&Image::scratch())).map_err(io::Error::other)?;
        let target = tempfile::NamedTempFile::new_in(&self.shims.guards.data_dir)?;
        std::os::unix::fs::fchown(&target, Some(self.ids.host(0)), None)?;
        let step = Step::new(self, sandbox, &runtime)?;
        let fetch = Fetch::of_url(url, &v1::BuildTask::default())?;
        step.prepare_fetch(fetch, target.path(), &empty.ok_or(io::ErrorKind::NotFound)?)?;
        let check = || {
            if target.as_file().metadata()?.len() > MAX_BYTES {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            if Instant::now() < deadline { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
        };
        // The program is ours, and prints one line.
        let mut message = Vec::new();
        match step.run(&check, &mut |bytes| message.extend_from_slice(bytes)) {
            Ok(0) => Ok(()),
            Ok(code) if message.is_empty() => Err(io::Error::other(format!("it exited with code {code}"))),
            Ok(_) => Err(io::Error::other(String::from_utf8_lossy(&message).trim())),
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Ok(()),
            Err(error) => Err(error),
        }
    }
}
