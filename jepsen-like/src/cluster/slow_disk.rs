//! A slow disk without root or a special file system: strace holds up each flush of the threads that write a node's
//! logs. All other threads run as before. A hung disk holds up the flushes of all threads, so no snapshot ends either.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// What the server calls those threads.
const FLUSHER: &str = "wal-flusher";
const FLUSHES: &str = "fsync,fdatasync,sync_file_range";

/// The flushes of one process are slow for as long as this lives.
#[derive(Debug)]
pub struct SlowDisk {
    strace: Child,
    /// What strace says: a line for each flush.
    log: PathBuf,
}

impl SlowDisk {
    /// The delay of a hung disk. Its flushes go on as soon as the fault ends.
    pub const HUNG: Duration = Duration::from_secs(1_800);

    pub(super) fn begin(process: Pid, delay: Duration, log: PathBuf) -> anyhow::Result<SlowDisk> {
        let mut command = Command::new("strace");
        if delay == SlowDisk::HUNG {
            command.args(["-f", "-p", &process.as_raw_nonzero().to_string()]);
        } else {
            for thread in std::fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()))? {
                let thread = thread?;
                // A thread that has just ended has no name.
                let name = std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
                if name.trim_end() == FLUSHER {
                    command.arg("-p").arg(thread.file_name());
                }
            }
        }
        ensure!(command.get_args().len() > 0, "slow-disk: the node has no thread {FLUSHER}");
        let inject = format!("inject={FLUSHES}:delay_enter={}", delay.as_micros());
        command.args(["-e", &format!("trace={FLUSHES}"), "-e", &inject]);
        let strace = command.stdin(Stdio::null()).stderr(std::fs::File::create(&log)?).spawn();
        let strace = strace.context("slow-disk needs strace (Debian: apt install strace)")?;
        Ok(SlowDisk { strace, log })
    }

    /// The disk is as before. Answers how many flushes were held up.
    ///
    /// # Errors
    /// If strace could not attach to the node.
    pub fn end(self) -> anyhow::Result<usize> {
        let log = self.log.clone();
        drop(self);
        let said = std::fs::read_to_string(log)?;
        ensure!(said.contains(" attached"), "slow-disk: may this user trace processes? {said}");
        Ok(FLUSHES.split(',').map(|call| said.matches(&format!("{call}(")).count()).sum())
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // On SIGTERM strace detaches, and the threads go on.
        if kill_process(Pid::from_child(&self.strace), Signal::TERM).is_ok() {
            drop(self.strace.wait());
        }
    }
}
