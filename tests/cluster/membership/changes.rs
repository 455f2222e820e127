//! Tests replacing, adding, removing, moving and copying replicas while workers are leased and returned.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::Client;
use remuda_testbed::Process;
use remuda_wire::v1;

use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};

/// The boundary above which the cluster assigns replica IDs automatically.
const AUTO_ID_BASE: u64 = 1_000;

/// Returns the peer endpoint of the replica with the given zero-based index.
fn peer(cluster: &Cluster, replica: usize) -> String {
    cluster.ports.peer(u16::try_from(replica).unwrap() + 1)
}

/// Returns the `cluster=` setting that lists the three founding replicas at the given port slots.
fn founders(cluster: &Cluster, port_slots: [u16; 3]) -> String {
    let lines = (1..)
        .zip(port_slots)
        .map(|(id, index)| format!("{id}={},{}", cluster.ports.peer(index), cluster.ports.client(index)));
    format!("cluster={}", lines.collect::<Vec<_>>().join(" "))
}

/// Starts an additional replica that waits to be added to the cluster, and returns its index.
fn start_spare(cluster: &mut Cluster) -> Result<usize> {
    let founders = cluster.ports.founders(3);
    let index = cluster.add_replica(&founders)?;
    cluster.replicas[index].start("")?;
    Ok(index)
}

/// Replaces the directory `to`, if there is one, with a copy of `from`.
fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    let status = std::process::Command::new("cp").arg("-r").args([from, to]).status()?;
    ensure!(status.success(), "cp ended with {status}");
    Ok(())
}

async fn members(client: &Client) -> Result<Vec<v1::Replica>> {
    // Call twice. The first response tells the client who the leader is, so the second call goes to the leader.
    client.request(v1::GetClusterStatusRequest {}).await?;
    Ok(client.request(v1::GetClusterStatusRequest {}).await?.replicas)
}

fn is_voter(member: &v1::Replica) -> bool {
    ["LEADER", "FOLLOWER"].contains(&member.role.as_str())
}

/// Waits until the cluster has exactly `count` members and all of them are voters.
async fn wait_for_voters(client: &Client, count: usize) -> Result<Vec<v1::Replica>> {
    until("all members to vote", limits::WAIT, async || {
        let members = members(client).await?;
        ensure!(members.len() == count && members.iter().all(is_voter), "{members:?}");
        Ok(Some(members))
    })
    .await
}

/// Returns the member ID of the replica with the given index.
async fn id_of(cluster: &Cluster, replica: usize) -> Result<u64> {
    let members = members(&cluster.client).await?;
    let found = members.iter().find(|member| member.peer_endpoint == peer(cluster, replica));
    found.map(|member| member.id).with_context(|| format!("{} is no member: {members:?}", peer(cluster, replica)))
}

/// Waits for a leader and returns its index.
async fn leader(cluster: &Cluster) -> Result<usize> {
    until("a leader", limits::WAIT, async || {
        let members = members(&cluster.client).await?;
        let leader = members.iter().find(|member| member.role == "LEADER").context("no leader")?;
        Ok((0..cluster.replicas.len()).find(|index| peer(cluster, *index) == leader.peer_endpoint))
    })
    .await
}

/// Waits until the process's log contains `text` after the byte offset `from`.
async fn wait_for_log(process: &Process, from: usize, text: &str) -> Result<()> {
    until(text, limits::WAIT, async || Ok(process.log()[from..].contains(text).then_some(()))).await
}

#[test]
fn replica_that_lost_its_disk_is_replaced_automatically() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let lost = (leader(cluster).await? + 1) % 3;
        cluster.replicas[lost].kill()?;
        fs::remove_dir_all(cluster.data_dir(lost))?;
        cluster.replicas[lost].start("")?;

        let began = Instant::now();
        loop {
            cluster.acquire_and_return().await?;
            let members = members(&cluster.client).await?;
            let replaced = members.iter().any(|member| member.id > AUTO_ID_BASE);
            if members.len() == 3 && members.iter().all(is_voter) && replaced {
                return Ok(());
            }
            ensure!(began.elapsed() < limits::WAIT, "not replaced: {members:?}");
            // Nothing changes during the first ten seconds, so full load is needed only toward their end.
            if began.elapsed() < Duration::from_secs(8) {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    });
}

#[test]
fn a_cluster_shrinks_to_one_and_grows_to_five_and_shrinks_again() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        // Always remove the leader, which has to transfer leadership first.
        for count in [2, 1] {
            let leaving = leader(cluster).await?;
            let before = cluster.replicas[leaving].log().len();
            terminal.ok(&["cluster", "remove", &peer(cluster, leaving)]).await?;
            wait_for_voters(&cluster.client, count).await?;
            wait_for_log(&cluster.replicas[leaving], before, "REPLICA_REMOVED").await?;
            cluster.replicas[leaving].ended(limits::STOP).await?;
            // Restart the removed replica, as a service manager would.
            cluster.replicas[leaving].start("")?;
            cluster.acquire_and_return().await?;
        }
        let alone = leader(cluster).await?;
        let back: Vec<String> = (0..3).filter(|index| *index != alone).map(|index| peer(cluster, index)).collect();
        until("both to wait", limits::WAIT, async || {
            let status = cluster.client.request(v1::GetClusterStatusRequest {}).await?;
            let waiting: Vec<_> = status.waiting.into_iter().map(|waiting| waiting.peer_endpoint).collect();
            ensure!(waiting == back, "{waiting:?}");
            Ok(Some(()))
        })
        .await?;
        terminal.ok(&["cluster", "add", &back[0], &back[1]]).await?;
        ensure!(
            wait_for_voters(&cluster.client, 3).await?.iter().filter(|member| member.id > AUTO_ID_BASE).count() == 2
        );
        cluster.acquire_and_return().await?;
        let more = [peer(cluster, 3), peer(cluster, 4)];
        // Start the new replicas only after the command that adds them.
        let adding = terminal.begin(&["cluster", "add", &more[0], &more[1]])?;
        ensure!([start_spare(cluster)?, start_spare(cluster)?] == [3, 4]);
        let output = terminal.end(adding).await?;
        ensure!(output.status == 0, "{output:?}");
        let added = output.out;
        wait_for_voters(&cluster.client, 5).await?;
        ensure!(
            terminal.ok(&["cluster", "add", &more[0], &more[1]]).await? == added,
            "repeating the command must give the same result"
        );
        for index in [3, 4] {
            let id = id_of(cluster, index).await?.to_string();
            terminal.ok(&["cluster", "remove", &id]).await?;
            // A client may retry the call, but the command refuses an id that no member has.
            cluster.client.request(remuda_wire::v1::RemoveReplicaRequest { id: id.parse()? }).await?;
            cluster.replicas[index].ended(limits::WAIT).await?;
            cluster.acquire_and_return().await?;
        }
        wait_for_voters(&cluster.client, 3).await?;
        Ok(())
    });
}

#[test]
fn unsafe_membership_changes_are_rejected_with_a_hint() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let only_itself = [format!("1={}", peer(cluster, 3))];
        let alone = cluster.add_replica(&only_itself)?;
        cluster.replicas[alone].start("")?;
        // Until it has created its own cluster, the replica is empty and can be added.
        wait_for_log(&cluster.replicas[alone], 0, "Bootstrapped").await?;
        let endpoint = peer(cluster, alone);
        let error = terminal.fails(4, "REPLICA_NOT_EMPTY", &["cluster", "add", &endpoint]).await?;
        ensure!(error.contains("mv replica replica.old") && error.contains("replica 1 of cluster"), "{error}");
        let absent = peer(cluster, 5);
        let error = terminal.fails(4, "REPLICA_UNREACHABLE", &["cluster", "add", "--no-wait", &absent]).await?;
        ensure!(error.contains(&absent), "{error}");
        terminal.fails(2, "peer_endpoints[0]", &["cluster", "add", "nowhere"]).await?;
        terminal.fails(3, "no replica has the id or peer endpoint", &["cluster", "remove", &absent]).await?;

        let lonely = Client::fixed([cluster.ports.client(u16::try_from(alone)? + 1)])?;
        wait_for_voters(&lonely, 1).await?;
        let add = v1::AddReplicaRequest { peer_endpoints: vec![absent.clone()] };
        let error = lonely.request(add).await.err().context("a founder that knows no other")?;
        let line = format!("2={absent}");
        ensure!(error.is("FOUNDS_ALONE") && error.fact("line") == Some(line.as_str()), "{error:?}");
        let error = lonely.request(v1::RemoveReplicaRequest { id: 1 }).await.err().context("the only voter")?;
        ensure!(error.is("QUORUM_AT_RISK") && error.message().contains("only one that votes"), "{error:?}");

        let leads = leader(cluster).await?;
        let dead = (leads + 1) % 3;
        let other = (leads + 2) % 3;
        let ids = (id_of(cluster, dead).await?.to_string(), id_of(cluster, other).await?.to_string());
        cluster.replicas[dead].kill()?;
        // Do this immediately, while the leader still has a recent response from the dead replica.
        let error = terminal.fails(4, "QUORUM_AT_RISK", &["cluster", "remove", &ids.1]).await?;
        ensure!(error.contains(&format!("remove replica {} first", ids.0)), "{error}");
        check_only_one_is_down(cluster, dead).await?;
        cluster.replicas[dead].start("")?;
        cluster.replicas[alone].kill()?;
        cluster.acquire_and_return().await
    });
}

/// Checks that the cluster still has three members, and that only `dead` is not voting.
async fn check_only_one_is_down(cluster: &Cluster, dead: usize) -> Result<()> {
    let members = members(&cluster.client).await?;
    let silent: Vec<_> =
        members.iter().filter(|member| !is_voter(member)).map(|member| &member.peer_endpoint).collect();
    ensure!(members.len() == 3 && silent == [&peer(cluster, dead)], "{members:?}");
    Ok(())
}

#[test]
fn removed_member_discards_its_old_data_when_it_rejoins() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let away = (leader(cluster).await? + 1) % 3;
        let id = id_of(cluster, away).await?;
        cluster.replicas[away].kill()?;
        let aside = cluster.data_dir(away).join(format!("replica.removed-{id}"));
        // A dead replica can be removed just like a running one.
        terminal.ok(&["cluster", "remove", &id.to_string()]).await?;
        cluster.acquire_and_return().await?;
        cluster.replicas[away].start("")?;
        until("its data to be set aside", limits::WAIT, async || Ok(aside.exists().then_some(()))).await?;
        ensure!(members(&cluster.client).await?.len() == 2, "the removed replica rejoined by itself");
        terminal.ok(&["cluster", "add", &peer(cluster, away)]).await?;
        ensure!(id_of(cluster, away).await? > AUTO_ID_BASE);
        until("its old data to be deleted", limits::WAIT, async || Ok((!aside.exists()).then_some(()))).await
    });
}

#[test]
fn replica_with_a_rolled_back_disk_is_replaced() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let rolled_back = (leader(cluster).await? + 1) % 3;
        let directory = cluster.data_dir(rolled_back);
        let image = cluster.directory().join("image");
        cluster.replicas[rolled_back].kill()?;
        copy_directory(&directory, &image)?;
        cluster.replicas[rolled_back].start("")?;
        wait_for_voters(&cluster.client, 3).await?;
        for _ in 0..3 {
            cluster.acquire_and_return().await?;
        }
        // The rollback loses something only if this replica has received the new entries.
        cluster.wait_for_convergence().await?;
        cluster.tick().await?;
        cluster.replicas[rolled_back].kill()?;
        copy_directory(&image, &directory)?;
        let before = cluster.replicas[rolled_back].log().len();
        cluster.replicas[rolled_back].start("")?;
        wait_for_log(&cluster.replicas[rolled_back], before, "rolled back to an earlier state").await?;
        until("another number to vote", limits::WAIT, async || {
            let members = wait_for_voters(&cluster.client, 3).await?;
            Ok(members.iter().any(|member| member.id > AUTO_ID_BASE).then_some(()))
        })
        .await?;
        cluster.acquire_and_return().await
    });
}

#[test]
fn duplicate_of_a_running_replica_refuses_to_run() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let original = (leader(cluster).await? + 1) % 3;
        let founders = cluster.ports.founders(3);
        let duplicate = cluster.add_replica(&founders)?;

        // Whichever copy starts second must exit. The first one may take over the membership at its own address.
        for (first, second) in [(original, duplicate), (duplicate, original)] {
            cluster.replicas[original].kill()?;
            // Copy the data each time. A copy that lacks even one tick would count as a rolled-back disk.
            copy_directory(&cluster.data_dir(original), &cluster.data_dir(duplicate))?;
            cluster.replicas[first].start("")?;
            wait_for_voters(&cluster.client, 3).await?;
            cluster.replicas[second].start("")?;
            let status = cluster.replicas[second].ended(limits::WAIT).await?;
            ensure!(status.code() == Some(9), "the replica ended with {status}");
            ensure!(cluster.replicas[second].tail().contains("REPLICA_DUPLICATED"));
        }
        cluster.acquire_and_return().await
    });
}

#[test]
fn all_replicas_can_change_address_at_once() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let replaced = (leader(cluster).await? + 1) % 3;
        cluster.replicas[replaced].kill()?;
        fs::remove_dir_all(cluster.data_dir(replaced))?;
        cluster.replicas[replaced].start("")?;
        until("its number to vote", limits::WAIT, async || {
            let members = members(&cluster.client).await?;
            Ok((members.len() == 3 && members.iter().all(is_voter)).then_some(()))
        })
        .await?;
        let id = id_of(cluster, replaced).await?;
        ensure!(id > AUTO_ID_BASE);
        // Move all replicas to other ports and back. Then move a single replica, changing only its own settings.
        let mut alone = [1, 2, 3];
        alone[replaced] = 4;
        for (moving, port_slots) in [(vec![0, 1, 2], [4, 5, 6]), (vec![0, 1, 2], [1, 2, 3]), (vec![replaced], alone)] {
            let listed = founders(cluster, port_slots);
            for index in &moving {
                cluster.replicas[*index].kill()?;
            }
            for index in &moving {
                let at = port_slots[*index];
                let here = [
                    listed.clone(),
                    format!("listen.peer={}", cluster.ports.peer(at)),
                    format!("listen.client={}", cluster.ports.client(at)),
                    format!("listen.admin={}", cluster.ports.admin(at)),
                ];
                let flags: Vec<&str> = here.iter().map(String::as_str).collect();
                cluster.replicas[*index].settings(&flags);
                cluster.replicas[*index].start("")?;
            }
            let there = Client::new((1..=6).map(|index| cluster.ports.client(index)))?;
            let members = wait_for_voters(&there, 3).await?;
            ensure!(members.iter().any(|member| member.id == id), "{members:?}");
        }
        cluster.replicas[replaced].kill()?;
        cluster.replicas[replaced].settings(&[]);
        cluster.replicas[replaced].start("")?;
        cluster.acquire_and_return().await
    });
}

#[test]
fn new_leader_completes_an_interrupted_membership_change() {
    let options = ClusterOptions { replica_failpoints: "members.joint=abort*1", ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let leads = leader(cluster).await?;
        // A single voter is added with one entry. Two at once need a joint membership, which takes two.
        let [first, second] = [start_spare(cluster)?, start_spare(cluster)?].map(|index| peer(cluster, index));
        cluster.replicas[leads].open_gate()?;
        let adding = terminal.begin(&["cluster", "add", &first, &second])?;
        cluster.replicas[leads].wait_for_abort(limits::WAIT).await?;
        cluster.replicas[leads].start("")?;
        // The running command continues with the new leader.
        let output = terminal.end(adding).await?;
        ensure!(output.status == 0, "{output:?}");
        wait_for_voters(&cluster.client, 5).await?;
        // A further change is possible only once the joint membership has ended.
        for index in [3, 4] {
            terminal.ok(&["cluster", "remove", &peer(cluster, index)]).await?;
            cluster.replicas[index].ended(limits::WAIT).await?;
        }
        wait_for_voters(&cluster.client, 3).await?;
        cluster.acquire_and_return().await
    });
}
