//! Tests that a full disk aborts the process, and that all acknowledged writes are present once there is space again.
//!
//! The full disk is simulated with a file size limit, which needs no privileges. A shell sets the limit, ignores its
//! signal and then executes the child, whose writes start to fail in the middle of a batch.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use super::child::{ChildRun, SIGABRT};

/// The file size limit in 512-byte blocks. It is larger than RocksDB's diagnostic log and far smaller than what the
/// script writes.
const FILE_SIZE_LIMIT_BLOCKS: u32 = 400;

fn with_file_size_limit(command: Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("trap '' XFSZ; ulimit -f {FILE_SIZE_LIMIT_BLOCKS}; exec \"$0\" \"$@\"")]);
    shell.arg(command.get_program()).args(command.get_args());
    shell
}

#[test]
fn a_full_disk_ends_the_process_and_loses_nothing_acknowledged() {
    for seed in 0..3 {
        let what = format!("full disk, script {seed}");
        let mut run = ChildRun::start(seed, 3000, with_file_size_limit);
        let status = run.wait();
        assert_eq!(status.signal(), Some(SIGABRT), "{what}: expected the process to abort, got {status:?}");
        assert!(!run.path("finished").exists(), "{what}");
        let (submitted, acknowledged) = run.recorded_counts();
        assert!(
            acknowledged > 100 && submitted < 3000,
            "{what}: the disk must fill up mid-run, but {acknowledged} of {submitted} were acknowledged"
        );
        let held = run.check(&what);
        println!("{what}: {submitted} submitted, {acknowledged} acknowledged, {held} held");
    }
}
