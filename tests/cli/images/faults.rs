//! Tests that broken images, killed processes and full disks fail at most one job, and leave nothing behind.

use anyhow::Result;

use super::shows;

/// Puts the agent's state directory on a disk of 80 MB.
const SMALL_DISK: &str = "truncate -s 80M ~/disk.img; mkfs.ext4 -q ~/disk.img; mkdir ~/disk; mount -o loop ~/disk.img ~/disk; STATE=~/disk/state";

/// Starts a cluster that would take its worker out of service after two failed jobs, and defines `try`, which pushes an
/// image and runs a job that must be refused.
const STRICT_POOL: &str = r#"cluster 1 'image_bytes = 5000000'; set_root faults.worker_jobs=2 root.on_demand=true; push good:1 base
    try() { push "$@"; refused $OPEN/bad:1; }"#;
/// Checks that the worker has never left service, and runs a job.
const STILL_WORKS: &str = "nothing_left; times_out_of_service; in_image $OPEN/good:1 'echo works'";

#[test]
fn missing_or_corrupt_image_fails_only_its_job() -> Result<()> {
    let lines = r#"echo missing; refused $OPEN/good:2; refused $OPEN/none:1
        echo corrupt; push bad:1 'random r 200000'; blob=$(layer bad:1 0)
        printf x | dd of=$HOME/servers/storage/docker/registry/v2/blobs/sha256/${blob::2}/$blob/data bs=1 seek=100000 conv=notrunc 2> /dev/null
        refused $OPEN/bad:1; grep -o 'is corrupt' ~/error
        seq 9999 > text; tar -cf whole.tar text; head -c 49000 whole.tar > cut.tar; try bad:1 @cut.tar; try bad:1 @text
        try --layer-type application/vnd.cncf.helm.chart.content.v1.tar+gzip bad:1 'dir d'
        echo "no root"; try bad:1 'dir etc/hosts'; refused $OPEN/bad:1"#;
    let expected = format!(
        "missing\n{}corrupt\n125 IMAGE_INVALID\nis corrupt\n{}no root\n{}0\nworks\n",
        "125 IMAGE_NOT_FOUND\n".repeat(2),
        "125 IMAGE_INVALID\n".repeat(3),
        "125 ROOT_UNAVAILABLE\n".repeat(2),
    );
    shows(&format!("{STRICT_POOL}\n{lines}\n{STILL_WORKS}"), &expected)
}

#[test]
fn oversized_image_fails_only_its_job() -> Result<()> {
    let lines = r#"try bad:1 'zeros bomb 20000000'; try bad:1 'random r 6000000'; try bad:1 "$(seq -s ';' -f 'file f%g' 1500)"
        more=(); for number in $(seq 129); do more+=('dir d'); done; try bad:1 "${more[@]}"
        fault endless; refused $FAULTY/good:1; grep -o 'larger than 4 MiB' ~/error"#;
    let expected =
        "125 IMAGE_TOO_LARGE\n".repeat(3) + "125 IMAGE_INVALID\n125 IMAGE_PULL_FAILED\nlarger than 4 MiB\n0\nworks\n";
    shows(&format!("{STRICT_POOL}\n{lines}\n{STILL_WORKS}"), &expected)
}

/// Starts a cluster whose host has the base layer. `next NAME` pushes an image with one more layer, and `start NAME`
/// also starts a job with that image and waits until its pull is in the middle of that layer.
const STALLED_PULLS: &str = r#"cluster; next() { push ci:$1 base "random r$1 2000000; file v $1"; }; push ci:0 base; in_image $FAULTY/ci:0 true
    start() { next $1; fault stall; remuda run -n --job $1 --wait 30s "${@:2}" --image $FAULTY/ci:$1 -- cat /v 2> ~/error & CLIENT=$!; stalled; }"#;

#[test]
fn pull_survives_its_agent_and_ends_with_its_client() -> Result<()> {
    let lines = r#"echo "the client"; start 1 --ttl 8s; remuda exec 1 -- echo ran 2>&1 | grep ^reason
        kill -9 $CLIENT; wait $CLIENT 2> /dev/null; nothing_left; layers; in_image $FAULTY/ci:1 'cat /v'
        echo "an interrupted acquire"; all_free; next 2; fault stall; remuda acquire --ttl 1h --image $FAULTY/ci:2 2> /dev/null & CLIENT=$!
        replica=$(jq '.children[] | select(.role == "replica") | .pid' ~/dev/dev.json)
        stalled; kill -STOP $replica; kill $CLIENT; sleep 1; kill -CONT $replica; wait $CLIENT; nothing_left
        echo "the agent"; start 3; kill_agent; agent; wait $CLIENT; nothing_left"#;
    let expected = "the client\nreason: ROOT_NOT_READY\n1\n1\nan interrupted acquire\nthe agent\n3\n";
    shows(&format!("{STALLED_PULLS}\n{lines}"), expected)
}

#[test]
fn pull_resumes_a_broken_transfer_and_fails_with_its_registry() -> Result<()> {
    let lines = r#"for cut in cut cut-ranges; do next $cut; fault $cut; in_image $FAULTY/ci:$cut 'cat /v'; done; grep -c Range= ~/servers/requests
        start 4; kill -9 ${SERVERS[*]}; wait ${SERVERS[*]} 2> /dev/null; wait $CLIENT; echo $? $(grep ^reason ~/error)
        nothing_left; SERVERS=(); registry open 127.0.0.1:5000; in_image $OPEN/ci:4 'cat /v'"#;
    shows(&format!("{STALLED_PULLS}\n{lines}"), "cut\ncut-ranges\n2\n125 reason: IMAGE_PULL_FAILED\n4\n")
}

#[test]
fn concurrent_jobs_fetch_a_layer_once_and_outlive_a_stalled_pull() -> Result<()> {
    let lines = r#"cluster 8; push ci:1 base 'random r 3000000; file v one'; jobs=()
        for number in $(seq 8); do in_image $FAULTY/ci:1 'cat /v' > out$number & jobs+=($!); done; wait ${jobs[*]}; cat out* | uniq -c | xargs
        grep -c "^GET .*$(layer ci:1 1)" ~/servers/requests
        push ci:2 base 'random other 3000000; file v two'; fault stall; refused $FAULTY/ci:2 --job stalled > /dev/null & stalled
        login $FAULTY; in_image $FAULTY/ci:2 'cat /v' --registry-auth & waiter=$!
        when '[ $(grep -c "^HEAD .*manifests/2" ~/servers/requests) = 2 ]'; remuda stop stalled > /dev/null; wait $waiter
        echo "root.timeout"; set_root root.timeout=2s; all_free; push ci:3 base 'random third 3000000'; fault stall; refused $FAULTY/ci:3
        grep -o root.timeout ~/error; nothing_left"#;
    shows(lines, "8 one\n1\ntwo\nroot.timeout\n125 IMAGE_PULL_FAILED\nroot.timeout\n")
}

#[test]
fn unused_layers_are_evicted_oldest_first_and_used_ones_never() -> Result<()> {
    let lines = r#"cluster 2 'image_bytes = 30000000'; for name in held a b c; do push $name:1 base "zeros $name 8000000"; done
        stored() { [ "$(ls $STATE/images/*/files | grep -x 'held\|a\|b\|c' | sort | xargs)" = "$1" ]; }
        remuda acquire --wait 20s --image $OPEN/held:1 > /dev/null 2>&1; remuda exec -- true
        for name in a b a c; do in_image $OPEN/$name:1 true --wait-clean; done
        when 'stored "a c held"'; remuda exec -- sh -c 'wc -c < /held'; remuda return > /dev/null
        in_image $OPEN/b:1 'wc -c < /b'; when 'stored "a b c"'"#;
    shows(lines, "8000000\n8000000\n")
}

#[test]
fn full_disk_evicts_idle_images_or_fails_the_job() -> Result<()> {
    let lines = r#"cluster 1 'image_bytes = 1000000000'; push a:1 base 'zeros a 28000000'; push b:1 base 'zeros b 28000000'
        in_image $OPEN/a:1 'echo a'; nothing_left; in_image $OPEN/b:1 'echo b'; nothing_left; layers
        push b:1 base 'zeros moved 28000000'; in_image $OPEN/b:1 'ls /moved'; nothing_left; layers
        push huge:1 base 'zeros huge 60000000'; refused $OPEN/huge:1; grep -o 'disk is too full' ~/error; nothing_left
        echo "another program fills it during a pull"; push c:1 base 'random c 6000000'; fault stall; refused $FAULTY/c:1 & client=$!
        stalled; fallocate -l $(($(df -B 1 --output=avail ~/disk | tail -n 1) - 18000000)) ~/disk/other; fault; wait $client; nothing_left
        rm ~/disk/other; in_image $OPEN/c:1 'echo c'; times_out_of_service"#;
    let expected = "a\nb\n2\n/moved\n2\n125 IMAGE_TOO_LARGE\ndisk is too full\nanother program fills it during a pull\n125 IMAGE_TOO_LARGE\nc\n0\n";
    shows(&format!("{SMALL_DISK}\n{lines}"), expected)
}

/// A reboot is simulated by changing the boot ID that the layers have recorded.
#[test]
fn layer_that_was_not_synced_is_pulled_again_after_a_reboot() -> Result<()> {
    let lines = r#"cluster; push ci:1 base 'file v intact'; in_image $FAULTY/ci:1 true --wait-clean
        when '[ $(ls $STATE/images/*/synced | wc -l) = 2 ]'; kill_agent TERM
        sed -i 's/"boot_id":"/&earlier-/' $STATE/images/*/layer.json; damaged=$(dirname $STATE/images/*/files/v); : > $damaged/v; rm $damaged/../synced
        agent; in_image $FAULTY/ci:1 'cat /v'; for number in 0 1; do grep -c "^GET .*$(layer ci:1 $number)" ~/servers/requests; done"#;
    shows(lines, "intact\n1\n2\n")
}
