//! Replaces functions of the C library, so that every crate sees simulated time and seeded random numbers.
//!
//! The linker prefers these definitions throughout the test executable. They make the real system call unless they run
//! on the thread of a simulation.

#![expect(unsafe_code, reason = "the C library's functions take raw pointers")]

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use libc::{c_int, c_uint, c_void};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::{HostId, ms, power};
use crate::raft::state::rows::wait_for_unused_readers;

/// The reading of all clocks at the start. As a wall-clock time, it is in 2027.
const CLOCK_ORIGIN: Duration = Duration::from_secs(1_800_000_000);
/// How often a runtime may poll for events at one instant before it counts as spinning.
const MAX_POLLS_PER_INSTANT: u32 = 1_000_000;

/// Whether this process runs a simulation, whose files need not reach the real disk.
static SKIPS_SYNCS: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The time since the simulation began, or `None` on any other thread.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The simulated host whose code is running, and how far its clocks are ahead of the simulation's time.
    static HOST: Cell<(HostId, Duration)> = const { Cell::new((0, Duration::ZERO)) };
    static RANDOM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    /// The waker that makes [`run_until_idle`] return. It is woken when the runtime has no more tasks to run.
    static ON_IDLE: Cell<Option<Waker>> = const { Cell::new(None) };
    /// The timeout in milliseconds that the idle runtime passed to `epoll_wait`, which is the time until its next
    /// timer.
    static SLEEP_TIMEOUT: Cell<Option<c_int>> = const { Cell::new(None) };
    static POLLS: Cell<u32> = const { Cell::new(0) };
}

/// Starts a simulation on this thread, which must not have used random numbers or hash maps yet.
pub(super) fn begin(seed: u64) {
    SKIPS_SYNCS.store(true, Ordering::Relaxed);
    RANDOM.set(Some(StdRng::seed_from_u64(seed)));
    NOW.set(Some(Duration::ZERO));
}

/// Ends the process without running RocksDB's static destructors, which crash while databases are open.
pub(super) fn exit(status: c_int) -> ! {
    // SAFETY: the call has no preconditions.
    unsafe { libc::_exit(status) }
}

/// Returns `true` on the thread of a simulation.
pub(crate) fn is_running() -> bool {
    NOW.get().is_some()
}

/// Returns the time since the simulation began.
pub(super) fn now() -> Duration {
    NOW.get().unwrap_or_default()
}

pub(super) fn advance_to(time: Duration) {
    NOW.set(Some(time));
}

/// Returns the host whose code is running, or 0 for the scenario itself.
pub(super) fn current_host() -> HostId {
    HOST.get().0
}

/// Runs `work` on `host`, whose clocks are ahead by `clock_offset`.
pub(super) fn on_host<T>(host: HostId, clock_offset: Duration, work: impl FnOnce() -> T) -> T {
    let previous = HOST.replace((host, clock_offset));
    let result = work();
    HOST.set(previous);
    result
}

/// Runs the tasks of `runtime` until all of them wait. Returns the time of its next timer, if it has one.
pub(super) fn run_until_idle(runtime: &Runtime) -> Option<Duration> {
    POLLS.set(0);
    let timeout = runtime.block_on(std::future::poll_fn(|context| {
        ON_IDLE.set(Some(context.waker().clone()));
        SLEEP_TIMEOUT.take().map_or(Poll::Pending, Poll::Ready)
    }));

    u64::try_from(timeout).ok().map(|timeout| now() + ms(timeout))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, result: *mut libc::timespec) -> c_int {
    let Some(now) = NOW.get() else {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, result) } as c_int;
    };

    let time = CLOCK_ORIGIN + now + HOST.get().1;
    let time = libc::timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() };
    // SAFETY: the caller passes a writable pointer.
    unsafe { result.write(time) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if !is_running() || length == 0 {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }

    let mut bytes = vec![0; length];
    RANDOM.with_borrow_mut(|random| random.as_mut().unwrap().fill_bytes(&mut bytes));
    // SAFETY: the caller passes a buffer of `length` bytes.
    unsafe { buffer.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), length) };
    length.cast_signed()
}

/// Replaces libc's `epoll_wait`, which Tokio calls when it is idle. In a simulation, it records `timeout` (the time
/// until the next timer) and returns immediately instead of sleeping.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(epoll: c_int, events: *mut libc::epoll_event, count: c_int, timeout: c_int) -> c_int {
    if !is_running() {
        // SAFETY: without a signal mask, that function has the same contract as this one.
        return unsafe { libc::epoll_pwait(epoll, events, count, timeout, std::ptr::null()) };
    }

    POLLS.set(POLLS.get() + 1);
    assert!(POLLS.get() < MAX_POLLS_PER_INSTANT, "a task spins without waiting for time to pass");
    if timeout != 0 {
        SLEEP_TIMEOUT.set(Some(timeout));
        ON_IDLE.take().into_iter().for_each(Waker::wake);
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    sync_file(libc::SYS_fsync, file)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    sync_file(libc::SYS_fdatasync, file)
}

fn sync_file(system_call: libc::c_long, file: c_int) -> c_int {
    let is_simulation = SKIPS_SYNCS.load(Ordering::Relaxed);
    if is_running() {
        // A database that another thread is still closing would make the files depend on timing.
        wait_for_unused_readers();
    }
    // For the same reason, a simulation's power does not fail at the syncs of RocksDB's threads.
    if power::record_sync(file, is_running() || !is_simulation) || is_simulation {
        return 0;
    }

    // SAFETY: neither system call takes a pointer.
    unsafe { libc::syscall(system_call, file) as c_int }
}
