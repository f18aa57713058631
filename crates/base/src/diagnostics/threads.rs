//! A dump of the process's threads, and the task counts of the node's runtime.

use std::fs::{read_dir, read_to_string};
use std::path::Path;

use tokio::runtime::Handle;

/// Blocks while it reads `/proc`.
pub fn dump(runtime: &Handle) -> String {
    let metrics = runtime.metrics();
    let (workers, tasks) = (metrics.num_workers(), metrics.num_alive_tasks());
    let queued = metrics.global_queue_depth();
    let head = format!("{workers} workers, {tasks} tasks, {queued} in the shared queue\n\n");
    let threads = match read_dir("/proc/self/task") {
        Ok(threads) => threads,
        Err(error) => return format!("{head}cannot list the threads in /proc: {error}\n"),
    };
    // A thread may end meanwhile.
    let rows: String = threads.filter_map(|thread| describe(&thread.ok()?.path())).collect();
    head + &row(["ID", "NAME", "STATE", "USER_S", "SYSTEM_S", "RUN_QUEUE_S", "WAITS_IN"]) + &rows
}

fn row([id, name, state, user, system, queued, waits_in]: [&str; 7]) -> String {
    format!("{id:8} {name:16} {state:9} {user:>10} {system:>10} {queued:>12}  {waits_in}\n")
}

/// See proc_pid_stat(5). Not every kernel has `schedstat` and `wchan`.
fn describe(thread: &Path) -> Option<String> {
    let read = |name| read_to_string(thread.join(name)).unwrap_or_default();
    let (stat, wchan) = (read("stat"), read("wchan"));
    let (id, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let state = match rest.split(' ').next()? {
        "R" => "running",
        "S" => "sleeping",
        "D" => "disk",
        other => other,
    };
    let seconds = |fields: &str, at, per_second: f64| {
        let count = fields.split(' ').nth(at).and_then(|field| field.parse::<f64>().ok());
        count.map_or("-".to_owned(), |count| format!("{:.2}", count / per_second))
    };
    let (user, system) = (seconds(rest, 11, 100.0), seconds(rest, 12, 100.0));
    let waits_in = if matches!(wchan.as_str(), "" | "0") { "-" } else { &wchan };
    Some(row([id, name, state, &user, &system, &seconds(&read("schedstat"), 1, 1e9), waits_in]))
}
