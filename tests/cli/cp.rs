//! Tests copying files to and from a leased worker with `remuda cp`.

use std::io::copy;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use remuda_tests::support::machine::{Machine, end, signal, until};

/// A script that acquires a worker and stores its lease in a file.
const ACQUIRE: &str = "export REMUDA_LEASE=$PWD/lease.json; \
                       remuda acquire --pool default --job build --wait 30s --ttl 10m > /dev/null 2>&1";

#[test]
fn copies_are_complete_or_absent() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    machine.ok(ACQUIRE)?;
    directories_survive_a_round_trip(&machine).context("folders")?;
    files_replace_files(&machine).context("files")?;
    links_and_devices_are_written_through(&machine).context("links and devices")?;
    no_symlink_leads_out_of_the_destination(&machine).context("symlinks that lead out")?;
    a_large_file_replaces_another(&machine).context("a large file")?;
    run_copy_cases(&machine).context("kinds")?;
    failures_change_nothing(&machine).context("failures")
}

fn directories_survive_a_round_trip(machine: &Machine) -> Result<()> {
    machine.ok(
        "mkdir -p src/deep src/locked 'src/.two words'; echo main > src/main; chmod 750 src/main; ln -s main src/link; \
         head -c 3000000 /dev/urandom > src/deep/large; touch -d 2001-02-03 src/deep/large; echo x > src/locked/x; \
         chmod 555 src/locked",
    )?;
    // Upload to a new name and into an existing directory, then download in both ways. The comparison includes modes
    // and timestamps.
    let said = machine.ok(
        "export REMUDA_LEASE=$PWD/lease.json; remuda cp -r src :new; remuda cp src w-1:; remuda cp src/. default/w-1:new; \
         remuda exec -n -- sh -c 'diff -r new src && ls -A'; mkdir back; remuda cp :src back; remuda cp :new/ again; \
         list() { (cd \"$1\"; find . -mindepth 1 -printf '%p %M %l %TY\\n' | sort; cat main deep/large | cksum); }; \
         for copy in back/src again; do cmp <(list src) <(list $copy) && echo same; done; chmod -R u+w src back again",
    )?;
    ensure!(said == "new\nsrc\nsame\nsame\n", "{said}");
    Ok(())
}

fn files_replace_files(machine: &Machine) -> Result<()> {
    let said = machine.ok(
        "export REMUDA_LEASE=$PWD/lease.json; echo 1 > -f; echo 2 > a:b; remuda cp -- -f :; remuda cp ./a:b :-f; \
         remuda cp :-f fetched; cat fetched; remuda cp :src/link .; cat link; \
         echo 3 > 'c\\101'; remuda cp 'c\\101' :; remuda cp ':c\\101' back; cat 'back/c\\101'; \
         remuda exec -n -- sh -c 'rm -r -- -f; chmod -R u+w *; rm -r *; ls -A'",
    )?;
    ensure!(said == "2\nmain\n3\n", "{said}");
    Ok(())
}

/// Checks that symlinks and pipes are written through rather than replaced. The test uses its own stand-in for
/// `/dev/stdout`, so that a failure cannot destroy the real one.
fn links_and_devices_are_written_through(machine: &Machine) -> Result<()> {
    let said = machine.ok(
        "export REMUDA_LEASE=$PWD/lease.json; echo new > new; mkdir dotfiles; echo old > dotfiles/rc; ln -s dotfiles/rc rc; \
         ln -s /proc/self/fd/1 stdout; mkfifo pipe; cat pipe > piped & \
         remuda exec -n -- sh -c 'mkdir -p d; echo old > d/rc; ln -s d/rc rc'; remuda cp new :rc; \
         remuda exec -n -- sh -c '[ -L rc ] && cat d/rc; rm -r rc d'; \
         remuda cp new :; remuda cp :new rc; remuda cp :new stdout > shown; remuda cp :new pipe; wait; \
         [ -L rc ] && [ -L stdout ] && [ -p pipe ] && cat dotfiles/rc shown piped; remuda exec -n -- rm new",
    )?;
    ensure!(said == "new\nnew\nnew\nnew\n", "{said}");
    Ok(())
}

fn no_symlink_leads_out_of_the_destination(machine: &Machine) -> Result<()> {
    let said = machine.ok(
        "export REMUDA_LEASE=$PWD/lease.json; mkdir escape; cd escape; mkdir -p a b/up dest; ln -s .. a/up; \
         echo theirs > b/up/notes; echo mine > notes; remuda cp . :escape; \
         remuda cp :escape/a/. dest; remuda cp :escape/b/. dest 2>&1 | grep -c 'is a link to'; cat notes; \
         remuda cp a/. :escape/dest; remuda cp b/. :escape/dest 2>&1 | grep -c 'is a link to'; \
         remuda exec -n -- sh -c 'cat escape/notes; rm -r escape'",
    )?;
    ensure!(said == "1\nmine\n1\nmine\n", "{said}");
    Ok(())
}

fn a_large_file_replaces_another(machine: &Machine) -> Result<()> {
    let said = machine.ok(
        "export REMUDA_LEASE=$PWD/lease.json; head -c 9000000 /dev/urandom > big; chmod 640 big; echo old > old; \
         remuda cp old :big; remuda cp big :; remuda cp :big back/big; cmp big back/big && stat -c %a back/big; \
         remuda exec -n -- ls -A; remuda exec -n -- rm big",
    )?;
    ensure!(said == "640\nbig\n", "{said}");
    Ok(())
}

/// Copy test cases: a shell command, its expected stdout, and text expected in its stderr.
const COPY_CASES: &[(&str, &str, &str)] = &[
    // A trailing slash means that the destination is a directory.
    (
        "echo a > a.xml; echo b > b.xml; for name in a b; do remuda cp $name.xml :reports/; remuda cp :reports/$name.xml got/; done; \
         on 'ls reports'; ls got; on 'rm -r reports'",
        "a.xml\nb.xml\na.xml\nb.xml\n",
        "",
    ),
    // Several source files, and glob patterns that are quoted to protect them from the shell.
    (
        "remuda cp a.xml b.xml :; touch 'b*'; remuda cp 'b*' :; remuda cp ':b*' one; remuda cp ':?.xml' ':b*' got; ls got one; remuda cp ':*.xml' new; \
         rm -r got one 'b*'; on 'rm *'",
        "one\n\ngot:\na.xml\nb*\nb.xml\n",
        "cannot copy several files to new, which is not a directory",
    ),
    // File names that contain a colon, `~` or invalid UTF-8.
    (
        "mkdir reports; echo 1 > reports/10:11.xml; remuda cp reports/10:11.xml :; remuda cp :10:11.xml reports/10:12; \
         cat reports/10:12; remuda cp a.xml :~/n; on 'cat ~/n; rm ~/n'; remuda cp ':~/../home' got; ls got; rm -r got reports; \
         echo 2 > $'caf\\351'; remuda cp $'caf\\351' :; remuda cp $':caf\\351' latin; cat latin; \
         remuda exec -n -- cat $'caf\\351'; on 'rm *'",
        "1\na\n2\n2\n",
        "",
    ),
    // Pipes as the source and as the destination.
    (
        "remuda cp <(echo conf) :conf; echo more | remuda cp - :more; remuda cp :conf -; remuda cp :more /dev/stdout | cat; \
         { echo first; remuda cp :conf -; } > log; cat log; on 'rm *'",
        "conf\nmore\nfirst\nconf\n",
        "",
    ),
    // Sparse files and sub-second timestamps are preserved.
    (
        "truncate -s 20G disk; touch -d '2001-02-03 10:00:00.98' disk; remuda cp disk :; remuda cp :disk got; \
         on 'stat -c %b disk'; stat -c '%s %b %.2Y' got; on 'rm *'; rm got disk",
        "0\n21474836480 0 981194400.98\n",
        "",
    ),
    // A file that is writable but cannot be replaced, because its directory is read-only.
    (
        "on 'mkdir d; touch d/f; chmod 555 d'; remuda cp a.xml :d/f; remuda cp b.xml :d/f; on 'cat d/f; ls -A d; chmod 755 d; rm -r d'; \
         remuda cp a.xml :no/f",
        "b\nf\n",
        "No such file",
    ),
    // A log file that grows during the copy does not prevent the other files from being copied.
    (
        "on 'mkdir out; touch out/a out/b; head -c 30000000 /dev/zero > out/log'; \
         remuda exec -n --id writer -- sh -c 'while [ -e out/a ]; do echo x; done >> out/log' & \
         until on 'test $(stat -c %s out/log) -gt 30000000'; do :; done; remuda cp :out got; on 'rm out/a'; wait; ls got; \
         on 'rm -r out'; rm -r got",
        "a\nb\nlog\n",
        "changed while it was copied",
    ),
    // Two source files with the same name are reported as a conflict.
    (
        "mkdir 1 2; echo 1 > 1/x; echo 2 > 2/x; remuda cp 1/x 2/x :; on 'cat x; rm x'; rm -r 1 2",
        "1\n",
        "x: another file in this copy has the same name",
    ),
    // Files in `/proc` and `/sys`, whose reported size does not match their contents.
    (
        "for file in /proc/version /sys/devices/system/cpu/possible; do remuda cp :$file got; cmp got $file; \
         remuda cp $file :got; on \"cmp got $file\"; done; on 'rm got'; rm got",
        "",
        "",
    ),
    // A copy needs disk space for only one instance of the file. Without permission to mount, the test uses the normal
    // disk.
    (
        "on 'mkdir d; head -c 4000000 /dev/urandom > d/big'; mkdir small; copy='remuda cp :d/. small && wc -c small/big'; \
         if unshare -m true 2> /dev/null; then unshare -m sh -c \"mount -t tmpfs -o size=6m tmpfs small && $copy\"; else eval \"$copy\"; fi; \
         on 'rm -r d'; rm -r small",
        "4000000 small/big\n",
        "",
    ),
    // An empty path does not mean the working directory.
    ("remuda cp '' :; on 'ls -A'", "", "no file or folder"),
];

fn run_copy_cases(machine: &Machine) -> Result<()> {
    let before = "export REMUDA_LEASE=$PWD/lease.json TZ=UTC; on() { remuda exec -n -- sh -c \"$1\"; }; mkdir -p kinds; cd kinds; ";
    for (line, out, err) in COPY_CASES {
        let said = machine.types(&format!("{before}{line}"))?;
        let stderr_matches = if err.is_empty() { said.err.is_empty() } else { said.err.contains(err) };
        ensure!(said.out == *out && stderr_matches, "{line}: {said:?}");
    }
    // Copying many small files into an existing directory is as fast as copying them into a new one.
    let said = machine.ok(&format!(
        "{before} mkdir many; (cd many; seq 5000 | xargs touch); remuda cp many :; remuda cp many :; remuda cp many/. :; \
         remuda cp :many .; on 'ls | wc -l; ls many | wc -l'; ls many | wc -l; on 'rm -r *'",
    ))?;
    ensure!(said == "5001\n5000\n5000\n", "{said}");
    Ok(())
}

fn failures_change_nothing(machine: &Machine) -> Result<()> {
    for (line, status, expected_error) in [
        ("remuda cp nosuch :", 1, "no file or folder nosuch"),
        ("remuda cp :nosuch .", 1, "no file or folder nosuch"),
        ("remuda cp src :no/such/folder", 1, "No such file"),
        ("remuda cp :/etc/passwd no/such/folder", 1, "No such file"),
        ("remuda cp src back", 2, "WORKER:PATH"),
        ("remuda cp w-1:a w-1:b", 2, "WORKER:PATH"),
        ("remuda cp src w-9:", 2, "not of w-9"),
    ] {
        let said = machine.types(&format!("export REMUDA_LEASE=$PWD/lease.json; {line}"))?;
        ensure!(said.status.code() == Some(status) && said.err.contains(expected_error), "{line}: {said:?}");
    }
    // An interrupted copy leaves no partial file on either side.
    let mut copying = machine.command("remuda");
    copying.args(["cp", "-", ":endless"]).env("REMUDA_LEASE", "lease.json").stdin(Stdio::piped());
    let mut copying = copying.spawn()?;
    let list_remote_files = "export REMUDA_LEASE=$PWD/lease.json; remuda exec -n -- ls -A";
    until("a part of the copy", || Ok(machine.ok(list_remote_files)?.contains(".remuda-")))?;
    signal(&copying, Signal::INT)?;
    ensure!(end(&mut copying, "remuda cp")?.code() == Some(130), "it was interrupted");
    until("no part of the copy", || Ok(machine.ok(list_remote_files)?.is_empty()))?;
    let left = machine.ok("ls -A | grep remuda- | cat")?;
    ensure!(left.is_empty(), "{left}");
    Ok(())
}

/// The size of the file in the large copy test, in bytes.
const LARGE_FILE_BYTES: u64 = 1 << 30;
/// The memory limit for a copy, in KiB: the program's fixed overhead plus some headroom.
const MEMORY_LIMIT_KIB: u64 = 256 << 10;

/// Run this test with `cargo test -p remuda-tests --test cli -- --ignored copies_a_gigabyte`.
#[test]
#[ignore = "writes six gigabytes"]
fn copies_a_gigabyte_with_bounded_memory() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    machine.ok(&format!("{ACQUIRE}; mkdir large alone; head -c {LARGE_FILE_BYTES} /dev/urandom > large/file; sync"))?;
    let baseline = time_plain_tar(&machine)?;
    for args in [["cp", "large", ":"], ["cp", ":large", "back"]] {
        let started = Instant::now();
        let copy = machine.command("remuda").args(args).env("REMUDA_LEASE", "lease.json").spawn()?;
        let peak = peak_memory_kib(copy).with_context(|| format!("{args:?}"))?;
        let took = started.elapsed();
        println!("{args:?}: {took:?}, tar alone {baseline:?}, {peak} KiB");
        ensure!(peak < MEMORY_LIMIT_KIB, "{args:?} took {peak} KiB of memory");
    }
    machine.ok("cmp large/file back/file")?;
    Ok(())
}

/// Times the same copy with `tar` over a plain TCP connection, as a baseline.
fn time_plain_tar(machine: &Machine) -> Result<Duration> {
    let started = Instant::now();
    let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = server.local_addr()?;
    let tar = |args: [&str; 4]| -> Command {
        let mut tar = machine.command("tar");
        tar.args(args);
        tar
    };
    let mut sender = tar(["-cf", "-", "-C", "large"]).arg(".").stdout(Stdio::piped()).spawn()?;
    let mut sent = sender.stdout.take().context("stdout was piped")?;
    let sending = std::thread::spawn(move || copy(&mut sent, &mut TcpStream::connect(address)?));
    let mut receiver = tar(["-xf", "-", "-C", "alone"]).stdin(Stdio::piped()).spawn()?;
    let mut received = receiver.stdin.take().context("stdin was piped")?;
    copy(&mut server.accept()?.0, &mut received)?;
    drop(received);
    ensure!(end(&mut receiver, "tar -x")?.success() && end(&mut sender, "tar -c")?.success(), "tar succeeds");
    sending.join().ok().context("the sender ended")??;
    Ok(started.elapsed())
}

/// Waits for a program to exit successfully and returns its peak memory usage in KiB.
fn peak_memory_kib(mut program: Child) -> Result<u64> {
    let status = format!("/proc/{}/status", program.id());
    let mut peak = 0;
    until("the copy's end", || {
        let said = std::fs::read_to_string(&status).unwrap_or_default();
        let most = said.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse().ok());
        peak = most.unwrap_or(peak);
        Ok(program.try_wait()?.is_some())
    })?;
    ensure!(program.wait()?.success(), "it succeeds");
    Ok(peak)
}
