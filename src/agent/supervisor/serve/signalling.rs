//! Signals a supervisor's job, either for a client or after its timeout, and waits for its processes to end.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rustix::process::Signal;

use super::{EndingJob, Supervisor, limits};
use crate::os::process;
use crate::os::process::Process;
use crate::os::signals::{deliver_signal, signal_from_number};
use crate::supervisor::claim::log_line;
use crate::supervisor::deadlines::LateOutputTimer;
use crate::supervisor::teardown::{TEARDOWN_FILE, Teardown};

impl Supervisor {
    /// Signals the job if it has exceeded its timeout. Returns the time of the next signal, if one may be needed.
    pub(super) fn enforce_timeout(&mut self, is_childless: bool) -> Option<Instant> {
        let timer = self.timeout.as_mut()?;
        // A shell dies from SIGTERM at once, but its children need the grace period to save their results.
        if self.exited && (is_childless || !timer.is_in_grace_period()) {
            return None;
        }

        let signal = timer.take_due_signal(Instant::now());
        let deadline = timer.deadline();
        if let Some(Err(error)) = signal.map(|signal| self.signal_all_processes(signal)) {
            log_line(&format!("cannot signal the job after its timeout: {error}"));
        }
        if signal == Some(Signal::KILL) && self.ending.is_some() {
            // The killed processes need a moment to close the output.
            let timer = LateOutputTimer::start(self.output_bytes(), Instant::now());
            self.ending = self.ending.take().map(|ending| EndingJob { timer, ..ending });
            return None;
        }
        Some(deadline)
    }

    /// Sends a signal to every process of the job, including those that have left its process group. SIGTERM skips
    /// those that have already been asked to end.
    fn signal_all_processes(&self, signal: Signal) -> io::Result<()> {
        let mut processes = self.job_processes()?;
        if signal == Signal::TERM {
            let signaled = Teardown::read(&self.folder).map(|it| it.participants(&processes)).unwrap_or_default();
            Teardown::begin(&self.folder, &processes, self.grace, |_| true).save(&self.folder);
            processes.retain(|process| !signaled.contains(&process.id));
        }

        // Parents usually have lower ids. A shell that saw its child die first would start its next command.
        processes.sort_unstable_by_key(|process| process.id.pid);
        // A suspended process only handles the signal once it runs again.
        let signals = processes.iter().flat_map(|process| [(process.id, signal), (process.id, Signal::CONT)]);
        let results: Vec<_> = signals.map(|(id, signal)| process::signal(id, signal, false)).collect();
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    pub(super) fn job_processes(&self) -> io::Result<Vec<Process>> {
        let init = self.init.as_ref().map(|init| init.pid.as_raw_nonzero().get());
        let mut processes = process::all()?.processes;
        let descendants = process::descendants(&processes, &[process::own()?]);
        processes.retain(|process| descendants.contains(&process.id) && Some(process.id.pid) != init);
        Ok(processes)
    }

    /// Begins a teardown for the members of the job's process group, which are about to receive `signal`.
    fn begin_teardown(&mut self, signal: Signal) {
        // A shell starts background commands with SIGINT ignored. Those get their signal when the lease ends.
        let needs_sigterm = |pid| process::ignores_signal(pid, signal) && !process::ignores_signal(pid, Signal::TERM);
        let group = self.main_id.map(|main| main.pid);
        let is_reached = |it: &Process| Some(it.group) == group && it.state != b'T' && !needs_sigterm(it.id.pid);

        let teardown = Teardown::begin(&self.folder, &self.job_processes().unwrap_or_default(), self.grace, is_reached);
        // Many programs only reload their settings at SIGHUP, so it does not replace SIGTERM.
        if signal != Signal::HUP {
            teardown.save(&self.folder);
        }
        self.teardown = Some(teardown);
    }

    /// Returns the teardown that was in progress when the main process exited. Returns `None` if the job
    /// has ended by itself. `signal` is the number of the signal that killed it, if any.
    pub(super) fn teardown_at_exit(&mut self, signal: i32) -> Option<Teardown> {
        // The signals of a host that shuts down, and of Ctrl-C at a terminal, reach the job directly.
        if self.is_host_stopping.load(Ordering::SeqCst) && self.teardown.is_none() {
            self.begin_teardown(Signal::TERM);
        } else if signal == Signal::INT.as_raw() && self.input.is_terminal_input() {
            self.begin_teardown(Signal::INT);
        }

        let mut known = Teardown::read(&self.folder).into_iter().chain(self.teardown.take());
        let current = known.find(|teardown| !teardown.time_left().is_zero());
        if current.is_none() {
            // The job has outlived any signal, so the processes that it leaves behind need one when the lease ends.
            let _ = std::fs::remove_file(self.folder.join(TEARDOWN_FILE));
        }
        current
    }

    /// Delays the job's exit until its teardown is over, because the main process may only have been a wrapper. Returns
    /// the time of the next check.
    pub(super) fn wait_for_teardown(&mut self, is_childless: bool) -> Option<Instant> {
        let teardown = self.teardown.as_ref().filter(|_| self.ending.is_some())?;
        let scan = || teardown.participants(&self.job_processes().unwrap_or_default()).into_iter();
        let is_alive = |id: &process::Id| process::is_alive(*id);

        self.awaited = if is_childless || teardown.time_left().is_zero() {
            None
        } else {
            // A scan misses the child of a process that forks and exits meanwhile, so an empty one is repeated.
            self.awaited.filter(is_alive).or_else(|| scan().find(is_alive)).or_else(|| scan().find(is_alive))
        };
        self.teardown.take_if(|_| self.awaited.is_none());
        self.awaited.map(|_| Instant::now() + limits::TEARDOWN_POLL_INTERVAL)
    }

    /// Forwards a signal to the job. Once the main process has exited, SIGINT, SIGTERM, SIGHUP and SIGKILL end the wait
    /// for the job's remaining output. Only SIGKILL ends the wait for its teardown.
    pub(super) fn forward_signal(&mut self, number: u8) {
        match (signal_from_number(number), &mut self.ending) {
            (Some(signal @ (Signal::INT | Signal::TERM | Signal::HUP | Signal::KILL)), Some(ending)) => {
                ending.timer.expire(Instant::now());
                self.teardown.take_if(|_| signal == Signal::KILL);
            }
            (Some(signal @ (Signal::INT | Signal::TERM | Signal::HUP)), None) if !self.exited => {
                self.begin_teardown(signal);
            }
            _ => {}
        }

        if let Some(init) = &self.init {
            init.signal(number);
        }
        if let Some(main) = self.main {
            deliver_signal(main, number);
        }
    }
}
