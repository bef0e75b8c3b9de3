//! Judge0's two editions, which number their languages differently.
//!
//! Clients choose ids by the version in `/about`. The default language of the Python client exists only in Extra CE.

use std::collections::BTreeMap;

use sandkeeper_templates::languages::{Language, Languages};

const MULTI_FILE: u32 = 89;
/// C, C++, Java and Python: their ids in Extra CE, and in CE.
const EXTRA_IDS: [(u32, u32); 4] = [(1, 50), (2, 54), (4, 62), (10, 71)];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Edition {
    Ce,
    ExtraCe,
}

/// What a language id stands for.
#[derive(Clone, Copy)]
pub(super) enum Program<'a> {
    Source(&'a Language),
    /// An archive with its own scripts to compile and run.
    MultiFile,
}

impl<'a> Program<'a> {
    pub(super) fn name(self) -> &'a str {
        match self {
            Self::Source(language) => &language.description,
            Self::MultiFile => "Multi-file program",
        }
    }
}

impl Edition {
    pub(super) const ALL: [Self; 2] = [Self::Ce, Self::ExtraCe];

    pub(super) fn from_path(path: &str) -> Self {
        if path.starts_with(Self::ExtraCe.prefix()) { Self::ExtraCe } else { Self::Ce }
    }

    pub(super) fn prefix(self) -> &'static str {
        match self {
            Self::Ce => "/judge0/",
            Self::ExtraCe => "/judge0/extra/",
        }
    }

    pub(super) fn version(self) -> &'static str {
        match self {
            Self::Ce => "1.13.1",
            Self::ExtraCe => "1.13.1-extra",
        }
    }

    pub(super) fn programs(self, languages: &Languages) -> BTreeMap<u32, Program<'_>> {
        let mut programs = BTreeMap::from([(MULTI_FILE, Program::MultiFile)]);
        programs.extend(
            languages.iter().flat_map(|language| {
                language.judge0_ids.iter().map(move |id| (*id, Program::Source(language)))
            }),
        );
        for (extra, ce) in EXTRA_IDS {
            if self == Self::ExtraCe
                && let Some(&program) = programs.get(&ce)
            {
                programs.entry(extra).or_insert(program);
            }
        }
        programs
    }
}
