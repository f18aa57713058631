//! The processes of a command that runs under a lock.
//!
//! The command has its own process group, so that one signal reaches its children too. It gets the terminal once it uses it. If
//! this process dies, nobody renews the lock, so a guard kills the command's processes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use nix::sys::signal::{SigSet, Signal::SIGTTOU};
use raftcache_base::runtime::clock::{Instant, now};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpgid, getpgrp, getpid, getsid, kill_process, kill_process_group,
    test_kill_process_group, wait,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

/// No signal tells that a process group is empty, or that the shell has put this process into the foreground.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long killed processes may take to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Has a random value in the environment of the command's processes, by which the guard finds those outside the group.
const MARK_VARIABLE: &str = "RAFTCACHE_LOCK_RUN";
/// Reads the process group. If its input then ends without a second line, this process has died. `$0` is the mark.
const GUARD_SCRIPT: &str = r#"read group || exit; read _ && exit
kill -s KILL -- "-$group"
for _ in 1 2 3; do
  for file in $(grep -lsF "$0" /proc/[0-9]*/environ); do pid=${file#/proc/}; kill -s KILL "${pid%/*}"; done
done"#;

/// A daemon is a descendant with its own session. It is meant to outlive the command, unless the lock is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    WithoutDaemons,
    WithDaemons,
}

pub(super) struct Job {
    /// Also the id of the command's first process.
    group: Pid,
    /// Set once that process has ended.
    exit_code: Option<u8>,
    guard: Option<Child>,
    signals: SelectAll<BoxStream<'static, Signal>>,
    terminal: Option<File>,
    /// The system has stopped the group, because it used the terminal from the background.
    wants_terminal: bool,
}

fn catch(caught: Signal) -> io::Result<BoxStream<'static, Signal>> {
    let mut listener = signal(SignalKind::from_raw(caught.as_raw()))?;
    Ok(stream::poll_fn(move |context| listener.poll_recv(context)).map(move |()| caught).boxed())
}

fn start_guard(mark: &str) -> Option<Child> {
    let mut guard = Command::new("/bin/sh");
    guard.args(["-c", GUARD_SCRIPT, mark]).env_clear().process_group(0);
    let started = guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let warn = |error: &io::Error| {
        _ = writeln!(
            io::stderr(),
            "warning: if this process is killed, the command runs on: /bin/sh: {error}"
        );
    };
    started.inspect_err(warn).ok()
}

impl Job {
    pub(super) fn start(mut command: Command) -> io::Result<Job> {
        // Orphans become children of this process, so that it can find and reap them.
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let early = [Signal::CHILD, Signal::TERM, Signal::USR1, Signal::USR2, Signal::TSTP];
        let signals = early.into_iter().map(catch).collect::<io::Result<_>>()?;
        let mark = format!("{:032x}", rand::random::<u128>());
        let (guard, terminal) = (start_guard(&mark), File::open("/dev/tty").ok());
        let group = Pid::from_child(&command.env(MARK_VARIABLE, mark).process_group(0).spawn()?);
        let mut job =
            Job { group, exit_code: None, guard, signals, terminal, wants_terminal: false };
        job.tell_guard(&group.as_raw_pid().to_string());
        // After the start, because the command must inherit that `nohup` or a shell's `&` ignores these.
        for late in [Signal::HUP, Signal::INT, Signal::QUIT] {
            job.signals.push(catch(late)?);
        }
        Ok(job)
    }

    fn tell_guard(&mut self, line: &str) {
        if let Some(input) = self.guard.as_mut().and_then(|guard| guard.stdin.as_mut()) {
            // It fails only if somebody has killed the guard.
            _ = input.write_all(format!("{line}\n").as_bytes());
        }
    }

    /// Forwards signals until the command and its descendants have ended, and returns the command's exit code. Safe to cancel.
    pub(super) async fn finished(&mut self) -> anyhow::Result<u8> {
        loop {
            if let Some(code) = self.ended(Reach::WithoutDaemons)? {
                return Ok(code);
            }
            if self.exit_code.is_none() {
                self.on_stop(self.pending_stop());
            }
            self.offer_terminal()?;
            match timeout(POLL_INTERVAL, self.signals.next()).await {
                // Ctrl-Z must not stop the renewals while the command runs on.
                Err(_) | Ok(None | Some(Signal::CHILD | Signal::TSTP)) => {}
                Ok(Some(signal)) => self.signal_all(&[signal, Signal::CONT], Reach::WithoutDaemons),
            }
        }
    }

    /// Ends the command and all its descendants: with SIGTERM, and at `kill_at` with SIGKILL.
    pub(super) async fn stop(mut self, kill_at: Instant) -> anyhow::Result<()> {
        self.signal_all(&[Signal::TERM, Signal::CONT], Reach::WithDaemons);
        loop {
            if now() >= kill_at {
                self.signal_all(&[Signal::KILL], Reach::WithDaemons);
            }
            if self.ended(Reach::WithDaemons)?.is_some() {
                return Ok(());
            }
            ensure!(now() < kill_at + KILL_TIMEOUT, "some of its processes survive SIGKILL");
            sleep(STOP_POLL_INTERVAL).await;
        }
    }

    /// The exit code, once no process is left. The guard is then dismissed.
    fn ended(&mut self, reach: Reach) -> anyhow::Result<Option<u8>> {
        self.reap()?;
        let is_empty = test_kill_process_group(self.group) == Err(Errno::SRCH);
        if self.exit_code.is_none() || !is_empty {
            return Ok(None);
        }
        // Twice, because one look can miss a process whose parent ends meanwhile.
        for _ in 0..2 {
            if !self.strays(reach)?.is_empty() {
                return Ok(None);
            }
        }
        self.tell_guard("");
        Ok(self.exit_code)
    }

    /// Collects the children that have ended or stopped.
    fn reap(&mut self) -> anyhow::Result<()> {
        loop {
            let (pid, status) = match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some(changed)) => changed,
                Ok(None) | Err(Errno::CHILD) => return Ok(()),
                Err(error) => return Err(error).context("cannot wait for the command"),
            };
            self.on_stop(status.stopping_signal().and_then(Signal::from_named_raw));
            let killed = status.terminating_signal().map(|signal| 128 + signal);
            if let Some(code) = status.exit_status().or(killed).filter(|_| pid == self.group) {
                self.exit_code = Some(code as u8);
            }
        }
    }

    fn on_stop(&mut self, signal: Option<Signal>) {
        match signal {
            Some(Signal::TTIN | Signal::TTOU) => self.wants_terminal = true,
            // The shell would not see that the command is suspended, and would wait for ever.
            Some(Signal::TSTP) => self.signal_group(Signal::CONT),
            _ => {}
        }
    }

    /// A stop signal that the first process has not taken. It takes none during `vfork`, and stays there if the signal has
    /// stopped its new child. `wait` reports neither process then. Only Linux has this file.
    fn pending_stop(&self) -> Option<Signal> {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.group.as_raw_pid())).ok()?;
        let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"))?;
        let pending = u128::from_str_radix(pending.trim(), 16).ok()?;
        let is_pending = |signal: &Signal| pending & (1 << (signal.as_raw() - 1)) != 0;
        [Signal::TSTP, Signal::TTIN, Signal::TTOU].into_iter().find(is_pending)
    }

    /// A failure shows when the group does not end.
    fn signal_group(&self, signal: Signal) {
        _ = kill_process_group(self.group, signal);
    }

    fn signal_all(&self, signals: &[Signal], reach: Reach) {
        signals.iter().for_each(|signal| self.signal_group(*signal));
        // `ended` reports a failure once the group is empty.
        for stray in self.strays(reach).unwrap_or_default() {
            signals.iter().for_each(|signal| _ = kill_process(stray, *signal));
        }
    }

    /// The live descendants that have left the group, as `timeout` does.
    fn strays(&self, reach: Reach) -> anyhow::Result<Vec<Pid>> {
        let mut system =
            System::new().map_err(|error| anyhow!("cannot list processes: {error}"))?;
        let wanted = ProcessRefreshKind::nothing().without_tasks();
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, wanted);
        let pid_of = |pid: sysinfo::Pid| Pid::from_raw(pid.as_u32().cast_signed());
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for process in system.processes().values().filter(|it| it.status() != ProcessStatus::Zombie)
        {
            let parent = Pid::as_raw(process.parent().and_then(pid_of));
            children.entry(parent).or_default().extend(pid_of(process.pid()));
        }
        let (mut found, mut parents) = (Vec::new(), vec![getpid()]);
        while let Some(parent) = parents.pop() {
            let own = children.remove(&parent.as_raw_pid()).unwrap_or_default();
            found.extend_from_slice(&own);
            parents.extend(own);
        }
        let guard = self.guard.as_ref().map(Pid::from_child);
        found.retain(|pid| {
            Some(*pid) != guard && getpgid(Some(*pid)).is_ok_and(|of| of != self.group)
        });
        found.retain(|pid| reach == Reach::WithDaemons || getsid(Some(*pid)) == getsid(None));
        Ok(found)
    }

    /// Moves the group to the foreground if it waits for the terminal, and this process has it.
    fn offer_terminal(&mut self) -> anyhow::Result<()> {
        if let Some(terminal) = self.terminal.as_ref().filter(|_| self.wants_terminal)
            && tcgetpgrp(terminal) == Ok(getpgrp())
        {
            tcsetpgrp(terminal, self.group).context("cannot give the terminal to the command")?;
            self.signal_group(Signal::CONT);
            self.wants_terminal = false;
        }
        Ok(())
    }
}

impl Drop for Job {
    /// Takes the terminal back. The guard kills what is left, unless it was dismissed.
    fn drop(&mut self) {
        if let Some(terminal) = &self.terminal
            && tcgetpgrp(terminal) == Ok(self.group)
            // The call comes from the background, and would stop this process.
            && SigSet::from(SIGTTOU).thread_block().is_ok()
        {
            // It fails only if the terminal has gone.
            _ = tcsetpgrp(terminal, getpgrp());
        }
    }
}
