//! Names the addresses of a profile from ELF symbol tables.
//!
//! Debug information is not read. The sampler merges stacks by function, so lines and inlined calls would be wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;

use object::elf::FileHeader64;
use object::read::elf::ElfFile;
use object::{
    Endianness, Object as _, ObjectSegment as _, ObjectSymbol as _, ReadCache, SymbolKind,
};

use super::cpu_profile::{CpuProfile, MappedFile};
use crate::runtime::build_id::PROGRAM;

/// The executable mappings of this process, by address.
pub(super) fn mapped_files() -> io::Result<Vec<MappedFile>> {
    let maps = std::fs::read("/proc/self/maps")?;
    Ok(String::from_utf8_lossy(&maps).lines().filter_map(parse_mapping).collect())
}

/// See proc_pid_maps(5).
fn parse_mapping(line: &str) -> Option<MappedFile> {
    let [range, mode, offset, _, _, path] = line.splitn(6, ' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let hex = |text| u64::from_str_radix(text, 16).ok();
    let (start, end) = range.split_once('-').filter(|_| mode.contains('x'))?;
    let (addresses, offset) = (hex(start)?..hex(end)?, hex(offset)?);
    Some(MappedFile { path: path.trim().to_owned(), addresses, offset, build_id: String::new() })
}

pub(super) fn resolve(profile: &mut CpuProfile) {
    let sampled = profile.stacks.iter().flat_map(|stack| &stack.addresses).copied().collect();
    // Not `[vdso]`.
    for file in profile.files.iter_mut().filter(|file| file.path.starts_with('/')) {
        if let Err(error) = resolve_file(file, &sampled, &mut profile.functions) {
            tracing::info!(file = file.path, %error, "the profile has no names for this file");
        }
    }
}

fn resolve_file(
    file: &mut MappedFile,
    sampled: &BTreeSet<u64>,
    functions: &mut BTreeMap<u64, String>,
) -> io::Result<()> {
    let is_program = std::fs::read_link(PROGRAM)?.as_os_str() == file.path.as_str();
    let data = ReadCache::new(File::open(if is_program { PROGRAM } else { &file.path })?);
    let elf = ElfFile::<FileHeader64<Endianness>, _>::parse(&data).map_err(io::Error::other)?;
    let build_id = elf.build_id().map_err(io::Error::other)?.unwrap_or_default();
    file.build_id = hex::encode(build_id);
    // A mapping starts at the page boundary at or before its segment.
    let segment = elf.segments().find(|segment| segment.file_range().0 >= file.offset);
    let segment = segment.ok_or_else(|| io::Error::other("no segment is at the mapped offset"))?;
    let loaded_at = file.addresses.start + (segment.file_range().0 - file.offset);
    let bias = loaded_at.wrapping_sub(segment.address());
    let symbols = elf.dynamic_symbols().chain(elf.symbols());
    for symbol in symbols.filter(|symbol| symbol.kind() == SymbolKind::Text) {
        let start = symbol.address().wrapping_add(bias);
        for address in sampled.range(start..start.saturating_add(symbol.size())) {
            // The reader refuses a name of more than 4 KiB. The function then shows as its file.
            let Ok(name) = symbol.name_bytes() else { break };
            let name = Some(name.to_vec());
            let mangled = pprof::Symbol { name, addr: None, lineno: None, filename: None };
            functions.insert(*address, mangled.name());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::cpu_profile::SampledStack;

    #[test]
    fn an_address_of_this_program_gets_its_function() {
        let address = resolve as *const () as u64;
        let stacks =
            vec![SampledStack { thread: String::new(), addresses: vec![address, 1], samples: 1 }];
        let mut profile = CpuProfile { stacks, files: mapped_files().unwrap(), ..<_>::default() };
        resolve(&mut profile);
        assert_eq!(profile.name_at(address), "raftcache_base::diagnostics::symbols::resolve");
        assert_eq!(profile.name_at(1), "unknown");
    }
}
