//! Tests how jobs declare their worker unfit. A declaration is read only from a regular file, and survives an agent
//! crash.

use std::fs;

use remuda_wire::v1::Declaration;

use super::*;
use crate::host::fixtures::wait_for_exit;

const STOP_STEPS: [(&str, Kind); 1] = [("stop", Kind::Stop)];

/// Runs a script as a job and waits for it to end.
async fn job(bench: &TestHost, epoch: u64, script: &str) {
    let lease = bench.start(epoch, script).await;
    wait_for_exit(&lease).await;
}

/// Runs a script as a job, cleans the worker, and returns the declaration in the receipt.
async fn declaration_after(bench: &TestHost, epoch: u64, script: &str) -> Declaration {
    job(bench, epoch, script).await;
    let receipt = clean(bench, epoch + 1, &plan(&BASIC_STEPS)).await;
    assert_clean(bench, &receipt);
    receipt.declared()
}

#[tokio::test]
async fn job_declares_its_outcome_through_the_marker_file() {
    for without in [&["cgroup"][..], &["cgroup", "openat2"]] {
        let bench = TestHost::without(without);
        assert_eq!(declaration_after(&bench, 1, "echo all is well > file").await, Declaration::Unspecified);
        assert_eq!(declaration_after(&bench, 3, "echo broken > $REMUDA_OUTCOME").await, Declaration::Broken);
        assert_eq!(
            declaration_after(&bench, 5, "printf do_not_reuse > .remuda-outcome").await,
            Declaration::DoNotReuse
        );
    }
}

#[tokio::test]
async fn declaration_is_reported_by_a_stop_only_plan() {
    let bench = TestHost::without(&["cgroup"]);
    job(&bench, 1, "echo broken > $REMUDA_OUTCOME").await;
    assert_eq!(clean(&bench, 2, &plan(&STOP_STEPS)).await.declared(), Declaration::Broken);
}

#[tokio::test]
async fn declaration_is_reported_by_a_plan_with_a_reset() {
    let bench = TestHost::without(&["cgroup"]);
    let mut plan = plan(&STOP_STEPS);
    plan.steps.push(Step { kind: Kind::Reset.into(), ..hook("reset", "true", Duration::from_secs(60)) });

    job(&bench, 1, "echo broken > $REMUDA_OUTCOME").await;
    assert_eq!(clean(&bench, 2, &plan).await.declared(), Declaration::Broken);
}

#[tokio::test]
async fn declaration_persists_until_a_later_job_or_a_resume() {
    let bench = TestHost::without(&["cgroup"]);
    // Clean twice, as if the agent had crashed before it reported the first run.
    assert_eq!(declaration_after(&bench, 1, "echo broken > $REMUDA_OUTCOME").await, Declaration::Broken);
    assert_eq!(clean(&bench, 3, &plan(&BASIC_STEPS)).await.declared(), Declaration::Broken);
    assert_eq!(
        declaration_after(&bench, 5, "true").await,
        Declaration::Unspecified,
        "a later job must not inherit the declaration"
    );
    assert_eq!(declaration_after(&bench, 7, "echo broken > $REMUDA_OUTCOME").await, Declaration::Broken);
    crate::cleanup::marker::discard_unfit_declarations(&bench.roots);
    assert_eq!(clean(&bench, 9, &plan(&BASIC_STEPS)).await.declared(), Declaration::Unspecified);
}

#[tokio::test]
async fn old_marker_file_is_ignored_after_a_resume() {
    let bench = TestHost::without(&["cgroup"]);
    job(&bench, 1, "echo broken > $REMUDA_OUTCOME").await;
    assert_eq!(clean(&bench, 2, &plan(&STOP_STEPS)).await.declared(), Declaration::Broken);
    crate::cleanup::marker::discard_unfit_declarations(&bench.roots);
    let receipt = clean(&bench, 3, &plan(&BASIC_STEPS)).await;
    assert_clean(&bench, &receipt);
    assert_eq!(receipt.declared(), Declaration::Unspecified);
    assert_eq!(
        declaration_after(&bench, 4, "echo broken > $REMUDA_OUTCOME").await,
        Declaration::Broken,
        "a later job's declaration must be read"
    );
}

#[tokio::test]
async fn marker_must_be_a_short_regular_file() {
    let bench = TestHost::without(&["cgroup"]);
    let secret = bench.outside.join("secret");
    fs::write(&secret, "broken").unwrap();
    let link = format!("ln -s {} $REMUDA_OUTCOME", secret.display());
    for (number, script) in (1..).zip([
        link.as_str(),
        "mkfifo $REMUDA_OUTCOME",
        "mkdir $REMUDA_OUTCOME",
        "ln -s /dev/zero $REMUDA_OUTCOME",
        "echo broken or so > $REMUDA_OUTCOME",
        "head -c 100000 /dev/zero | tr '\\0' ' ' > $REMUDA_OUTCOME; echo broken >> $REMUDA_OUTCOME",
        "printf 'broken\\377' > $REMUDA_OUTCOME",
        ": > $REMUDA_OUTCOME",
        "rm -rf $REMUDA_FOLDER/.remuda-outcome",
    ]) {
        assert_eq!(declaration_after(&bench, number * 2, script).await, Declaration::Unspecified, "{script}");
    }
    assert_eq!(fs::read_to_string(&secret).unwrap(), "broken", "the link's target must not change");
}
