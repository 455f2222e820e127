//! Tests acquiring a specific worker, or several workers at once, while other clients compete for single workers.

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::Machine;

#[test]
fn multi_worker_acquire_is_not_starved_by_single_acquires() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "4"])?;
    let said = machine.ok(
        "ones() { for turn in 1 2 3 4 5 6; do remuda run --pool default --wait 1m -- true || echo failed; done; }; \
         for caller in 1 2 3 4 5 6; do ones & done; \
         trio() { for turn in 1 2 3; do began=$(date +%s%N); \
         remuda acquire --pool default --job $1 --count 3 --wait 1m -o jsonl 2> /dev/null \
         | sed 's/.*\"worker\":\"\\([^\"]*\\)\".*/\\1/' | sort -u > $1; \
         echo $(wc -l < $1) workers after $((($(date +%s%N) - began) / 1000000)) ms; \
         for worker in $(cat $1); do remuda return --worker $worker --no-wait > /dev/null; done; done; }; \
         trio first & trio second & wait",
    )?;
    let waits: Vec<&str> = said.lines().collect();
    ensure!(waits.len() == 6 && waits.iter().all(|line| line.starts_with("3 workers after ")), "{said}");
    let longest = waits.iter().filter_map(|line| line.split(' ').nth(3)?.parse::<u64>().ok()).max();
    println!("the longest wait for three workers: {} ms", longest.context("a wait")?);
    acquires_a_specific_worker(&machine)?;
    lease_files_are_written_for_all_workers_or_none(&machine)
}

fn lease_files_are_written_for_all_workers_or_none(machine: &Machine) -> Result<()> {
    let said = machine.types(
        "leases=$HOME/.local/state/remuda/leases; mkdir -p $leases/default.w-4.json; \
         remuda acquire --pool default --job all --count 4 --wait 1m; echo $?; ls $leases; rmdir $leases/*; \
         remuda acquire --pool default --job all --count 4 --wait 1m > /dev/null; echo $?; ls $leases | wc -l",
    )?;
    ensure!(said.out == "1\ndefault.w-4.json\n0\n4\n", "{said:?}");
    Ok(())
}

fn acquires_a_specific_worker(machine: &Machine) -> Result<()> {
    let said = machine.ok("remuda run --pool default/w-3 --wait 1m -- printenv REMUDA_WORKER")?;
    ensure!(said == "pools/default/workers/w-3\n", "{said}");
    let lines = "export USER=alice; remuda acquire --pool default/w-2 --job mine --wait 1m > /dev/null 2>&1; \
                 remuda acquire --pool default/w-2 --job other; echo $?; remuda worker get w-2 | grep 'held by'; \
                 remuda acquire --pool default --job all --count 4 --wait 300ms; echo $?; \
                 remuda return --worker w-2 --no-wait > /dev/null; \
                 REMUDA_LEASE=file remuda acquire --pool default --job all --count 2; echo $?";
    let said = machine.types(lines)?;
    ensure!(said.out.starts_with("5\nheld by") && said.out.contains("alice@"), "{said:?}");
    ensure!(said.out.ends_with("\n5\n2\n"), "{said:?}");
    Ok(())
}
