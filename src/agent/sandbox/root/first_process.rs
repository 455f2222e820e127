//! The first process (pid 1) of a job's fresh root file system. It moves the staged mounts into place, detaches from
//! the host's files, runs the pool's `start` command, and then reaps orphans until it is killed. When it dies, the
//! kernel kills everything in the root.
//!
//! The job can inspect this process like any of its own, so it keeps no environment variable, open file or privilege
//! from the host. Each job also has its own init process (see `enter`).

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, UnmountFlags};
use rustix::process::WaitOptions;
use rustix::thread::{CapabilitySet, UnshareFlags};
use tokio::signal::unix::{SignalKind, signal};

use super::layers::{OVERLAY_MOUNT_NAME, attach_mount, clone_mount, mount_points};
use super::mount_points::{open_mount_point, remove_non_directory};
use super::{
    ErrorContext as _, HOME_DIRECTORY, JOB_CGROUP_SYMLINK, MAPPED_UID_COUNT, RootSpec, SPEC_FILE, WORK_DIRECTORY, ids,
    resource_limits,
};
use crate::os::cgroup::Cgroup;
use crate::os::record;
use crate::os::signals::catch_ignored_signals;
use crate::sandbox::{interpreter, unshare};

/// The message with which the init process of a fresh root file system tells its parent that the root is ready. Any
/// other output is an error message.
pub(super) const READY_MESSAGE: &str = "ready";
/// The log file for the output of the pool's `root.start` command and its daemons.
const START_COMMAND_LOG: &str = "/var/log/remuda-start.log";

mod limits {
    use std::time::Duration;

    /// The timeout for the pool's `root.start` command, long enough to recover a database or pull images. Exceeding it
    /// usually means that a daemon is running in the foreground.
    pub(super) const START_COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
    /// The number of bytes from the end of the `root.start` command's output to include in a failure message.
    pub(super) const OUTPUT_TAIL_BYTES: u64 = 300;
}

/// Runs the init process of a fresh root file system. The current directory must be the one in which the root's mounts
/// were prepared.
pub(crate) fn root_init_main() -> ExitCode {
    if let Err(error) = run_root_init() {
        let _ = write!(io::stdout(), "{error}");
    }
    ExitCode::FAILURE
}

fn run_root_init() -> io::Result<()> {
    let directory = Path::new("..");
    let spec: RootSpec = record::read(&directory.join(SPEC_FILE))?.ok_or(io::ErrorKind::NotFound)?;

    let job = Cgroup::at(fs::read_link(directory.join(JOB_CGROUP_SYMLINK))?);
    job.enter().context("cgroup")?;
    unshare(UnshareFlags::NEWNS | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS | UnshareFlags::NEWCGROUP)?;
    // Move to a child cgroup, because a cgroup with processes cannot delegate controllers, and the job must be able to
    // limit its containers.
    job.child("init").enter().context("cgroup")?;
    spec.memory.iter().for_each(|limit| limit.repeat_in_child(&job, &job.child("init")));

    resource_limits::set_job_limits(spec.processes)?;
    switch_root(&spec)?;
    set_up_system_files(&spec)?;

    rustix::thread::clear_ambient_capability_set()?;
    let mut capabilities = rustix::thread::capabilities(None)?;
    capabilities.inheritable = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, capabilities)?;

    io::stdin().read_to_end(&mut Vec::new())?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        catch_ignored_signals()?;
        let mut children = signal(SignalKind::child())?;
        run_start_command(&spec).await?;

        io::stdout().write_all(READY_MESSAGE.as_bytes())?;
        io::stdout().flush()?;
        rustix::stdio::dup2_stdin(&null)?;
        rustix::stdio::dup2_stdout(&null)?;
        rustix::stdio::dup2_stderr(&null)?;

        loop {
            while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}
            children.recv().await;
        }
    })
}

/// Makes the overlay and its mounts this process's `/`, and switches to the root user of the new namespace.
fn switch_root(spec: &RootSpec) -> io::Result<()> {
    // Clone the mounts, because those inherited from outside the user namespace cannot be moved or become `/`.
    let staged = mount_points(spec).into_iter().enumerate();
    let staged = staged.map(|(number, (point, _))| Ok((point, clone_mount(Path::new(&number.to_string()), true)?)));
    let mut mounts = staged.collect::<io::Result<Vec<(PathBuf, OwnedFd)>>>()?;
    let root = clone_mount(Path::new(OVERLAY_MOUNT_NAME), true)?;
    attach_mount(&root, OVERLAY_MOUNT_NAME)?;
    ids::become_root()?;
    rustix::process::fchdir(&root)?;
    // Create these before detaching from the host, because the kernel only allows mounting /proc or /sys while another
    // instance is visible.
    let own = [
        ("/proc", "proc", ""),
        ("/sys", "sysfs", ""),
        ("/sys/fs/cgroup", "cgroup2", ""),
        ("/dev/pts", "devpts", "ptmxmode=0666,mode=0620,gid=5"),
        ("/dev/shm", "tmpfs", "mode=1777"),
        ("/dev/mqueue", "mqueue", ""),
        ("/run", "tmpfs", "mode=0755"),
        // Keep a second sysfs for the same reason: `ip netns exec` unmounts /sys before mounting its own.
        ("/run/.sys", "sysfs", ""),
    ];
    let is_wanted =
        |point: &str, kind: &str| (kind != "sysfs" || spec.network.is_own) && (point != "/run" || !spec.is_to_prepare);
    for (point, kind, options) in own.into_iter().filter(|(point, kind, _)| is_wanted(point, kind)) {
        mounts.push((point.into(), new_mount(kind, options).context(point)?));
    }
    rustix::process::pivot_root(".", ".").context("pivot_root")?;
    rustix::mount::unmount(".", UnmountFlags::DETACH)?;
    std::env::set_current_dir("/")?;

    // Recreate the directories in /run, which packages create at installation and expect systemd to restore. Files
    // there are stale.
    let in_run = fs::read_dir("/run").into_iter().flatten().flatten();
    let in_run = in_run.filter_map(|entry| Some((entry.path(), entry.metadata().ok().filter(fs::Metadata::is_dir)?)));
    let in_run: Vec<_> = in_run.collect();
    mounts.sort_by(|(one, _), (other, _)| one.cmp(other));
    for (point, mount) in &mounts {
        if spec.image.is_some() {
            remove_non_directory(point).context(point.display())?;
        }
        create_directory(point).and_then(|()| attach_mount(mount, point)).context(point.display())?;
    }
    for (directory, metadata) in in_run.iter().filter(|(directory, _)| !directory.exists()) {
        fs::create_dir(directory)?;
        let _ = chown(directory, Some(metadata.uid()), Some(metadata.gid()));
        fs::set_permissions(directory, metadata.permissions())?;
    }
    // Make the mounts shared, as systemd does and container engines expect.
    Ok(rustix::mount::mount_change("/", MountPropagationFlags::SHARED | MountPropagationFlags::REC)?)
}

fn new_mount(kind: &str, options: &str) -> io::Result<OwnedFd> {
    let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    let options = options.split(',').filter_map(|option| option.split_once('='));
    for (key, value) in options.chain([("source", kind)]) {
        rustix::mount::fsconfig_set_string(&context, key, value)?;
    }
    rustix::mount::fsconfig_create(&context)?;
    let mut flags = MountAttrFlags::MOUNT_ATTR_NOSUID;
    flags.set(MountAttrFlags::MOUNT_ATTR_NODEV, kind != "devpts");
    flags.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, kind != "tmpfs");
    Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags)?)
}

/// Creates a directory, replacing any dangling symlink on its path, such as one to a disk that the template lacks.
fn create_directory(directory: &Path) -> io::Result<()> {
    if let Some(link) = directory.ancestors().find(|part| part.is_symlink() && !part.exists()) {
        fs::remove_file(link)?;
    }
    fs::create_dir_all(directory)
}

/// Sets the host name inside the fresh root file system, and creates the files and directories that programs expect.
fn set_up_system_files(spec: &RootSpec) -> io::Result<()> {
    rustix::system::sethostname(spec.host_name.as_bytes())?;

    for point in [HOME_DIRECTORY, WORK_DIRECTORY].map(Path::new) {
        // An image's link at /work is always replaced, because the project would hide its target.
        if (spec.image.is_some() && point == Path::new(WORK_DIRECTORY)) || open_mount_point(point).is_err() {
            remove_non_directory(point).context(point.display())?;
        }
    }
    for directory in ["/etc", "/var/log", "/run/lock", HOME_DIRECTORY, WORK_DIRECTORY] {
        create_directory(Path::new(directory)).context(directory)?;
    }
    let _ = fs::set_permissions("/run/lock", fs::Permissions::from_mode(0o1777));

    let name = format!("{}\n", spec.host_name);
    for (file, text) in
        [("/etc/hostname", &name), ("/etc/hosts", &spec.network.hosts), ("/etc/resolv.conf", &spec.network.resolvers)]
    {
        // Remove the file first, since it may be a symlink into another host's /run.
        let _ = fs::remove_file(file);
        fs::write(file, text).context(file)?;
    }

    if spec.network.is_own {
        // On newer distributions, `ping` has no capabilities and relies on this setting.
        let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {}", MAPPED_UID_COUNT - 1));
    }
    Ok(())
}

/// Runs the pool's `start` command to completion. Processes that it put in the background keep running.
async fn run_start_command(spec: &RootSpec) -> io::Result<()> {
    let Some((program, arguments)) = spec.start.split_first() else { return Ok(()) };
    let _ = fs::remove_file(START_COMMAND_LOG);
    let mut log =
        File::options().read(true).append(true).create(true).open(START_COMMAND_LOG).context(START_COMMAND_LOG)?;

    let mut command = Command::new(program);
    command.args(arguments).envs(&spec.env).process_group(0);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
    let spawned = tokio::process::Command::from(command).spawn();
    let search_path = spec.env.get("PATH").map(OsStr::new);
    if let Err(error) = &spawned
        && let Some(explanation) =
            interpreter::explain_missing_interpreter(error, OsStr::new(program), search_path, Path::new("."))
    {
        return Err(io::Error::other(format!("root.start: {program} {explanation}")));
    }
    let mut child = spawned.context(format_args!("root.start: {program}"))?;

    let failure = match tokio::time::timeout(limits::START_COMMAND_TIMEOUT, child.wait()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(status) => format!("has failed ({})", status?),
        Err(_) => format!("has not ended after {}: a daemon needs `&`", format_minutes(limits::START_COMMAND_TIMEOUT)),
    };

    let mut output_tail = Vec::new();
    log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(limits::OUTPUT_TAIL_BYTES)))?;
    log.take(limits::OUTPUT_TAIL_BYTES).read_to_end(&mut output_tail)?;
    Err(io::Error::other(format!("root.start {failure}: {}", String::from_utf8_lossy(&output_tail).trim())))
}

fn format_minutes(time: Duration) -> String {
    format!("{} minutes", time.as_secs() / 60)
}
