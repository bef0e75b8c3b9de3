//! Turns the copy of a position-independent program into one with a fixed address (`docs/develop/decisions/081-prelinked-supervisor.md`).
//!
//! The loader adds the program's address to each of its pointers at every start, which gives each process a private copy of
//! megabytes. This does that once, in the file. It knows only x86-64 programs that export no symbols and bind at their start,
//! and leaves any other unchanged. The offsets are those of elf(5).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The usual address of such programs.
const BASE: u64 = 0x40_0000;

/// `e_type`, `e_machine` and `e_version` as one word.
const MOVABLE_X86_64: u64 = 0x1_003e_0003;
const FIXED_X86_64: u64 = 0x1_003e_0002;
const HEADER_BYTES: u64 = 56;
const RELOCATION_BYTES: u64 = 24;
const PT_LOAD: u64 = 1;
const PT_DYNAMIC: u64 = 2;
const PF_W: u64 = 2;
const DF_BIND_NOW: u64 = 8;
const R_RELATIVE: u64 = 8;
/// `R_X86_64_64`, `GLOB_DAT` and `JUMP_SLOT`.
const R_OF_SYMBOLS: [u64; 3] = [1, 6, 7];

const DT_PLTRELSZ: u64 = 2;
const DT_RELA: u64 = 7;
const DT_RELASZ: u64 = 8;
const DT_JMPREL: u64 = 23;
const DT_FLAGS: u64 = 30;
const DT_GNU_HASH: u64 = 0x6fff_fef5;
const DT_RELACOUNT: u64 = 0x6fff_fff9;
/// `PLTGOT`, `HASH`, `STRTAB`, `SYMTAB`, `INIT`, `FINI`, `INIT_ARRAY`, `FINI_ARRAY`, `VERSYM` and `VERNEED`.
const DT_ADDRESSES: [u64; 10] = [3, 4, 5, 6, 12, 13, 25, 26, 0x6fff_fff0, 0x6fff_fffe];
/// `NULL`, `NEEDED`, `RELAENT`, `STRSZ`, `SYMENT`, `PLTREL`, `DEBUG`, the sizes of both arrays, `FLAGS_1` and `VERNEEDNUM`.
const DT_NUMBERS: [u64; 11] = [0, 1, 9, 10, 11, 20, 21, 27, 28, 0x6fff_fffb, 0x6fff_ffff];

/// Changes `copy`, which has the content of `program`.
pub(super) fn prelink(program: &File, copy: &File) -> io::Result<()> {
    let changed = changed_parts(program).unwrap_or_default();
    changed.iter().try_for_each(|part| copy.write_all_at(&part.bytes, part.offset))
}

/// A later part overwrites an earlier one. `None`: the program has something unknown.
fn changed_parts(program: &File) -> Option<Vec<Part>> {
    let mut start = Part::read(program, 0, 64).filter(|start| start.get(16) == Some(MOVABLE_X86_64))?;
    let mut headers = Part::read(program, start.get(32)?, (start.get(56)? & 0xffff) * HEADER_BYTES)?;
    let (mut writable, mut dynamic, mut first_size) = (Vec::new(), None, 0);
    for at in headers.entries(HEADER_BYTES) {
        let (kind, flags) = (headers.get(at)? & 0xffff_ffff, headers.get(at)? >> 32);
        let (offset, address, size) = (headers.get(at + 8)?, headers.get(at + 16)?, headers.get(at + 32)?);
        match kind {
            PT_LOAD if flags & PF_W != 0 => writable.push((address, Part::read(program, offset, size)?)),
            PT_LOAD if (offset, address) == (0, 0) => first_size = size,
            PT_DYNAMIC => dynamic = Part::read(program, offset, size),
            _ => {}
        }
        headers.rebase(at + 16)?;
        headers.rebase(at + 24)?;
    }
    start.set(16, FIXED_X86_64)?;
    start.rebase(24)?;

    let mut dynamic = dynamic?;
    let value = |tag| dynamic.get(dynamic.entries(16).find(|at| dynamic.get(*at) == Some(tag))? + 8);
    // The loader's tables are in the first segment, whose addresses are offsets.
    let table = |address, size| Part::read(program, address, size).filter(|_| address + size <= first_size);
    // Without exports, the hash table's Bloom filter is one empty word.
    let hashes = table(value(DT_GNU_HASH)?, 24)?;
    if value(DT_FLAGS)? != DF_BIND_NOW || hashes.get(8)? & 0xffff_ffff != 1 || hashes.get(16)? != 0 {
        return None;
    }

    // The relative relocations come first. The loader gets only the others.
    let (first, applied) = (value(DT_RELA)?, value(DT_RELACOUNT)? * RELOCATION_BYTES);
    apply(&table(first, applied)?, &mut writable)?;
    let others = moved(table(first + applied, value(DT_RELASZ)?.checked_sub(applied)?)?)?;
    let calls = moved(table(value(DT_JMPREL).unwrap_or(0), value(DT_PLTRELSZ).unwrap_or(0))?)?;
    for at in dynamic.entries(16) {
        match dynamic.get(at)? {
            DT_RELA => dynamic.set(at + 8, BASE + others.offset)?,
            DT_RELASZ => dynamic.set(at + 8, others.bytes.len() as u64)?,
            DT_RELACOUNT => dynamic.set(at + 8, 0)?,
            tag if matches!(tag, DT_JMPREL | DT_GNU_HASH) || DT_ADDRESSES.contains(&tag) => {
                dynamic.rebase(at + 8)?
            }
            tag if matches!(tag, DT_PLTRELSZ | DT_FLAGS) || DT_NUMBERS.contains(&tag) => {}
            _ => return None,
        }
    }
    Some(writable.into_iter().map(|(_, part)| part).chain([start, headers, dynamic, others, calls]).collect())
}

/// Applies relative relocations to segments, which are given with their addresses in ascending order.
fn apply(relocations: &Part, segments: &mut [(u64, Part)]) -> Option<()> {
    for at in relocations.entries(RELOCATION_BYTES) {
        let target = relocations.get(at).filter(|_| relocations.get(at + 8) == Some(R_RELATIVE))?;
        let (address, segment) = segments.iter_mut().rfind(|(address, _)| *address <= target)?;
        segment.set(target - *address, BASE.wrapping_add(relocations.get(at + 16)?))?;
    }
    Some(())
}

/// Moves the targets of relocations that refer to libraries.
fn moved(mut relocations: Part) -> Option<Part> {
    for at in relocations.entries(RELOCATION_BYTES) {
        relocations.get(at + 8).filter(|info| R_OF_SYMBOLS.contains(&(info & 0xffff_ffff)))?;
        relocations.rebase(at)?;
    }
    Some(relocations)
}

/// A range of the file, whose 64-bit words are read and changed.
struct Part {
    offset: u64,
    bytes: Vec<u8>,
}

impl Part {
    fn read(file: &File, offset: u64, size: u64) -> Option<Self> {
        let mut bytes = vec![0; size as usize];
        file.read_exact_at(&mut bytes, offset).ok().map(|()| Self { offset, bytes })
    }

    /// The positions of its entries, if it is a table.
    fn entries(&self, size: u64) -> impl Iterator<Item = u64> + use<> {
        (0..self.bytes.len() as u64).step_by(size as usize)
    }

    fn get(&self, at: u64) -> Option<u64> {
        Some(u64::from_le_bytes(*self.bytes.get(at as usize..)?.first_chunk()?))
    }

    fn set(&mut self, at: u64, word: u64) -> Option<()> {
        *self.bytes.get_mut(at as usize..)?.first_chunk_mut()? = word.to_le_bytes();
        Some(())
    }

    fn rebase(&mut self, at: u64) -> Option<()> {
        self.set(at, self.get(at)? + BASE)
    }
}

#[cfg(all(test, target_arch = "x86_64", target_env = "gnu"))]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::program::{PROGRAM, Source};

    /// The copy is of this test program. It runs this test again, with its threads and unwinding.
    #[test]
    fn a_prelinked_copy_runs_at_its_address() {
        if std::env::var_os("IS_COPY").is_some() {
            assert!(std::fs::read_to_string("/proc/self/maps").unwrap().starts_with(&format!("{BASE:08x}-")));
            return assert!(std::panic::catch_unwind(|| panic!("it unwinds")).is_err());
        }
        let (dir, source) = (tempfile::tempdir().unwrap(), Source::open("/proc/self/exe".as_ref()).unwrap());
        source.copy_to(&dir.path().join("copy")).unwrap();
        let mut copy = Command::new(source.loader.unwrap());
        copy.arg(dir.path().join("copy").join(PROGRAM)).arg("a_prelinked_copy").env("IS_COPY", "1");
        let output = copy.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }

    #[test]
    fn a_program_with_exports_is_left_unchanged() {
        assert!(changed_parts(&File::open("/bin/bash").unwrap()).is_none());
    }
}
