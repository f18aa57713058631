//! `INFO memory`.
//!
//! `allocator_active` and `allocator_resident` are the process's anonymous memory, and at least `allocator_allocated`.
//! The program's code makes `mem_fragmentation_ratio` high while the cache is small. `used_memory_lua` counts the
//! interpreters that wait for a script, and `lazyfree_pending_objects` counts batches of removed values.

use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use raftcache_base::metrics::{heap, process};
use raftcache_service::NodeStatus;
use raftcache_service::metrics::ServiceMetrics;

use super::{Fields, human};
use crate::resp::shared::Resp;

static SYSTEM_BYTES: LazyLock<u64> = LazyLock::new(raftcache_base::metrics::process::machine_bytes);

/// 0 if `whole` is.
fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

/// `used_memory` is the data of all replicas here, because that is what `maxmemory` limits.
pub(super) fn memory(resp: &Resp, status: &NodeStatus) -> Fields {
    let (table, service) = (resp.front.table(), resp.metrics.of::<ServiceMetrics>());
    let used: u64 = status.replicas.iter().map(|replica| replica.bytes).sum();
    let peak = resp.clients.samples.lock().raise_peak(used);
    let resident = process::resident_with_files_bytes().unwrap_or(0);
    let max = table.budget_of(status.node);
    let lua = resp.metrics.budgets.scripts.idle_bytes() as u64;
    let scripts = service.scripts_cached_bytes.get().cast_unsigned();
    let functions = table.libraries.bytes() as u64;
    let heap_bytes = heap::resident_bytes().unwrap_or(0);
    let allocated = heap::allocated_bytes().unwrap_or(heap_bytes);
    // Blocks that were never written are not resident.
    let active = heap_bytes.max(allocated);
    fields! {
        used_memory: used,
        used_memory_human: human(used),
        used_memory_rss: resident,
        used_memory_rss_human: human(resident),
        used_memory_peak: peak,
        used_memory_peak_human: human(peak),
        used_memory_peak_perc: format!("{:.2}%", 100.0 * ratio(used, peak)),
        used_memory_overhead: resident.saturating_sub(used),
        used_memory_startup: process::startup_bytes(),
        used_memory_dataset: used,
        used_memory_dataset_perc: format!("{:.2}%", 100.0 * ratio(used, resident.max(used))),
        allocator_allocated: allocated,
        allocator_active: active,
        allocator_resident: active,
        total_system_memory: *SYSTEM_BYTES,
        total_system_memory_human: human(*SYSTEM_BYTES),
        used_memory_lua: lua,
        used_memory_lua_human: human(lua),
        used_memory_scripts_eval: scripts,
        number_of_cached_scripts: service.scripts_cached.get(),
        number_of_functions: table.libraries.function_count(),
        number_of_libraries: table.libraries.library_count(),
        used_memory_vm_total: lua,
        used_memory_vm_total_human: human(lua),
        used_memory_functions: functions,
        used_memory_scripts: scripts + functions,
        used_memory_scripts_human: human(scripts + functions),
        maxmemory: max,
        maxmemory_human: human(max),
        maxmemory_policy: table.eviction.policy.redis_name(),
        allocator_frag_ratio: format!("{:.2}", ratio(active, allocated)),
        allocator_frag_bytes: active - allocated,
        mem_fragmentation_ratio: format!("{:.2}", ratio(resident, allocated)),
        mem_fragmentation_bytes: resident.cast_signed() - allocated.cast_signed(),
        mem_not_counted_for_evict: 0,
        mem_replication_backlog: 0,
        mem_total_replication_buffers: status.replicas.iter().map(|of| of.log_bytes).sum::<u64>(),
        mem_clients_slaves: 0,
        mem_clients_normal: resp.clients.survey().memory_bytes,
        mem_aof_buffer: 0,
        mem_allocator: "mimalloc",
        active_defrag_running: u8::from(resp.metrics.defrag.totals.lock().began.is_some()),
        lazyfree_pending_objects: process::PENDING_FREES.load(Ordering::Relaxed),
        raftcache_entries_max: table.eviction.entries_max,
        raftcache_kept_memory: status.replicas.iter().map(|of| of.kept_bytes).sum::<u64>(),
    }
}
