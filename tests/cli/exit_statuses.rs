//! Tests the exit status of a duplicated replica, and settings in the environment that reach several processes at once.

use anyhow::{Result, ensure};
use remuda_tests::support::permit::Permit;

use remuda_tests::support::machine::Machine;

/// The C source of a preload library that delays the `rows` thread in closing its database, and the process exit even
/// longer. This reproduces the timing of a busy machine.
const DELAY_LIBRARY_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <string.h>
#include <unistd.h>
static __thread int is_late;
int pthread_setname_np(pthread_t thread, const char *name) { is_late = !strcmp(name, "rows"); return 0; }
int pthread_mutex_lock(pthread_mutex_t *mutex) {
    static int (*lock)(pthread_mutex_t *);
    if (!lock) lock = dlsym(RTLD_NEXT, "pthread_mutex_lock");
    if (is_late) { is_late = 0; usleep(300000); }
    return lock(mutex);
}
__attribute__((destructor)) static void end(void) { usleep(600000); }
"#;

#[test]
fn duplicated_replica_exits_with_a_distinct_status() -> Result<()> {
    let mut machine = Machine::with_dev(&["--workers", "0"])?;
    machine.stop_dev()?;
    std::fs::write(machine.path("late.c"), DELAY_LIBRARY_SOURCE)?;
    machine.ok("cp -r dev/replica-1 copy && cc -shared -fPIC -o late.so late.c")?;
    machine.start_dev(&["--workers", "0"])?;
    // Simulate a cloned machine: the same data and settings, on the ports that a second replica would use.
    let said = machine.types(
        r#"peer=$(sed -n 's/^peer = "127.0.0.1:\(.*\)"/\1/p' dev/config/replica-1.toml)
        here=127.0.0.1:$((peer + 10))
        LD_PRELOAD=$PWD/late.so remuda server --config dev/config/replica-1.toml --set data_dir=copy \
          --set listen.peer=$here --set advertise.peer=$here \
          --set listen.client=127.0.0.1:$((peer + 9)) --set listen.admin=127.0.0.1:$((peer + 11))"#,
    )?;
    ensure!(said.status.code() == Some(9), "{said:?}");
    ensure!(said.err.contains("hint: ") && said.err.ends_with("reason: REPLICA_DUPLICATED\n"), "{said:?}");
    for reason in ["REPLICA_DUPLICATED", "REPLICA_LOST"] {
        let explained = machine.ok(&format!("remuda explain {reason}"))?;
        ensure!(explained.contains("What to do: "), "{explained}");
    }
    Ok(())
}

#[test]
fn environment_settings_do_not_make_dev_agents_conflict() -> Result<()> {
    let _permit = Permit::take();
    let machine = Machine::bare()?;
    machine.ok(
        "export REMUDA_AGENT__UIDS_FROM=2090000000 REMUDA_AGENT__LISTEN=127.0.0.1:1 REMUDA_SERVER__REPLICA_ID=7
         remuda dev --data-dir dev --base-port 0 --replicas 1 --workers 2 --no-restart > out & dev=$!
         until grep -qx ready out; do kill -0 $dev || exit 1; sleep 0.05; done
         kill -INT $dev; wait $dev",
    )?;
    Ok(())
}
