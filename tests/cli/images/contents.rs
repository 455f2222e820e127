//! Tests what a job finds in an image, and that a layer cannot reach anything outside it.

use anyhow::Result;

use super::shows;

/// Shell helpers that compare images. `listing` prints every file outside the directories that a container engine
/// provides, and `same_as_podman` compares a job's listing with that of Podman's copy of the image. Podman's files outside its
/// own directories stay in the test's mount namespace.
const COMPARISON_HELPERS: &str = r#"
listing='cd /; find bin data $([ -d usr ] && echo usr) | sort | while read -r path; do
    if [ -d "$path" ] && [ ! -L "$path" ]; then stat -c "%N %F %a %u:%g" "$path"; else stat -c "%N %F %a %u:%g %s %h %Y" "$path"; fi
    if [ -f "$path" ] && [ ! -L "$path" ]; then sha256sum "$path"; fi
done'
podman() {
    command podman --root ~/podman --runroot ~/podman-run --tmpdir ~/podman-tmp --network-config-dir ~/podman-net \
        --cgroup-manager cgroupfs --events-backend none "$@"
}
mount -t tmpfs podman /var/lib; mount -t tmpfs podman /dev/shm
in_podman() { podman pull -q --tls-verify=false $1 > /dev/null && chroot $(podman image mount $1) /bin/sh -c "$2"; }
same_as_podman() {
    in_image $1 "$listing" > ~/ours; in_podman $1 "$listing" > ~/theirs
    diff ~/ours ~/theirs && echo same $(grep -vc '^.\?bin\|  bin' ~/ours)
}
"#;

#[test]
fn files_and_variables_match_podman() -> Result<()> {
    let lines = r#"cluster; long=$(printf 'n%.0s' $(seq 200)); capability=0100000200200000000000000000000000000000
        push --env PATH=/usr/bin:/bin --env 'GREETING=a b=c' --env EMPTY= --env LANG=de_DE ci:1 base \
            "dir data; dir data/kept mode=2750 owner=1000; file data/kept/a one; file data/gone x; dir data/gone-tree; file data/gone-tree/a x
            ;dir data/first; file data/first/old x; dir data/last; file data/last/old x; dir data/last/sub; file data/last/sub/old x
            ;file data/to-dir x; dir data/to-file; file data/to-file/a x; dir data/to-link; file data/to-link/a x; file data/changed old
            ;file data/setuid x mode=4755 owner=7; hardlink data/twin data/setuid mode=4755 owner=7; fifo data/pipe; symlink data/dangling /nowhere owner=9
            ;dir data/$long; file data/$long/$long long; symlink data/far $long/$long; file data/é ü; file data/closed x mode=0
            ;file data/capable x mode=755 xattr:security.capability=$capability xattr:user.note=6869" \
            "dir data; file data/.wh.gone; hardlink data/.wh.gone-tree data/kept/a; dir data/first; file data/first/.wh..wh..opq; file data/first/new x
            ;dir data/last; file data/last/new x; dir data/last/sub; file data/last/sub/new x; file data/last/.wh..wh..opq
            ;dir data/to-dir; file data/to-dir/a x; file data/to-file now; symlink data/to-link kept; file data/changed new mode=600" \
            "dir data; file data/gone again; dir usr; random usr/large 3000000; file data/.wh.never-there"
        same_as_podman $OPEN/ci:1
        ours() { grep -E '^(PATH|GREETING|EMPTY|LANG)=' | sort; }; container=$(podman create --network none $OPEN/ci:1)
        podman inspect $container | jq -r '.[].Config.Env[]' | ours > variables; in_image $OPEN/ci:1 env | ours | diff - variables && wc -l < variables
        remuda acquire --wait 20s --image $OPEN/ci:1 > /dev/null 2>&1; remuda exec -- sh -c 'echo $(id -u) $PWD'
        for first in $(cat $(groups_of $STATE)/*/job/init/cgroup.procs); do
            nsenter -t $first -U python3 -c "import os, sys; print(*(os.getxattr(sys.stdin.fileno(), name).hex() for name in sys.argv[1:]))" \
                security.capability user.note < /proc/$first/root/data/capable; break
        done; remuda return > /dev/null
        echo "other formats"; copy() { skopeo --insecure-policy copy -q --src-tls-verify=false --dest-tls-verify=false "$@"; }
        copy --format v2s2 docker://$OPEN/ci:1 docker://$OPEN/docker:1; in_image $OPEN/docker:1 "$listing" | diff - ~/theirs
        copy --dest-compress-format zstd docker://$OPEN/ci:1 oci:zstd:1; copy --preserve-digests oci:zstd:1 docker://$OPEN/zstd:1
        curl -sL $OPEN/v2/zstd/blobs/sha256:$(layer zstd:1 1) | head -c 4 | od -An -tx1; in_image $OPEN/zstd:1 "$listing" | diff - ~/theirs"#;
    let expected = "same {}\n4\n0 /work\n0100000200200000000000000000000000000000 6869\nother formats\n 28 b5 2f fd\n";
    shows(&format!("{COMPARISON_HELPERS}{lines}"), expected)
}

#[test]
fn index_gives_the_image_for_the_hosts_platform() -> Result<()> {
    let lines = r#"cluster; push --index s390x,host,riscv64 multi:1 base 'dir data; file data/arch ARCH'; same_as_podman $OPEN/multi:1
        push --index s390x,riscv64 multi:2 'dir d'; refused $OPEN/multi:2; grep -o 'built for.*, not' ~/error
        push --arch s390x multi:3 'dir d'; refused $OPEN/multi:3"#;
    let expected = "same 3\n125 IMAGE_INVALID\nbuilt for linux/s390x, linux/riscv64, not\n125 IMAGE_INVALID\n";
    shows(&format!("{COMPARISON_HELPERS}{lines}"), expected)
}

/// Podman unpacks each layer by itself, so umoci is the reference for layers that depend on those beneath them.
#[test]
fn layers_that_build_on_lower_ones_match_umoci() -> Result<()> {
    let lines = r#"cluster; copy() { skopeo --insecure-policy copy -q --src-tls-verify=false --dest-tls-verify=false "$@"; }
        push ci:1 base 'dir data mode=750 owner=5; file data/a one; dir usr; dir usr/lib; symlink data/lib ../usr/lib' \
            'hardlink data/b data/a; file data/lib/through x; file usr/new/deep/file x'
        copy docker://$OPEN/ci:1 oci:layout:1; echo unpadded > inserted; umoci insert --image layout:1 inserted /data/inserted
        copy oci:layout:1 docker://$OPEN/ci:2; umoci unpack --image layout:1 bundle
        diff <(in_image $OPEN/ci:2 "$listing") <(chroot bundle/rootfs /bin/sh -c "$listing") && echo same
        echo "our own rules"; push ci:3 base 'device null; file large x owner=2000000; dir a; dir b; file b/x kept' 'symlink a b; file a/.wh.x'
        in_image $OPEN/ci:3 'ls /null 2> /dev/null; stat -c %u:%g /large; cat /b/x'
        echo "many layers"; more=(); for number in $(seq 126); do more+=("file n $((number % 2))"); done
        push ci:4 base "${more[@]}" 'file n 127'; in_image $OPEN/ci:4 'cat /n'"#;
    shows(&format!("{COMPARISON_HELPERS}{lines}"), "same\nour own rules\n65534:65534\nkept\nmany layers\n127\n")
}

#[test]
fn sparse_files_keep_their_names_and_contents() -> Result<()> {
    let lines = r#"cluster; layers=(); long=$(printf 'n%.0s' $(seq 120))
        for format in bsdtar gnu 0.0 0.1 1.0; do
            mkdir -p data/$format; truncate -s 300K data/$format/{hole,db,$long}; echo end >> data/$format/$long
            for block in 0 9 20 30 40 50; do echo $block | dd of=data/$format/db bs=4K seek=$block conv=notrunc 2> /dev/null; done
            ln data/$format/{db,link}; echo plain > data/$format/plain; layers+=(@$format.tar)
            case $format in
                bsdtar) bsdtar -cf $format.tar data/$format ;;
                gnu) tar --format=gnu --sparse -cf $format.tar data/$format ;;
                *) tar --format=pax --sparse-version=$format -cf $format.tar data/$format ;;
            esac
        done
        grep -l GNU.sparse *.tar | xargs; push ci:1 base "${layers[@]}"; sums='find data -type f | sort | xargs sha256sum'
        diff <(in_image $OPEN/ci:1 "cd /; $sums") <(sh -c "$sums") && echo same"#;
    shows(lines, "0.0.tar 0.1.tar 1.0.tar bsdtar.tar\nsame\n")
}

#[test]
fn variables_come_from_the_image_then_the_agent_then_the_caller() -> Result<()> {
    let lines = r#"mkdir -p ~/tools/go; cluster 1 "tools = [\"$HOME/tools\"]
            env = { B = \"agent\", C = \"agent\", PATH = \"/host/bin\", GOROOT = \"$HOME/tools/go\" }"
        push --env A=image --env B=image --env C=image --env PATH=/image/bin:/bin --env HOME=/x --env TMPDIR=/x --env REMUDA_WORKER=x \
            --env LD_DEBUG=libs --env LD_DEBUG_OUTPUT=$HOME/loader ci:1 base
        in_image $OPEN/ci:1 'echo $A $B $C $PATH $HOME $TMPDIR $REMUDA_WORKER [$GOROOT]' --env C=caller
        remuda acquire --wait 20s --image $OPEN/ci:1 -- remuda cp ~/digest :; ls ~/loader* 2> /dev/null
        push scratch:1 'busybox app/busybox mode=755'; remuda run --wait 20s --image $OPEN/scratch:1 -- /app/busybox echo scratch 2> /dev/null"#;
    shows(lines, "image agent caller /image/bin:/bin /root /tmp pools/default/workers/w-1 []\nscratch\n")
}

#[test]
fn links_in_a_layer_do_not_lead_to_the_host() -> Result<()> {
    let lines = r#"cluster; mkdir ~/canary; echo intact > ~/canary/file; before=$(ls -lR --full-time ~/canary)
        push bad:1 base "symlink out $HOME/canary; file out/file changed; file out/new x" "symlink up ../../../../../../..$HOME/canary; file up/.wh.file"
        in_image $OPEN/bad:1 'echo ran'
        number=1; for layer in 'file ../escape x' 'file etc/.wh...' 'file etc/.wh..' "hardlink mine $HOME/canary/file" 'hardlink mine ../../x'; do
            push bad:$((++number)) "dir etc; $layer"; refused $OPEN/bad:$number
        done
        [ "$before" = "$(ls -lR --full-time ~/canary)" ] && cat ~/canary/file"#;
    shows(lines, &format!("ran\n{}intact\n", "125 IMAGE_INVALID\n".repeat(5)))
}

#[test]
fn links_at_mount_points_do_not_redirect_the_leases_directories() -> Result<()> {
    let lines = r#"cluster; look='echo $(ls -A /root/) $(stat -c %F /root /work /tmp /proc); touch /work/a /tmp/a; ls /proc/self/stat'
        push points:1 base 'symlink root /run/.remuda-lease; symlink work /proc/1/root/etc; file tmp x; symlink proc /etc; file var x'
        in_image $OPEN/points:1 "$look" --job-label job-key=k
        system ~/linked; rmdir ~/linked/root; ln -s /proc/sys ~/linked/root; ln -s /dev ~/linked/work
        set_root root.from=$HOME/linked; job "$look" --job-label job-key=k
        echo "a link within the template stays"; system ~/ostree; rmdir ~/ostree/root; mkdir ~/ostree/var/roothome
        touch ~/ostree/var/roothome/.profile; ln -s var/roothome ~/ostree/root; set_root root.from=$HOME/ostree; job 'ls -A /root/' --job-label job-key=k"#;
    let directories = "directory directory directory directory\n/proc/self/stat\n".repeat(2);
    shows(lines, &format!("{directories}a link within the template stays\n.profile\n"))
}
