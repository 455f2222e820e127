//! The first process of a root: it puts the staged mounts in their places, leaves the host's files, runs the pool's `start`, and then
//! reaps orphans until it is killed. With it the kernel ends all that is in the root.
//!
//! The job can look into it like into any of its own processes. So it has nothing of the host: no variable, no open file, no right.
//!
//! Never here: jobs; each has an init of its own, see `enter`.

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

use super::layers::{OVERLAY, place, points, tree};
use super::{GROUP, HOME, IDS, RootSpec, SPEC, Tried as _, WORK, enter, ids};
use crate::os::cgroup::Cgroup;
use crate::os::record;
use crate::os::signals::catch_ignored;
use crate::sandbox::{interpreter, unshare};

/// All that it says to the maker if the root is ready. Anything else is why not.
pub(super) const READY: &str = "ready";
/// What `start` and its daemons print.
const START_LOG: &str = "/var/log/remuda-start.log";

mod limits {
    use std::time::Duration;

    /// For `start`: a database that recovers, or images that are pulled. Longer is mostly a daemon in the foreground.
    pub(super) const START: Duration = Duration::from_secs(120);
    /// Its last words, in the reason of a failure.
    pub(super) const LAST_WORDS: u64 = 300;
}

/// Runs it, in the folder where the maker has staged the root.
pub(crate) fn first_process() -> ExitCode {
    if let Err(error) = lead() {
        let _ = write!(io::stdout(), "{error}");
    }
    ExitCode::FAILURE
}

fn lead() -> io::Result<()> {
    let folder = Path::new("..");
    let spec: RootSpec = record::read(&folder.join(SPEC))?.ok_or(io::ErrorKind::NotFound)?;
    let job = Cgroup::at(fs::read_link(folder.join(GROUP))?);
    job.enter().tried("cgroup")?;
    unshare(UnshareFlags::NEWNS | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS | UnshareFlags::NEWCGROUP)?;
    // A group with processes hands no limits down, and the job is to limit its containers.
    job.child("init").enter().tried("cgroup")?;
    enter::set_limits(&job, spec.processes)?;
    move_in(&spec)?;
    furnish(&spec)?;
    rustix::thread::clear_ambient_capability_set()?;
    let mut rights = rustix::thread::capabilities(None)?;
    rights.inheritable = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, rights)?;
    io::stdin().read_to_end(&mut Vec::new())?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        catch_ignored()?;
        let mut children = signal(SignalKind::child())?;
        start(&spec).await?;
        io::stdout().write_all(READY.as_bytes())?;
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

/// Makes the overlay this process's `/`, with all its mounts, and this process its root.
fn move_in(spec: &RootSpec) -> io::Result<()> {
    // Copies: mounts that were there before the user namespace can neither be moved nor become `/`.
    let staged = points(spec).into_iter().enumerate();
    let staged = staged.map(|(number, (point, _))| Ok((point, tree(Path::new(&number.to_string()), true)?)));
    let mut mounts = staged.collect::<io::Result<Vec<(PathBuf, OwnedFd)>>>()?;
    let root = tree(Path::new(OVERLAY), true)?;
    place(&root, OVERLAY)?;
    ids::become_root()?;
    rustix::process::fchdir(&root)?;
    // Before the host's files are left: the kernel gives a /proc or /sys only where another one is in sight.
    let own = [
        ("/proc", "proc", ""),
        ("/sys", "sysfs", ""),
        ("/sys/fs/cgroup", "cgroup2", ""),
        ("/dev/pts", "devpts", "ptmxmode=0666,mode=0620,gid=5"),
        ("/dev/shm", "tmpfs", "mode=1777"),
        ("/dev/mqueue", "mqueue", ""),
        ("/run", "tmpfs", "mode=0755"),
        // For the same reason: `ip netns exec` unmounts /sys before it mounts its own.
        ("/run/.sys", "sysfs", ""),
    ];
    let is_wanted =
        |point: &str, kind: &str| (kind != "sysfs" || spec.network.is_own) && (point != "/run" || !spec.is_to_prepare);
    for (point, kind, options) in own.into_iter().filter(|(point, kind, _)| is_wanted(point, kind)) {
        mounts.push((point.into(), new_mount(kind, options).tried(point)?));
    }
    rustix::process::pivot_root(".", ".").tried("pivot_root")?;
    rustix::mount::unmount(".", UnmountFlags::DETACH)?;
    std::env::set_current_dir("/")?;

    // Packages make their folders in /run when they are installed, and expect systemd to make them again. Files there are stale.
    let in_run = fs::read_dir("/run").into_iter().flatten().flatten();
    let in_run = in_run.filter_map(|entry| Some((entry.path(), entry.metadata().ok().filter(fs::Metadata::is_dir)?)));
    let in_run: Vec<_> = in_run.collect();
    mounts.sort_by(|(one, _), (other, _)| one.cmp(other));
    for (point, mount) in &mounts {
        make_folder(point).and_then(|()| place(mount, point)).tried(point.display())?;
    }
    for (folder, was) in in_run.iter().filter(|(folder, _)| !folder.exists()) {
        fs::create_dir(folder)?;
        let _ = chown(folder, Some(was.uid()), Some(was.gid()));
        fs::set_permissions(folder, was.permissions())?;
    }
    // As systemd has it, and container engines expect.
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

/// Makes a folder, also in place of a link to a disk that the template lacks.
fn make_folder(folder: &Path) -> io::Result<()> {
    if let Some(link) = folder.ancestors().find(|part| part.is_symlink() && !part.exists()) {
        fs::remove_file(link)?;
    }
    fs::create_dir_all(folder)
}

/// Gives the root its name, and the files and folders that programs take for granted.
fn furnish(spec: &RootSpec) -> io::Result<()> {
    rustix::system::sethostname(spec.host_name.as_bytes())?;
    for folder in ["/etc", "/var/log", "/run/lock", HOME, WORK] {
        make_folder(Path::new(folder)).tried(folder)?;
    }
    let _ = fs::set_permissions("/run/lock", fs::Permissions::from_mode(0o1777));
    let name = format!("{}\n", spec.host_name);
    for (file, text) in
        [("/etc/hostname", &name), ("/etc/hosts", &spec.network.hosts), ("/etc/resolv.conf", &spec.network.resolvers)]
    {
        // It may be a link into the /run of another host.
        let _ = fs::remove_file(file);
        fs::write(file, text).tried(file)?;
    }
    if spec.network.is_own {
        // Newer distributions' `ping` has no rights of its own.
        let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {}", IDS - 1));
    }
    Ok(())
}

/// Runs the pool's `start` to its end. What it has put in the background stays.
async fn start(spec: &RootSpec) -> io::Result<()> {
    let Some((program, arguments)) = spec.start.split_first() else { return Ok(()) };
    let _ = fs::remove_file(START_LOG);
    let mut log = File::options().read(true).append(true).create(true).open(START_LOG).tried(START_LOG)?;
    let mut command = Command::new(program);
    command.args(arguments).envs(&spec.env).process_group(0);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
    let spawned = tokio::process::Command::from(command).spawn();
    let search_path = spec.env.get("PATH").map(OsStr::new);
    if let Err(error) = &spawned
        && let Some(explanation) = interpreter::explain(error, OsStr::new(program), search_path, Path::new("."))
    {
        return Err(io::Error::other(format!("root.start: {program} {explanation}")));
    }
    let mut child = spawned.tried(format_args!("root.start: {program}"))?;
    let how = match tokio::time::timeout(limits::START, child.wait()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(status) => format!("has failed ({})", status?),
        Err(_) => format!("has not ended after {}: a daemon needs `&`", minutes(limits::START)),
    };
    let mut words = Vec::new();
    log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(limits::LAST_WORDS)))?;
    log.take(limits::LAST_WORDS).read_to_end(&mut words)?;
    Err(io::Error::other(format!("root.start {how}: {}", String::from_utf8_lossy(&words).trim())))
}

fn minutes(time: Duration) -> String {
    format!("{} minutes", time.as_secs() / 60)
}
