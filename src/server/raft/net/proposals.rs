//! A follower's stream to its leader, which carries the commands of all its callers.
//!
//! Never here: who leads; what a failure means (`propose`); the leader's end (`proposed`).

use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use remuda_transport::calls::{Answer, CallStream, Rules, Standing};
use remuda_wire::raft::v1 as peer;

use super::channel::PeerClient;
use crate::raft::types::ReplicaId;

/// An idle stream is closed, since both ends of an open one are pinged twice a second.
const RULES: Rules = Rules { calls: usize::MAX, crowd: usize::MAX, idle: Some(Duration::from_secs(5)) };

/// The leader in a term.
type Leader = (ReplicaId, u64);

type Stream = CallStream<peer::Proposal, peer::ProposalAnswer>;

/// The stream to the present leader, if there is one.
#[derive(Default)]
pub struct Proposals(Mutex<Option<(Leader, Stream)>>);

impl Proposals {
    /// Sends a proposal to a leader: over the stream that is open, or over a new one. `None` where the leader knows no such
    /// streams. Needs a tokio runtime.
    ///
    /// # Errors
    /// Those of `peer_client`, which is asked where a stream has to be opened.
    pub fn send(
        &self,
        leader: Leader,
        proposal: peer::Proposal,
        peer_client: impl FnOnce() -> Result<(PeerClient, peer::Caller), String>,
    ) -> Result<Option<Answer<peer::ProposalAnswer>>, String> {
        let mut present = self.0.lock();
        let stream =
            match present.as_ref().filter(|(to, _)| *to == leader).map(|(_, stream)| (stream.standing(), stream)) {
                Some((Standing::Open, stream)) => stream,
                // It cannot have learned them: a replica that was started anew leads in another term.
                Some((Standing::Unserved, _)) => return Ok(None),
                Some((Standing::Ended, _)) | None => &present.insert((leader, open(peer_client()?))).1,
            };
        let size = proposal.encoded_len();
        let Ok(answer) = stream.send(|tag| Ok::<_, Infallible>((peer::Proposal { tag, ..proposal }, size)));
        Ok(Some(answer))
    }
}

fn open((mut client, caller): (PeerClient, peer::Caller)) -> Stream {
    // Only the first message names it.
    let mut caller = Some(caller);
    Stream::open(RULES, |batches| async move {
        let requests = batches.map(move |proposals| peer::ProposeAllRequest { caller: caller.take(), proposals });
        let messages = client.propose_all(requests).await?.into_inner();
        Ok(messages.map_ok(|message| message.answers.into_iter().map(|answer| (answer.tag, answer)).collect()))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::stream::Empty;
    use remuda_transport::calls::Unanswered;
    use tonic::Status;

    use super::*;

    #[tokio::test]
    async fn a_replica_without_streams_is_not_asked_for_one_again_while_it_leads() {
        let stream = Stream::open(RULES, |_| async { Err::<Empty<_>, _>(Status::unimplemented("no such call")) });
        let proposals = Proposals(Mutex::new(Some(((2, 5), stream))));
        let send = |leader| proposals.send(leader, peer::Proposal::default(), || Err("another stream".to_owned()));
        let first = send((2, 5)).unwrap().unwrap();
        assert!(matches!(first.await.unwrap(), Err(Unanswered::Unserved)));
        assert!(matches!(send((2, 5)), Ok(None)));
        assert_eq!(send((2, 6)).err().as_deref(), Some("another stream"));
    }
}
