//! The FUSE file system with the two directories in which overlayfs looks for contents.

use std::ffi::OsStr;
use std::io;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, InitFlags, KernelConfig,
    ReplyAttr, ReplyEntry, Request,
};

use super::requests::Requests;

pub(super) const FETCH: &str = "fetch";
pub(super) const FAIL: &str = "fail";
const FETCH_INODE: INodeNo = INodeNo(2);
const FAIL_INODE: INodeNo = INodeNo(3);
/// The directories never change.
const CACHED_FOR: Duration = Duration::from_hours(365 * 24);

pub(super) struct LookupFs(pub(super) Arc<Requests>);

impl Filesystem for LookupFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // One missing file would otherwise hold up all others.
        let added = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        added.map_err(|_| io::Error::other("the kernel's FUSE has no parallel lookups"))
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match (parent, name.to_str()) {
            (INodeNo::ROOT, Some(FETCH)) => reply.entry(&CACHED_FOR, &directory(FETCH_INODE), Generation(0)),
            (INodeNo::ROOT, Some(FAIL)) => reply.entry(&CACHED_FOR, &directory(FAIL_INODE), Generation(0)),
            // Whatever the outcome, the later layers decide.
            (FETCH_INODE, Some(name)) => {
                self.0.wait_for(name, request.pid(), Box::new(|| reply.error(Errno::ENOENT)))
            }
            _ => reply.error(Errno::EIO),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHED_FOR, &directory(inode));
    }
}

fn directory(inode: INodeNo) -> FileAttr {
    FileAttr {
        ino: inode,
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::Directory,
        perm: 0o500,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4_096,
        flags: 0,
    }
}
