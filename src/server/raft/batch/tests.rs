//! Tests of the queue's limit, the grouping of commands, and the timing of frames.

use remuda_registry::{Command, LogTime};

use super::*;

#[tokio::test]
async fn full_queue_rejects_commands_until_drained() {
    // No task drains this queue, so it fills up.
    let (sender, mut queue) = mpsc::unbounded_channel();
    let batcher = Batcher::new(sender, RaftMetrics::default());
    let ticks = |count| batcher.propose(None, vec![Request::unmarked(Command::Tick); count], Instant::now());
    let late = Err(outcome_unknown("the deadline passed before the result arrived"));
    let full = Err(not_accepted_error("the leader's queue is full"));
    let mut answers = ticks(QUEUE_COMMANDS_MAX + 1).await;
    assert_eq!(answers.pop().as_ref(), Some(&full));
    assert!(answers.iter().all(|answer| *answer == late));
    assert_eq!(ticks(1).await.first(), Some(&full), "callers that have gone leave their commands in the queue");
    drop(queue.try_recv().unwrap());
    assert_eq!(ticks(MAX_GROUP_COMMANDS + 1).await, [vec![late; MAX_GROUP_COMMANDS], vec![full]].concat());
}

#[test]
fn frames_respect_command_and_byte_limits() {
    let frames = |sizes: Vec<(usize, usize)>| {
        let mut gathered = VecDeque::from(sizes);
        let mut frames = Vec::new();
        while !gathered.is_empty() {
            frames.push(take_items_for_frame(&mut gathered, |size| *size));
        }
        frames
    };
    assert_eq!(frames(vec![(1, 10); 300]).iter().map(Vec::len).collect::<Vec<_>>(), [256, 44]);
    assert_eq!(frames(vec![(60, 10); 9]).iter().map(Vec::len).collect::<Vec<_>>(), [4, 4, 1], "groups stay whole");
    let of = |sizes: &[usize]| sizes.iter().map(|size| (1, *size)).collect::<Vec<_>>();
    let half = MAX_FRAME_BYTES / 2;
    assert_eq!(frames(of(&[half, half, 1, half])), [of(&[half, half]), of(&[1, half])]);
    let large = COMMAND_BYTES_MAX;
    assert_eq!(frames(of(&[1, large, large, 1])), [of(&[1]), of(&[large]), of(&[large]), of(&[1])]);
}

fn frame(requests: Vec<Request>) -> Vec<u8> {
    Frame { term: 0, stamp: LogTime(0), wall_ms: 0, gap: false, requests }.encode()
}

#[test]
fn rejects_forwarded_frame_with_unknown_command() {
    let mut bytes = frame(vec![Request::unmarked(Command::Tick)]);
    // The last byte is the command's number. Replace it with one from a later release.
    *bytes.last_mut().unwrap() = 0x7f;
    assert_eq!(EncodedRequests::of_frame(&bytes).map(|requests| requests.count()), Some(1));
    assert!(split_forwarded_frame(&bytes).is_err());
}

#[test]
fn grouping_keeps_order_and_isolates_large_commands() {
    let request = |bytes: usize| {
        let pool = "p".into();
        let actor = "a".repeat(bytes).as_str().into();
        Request::unmarked(Command::DeletePool { pool, etag: None, actor })
    };
    let encoded = |sizes: &[usize]| {
        let mut group = EncodedRequests::default();
        for bytes in sizes {
            group.push(&request(*bytes));
        }
        ProposalPart::Group(group)
    };
    let parts = |sizes: &[usize]| split_into_groups(&sizes.iter().map(|bytes| request(*bytes)).collect::<Vec<_>>());
    assert_eq!(parts(&[]), []);
    let many: Vec<usize> = (0..MAX_GROUP_COMMANDS * 2 + 3).collect();
    let expected: Vec<ProposalPart> = many.chunks(MAX_GROUP_COMMANDS).map(encoded).collect();
    assert_eq!(parts(&many), expected);
    let large = MAX_GROUP_BYTES + 1;
    assert_eq!(parts(&[1, 2, large, 3, 4]), [encoded(&[1, 2]), encoded(&[large]), encoded(&[3, 4])]);
    let sizes = parts(&[1, COMMAND_BYTES_MAX, 2]);
    let [first, ProposalPart::TooLarge(bytes), last] = sizes.as_slice() else { panic!("{} parts", sizes.len()) };
    assert!(*bytes > COMMAND_BYTES_MAX && (first, last) == (&encoded(&[1]), &encoded(&[2])));
}

#[test]
fn forwarded_frames_are_grouped_like_local_proposals() {
    for count in [0, 1, MAX_GROUP_COMMANDS, MAX_GROUP_COMMANDS + 1] {
        let requests = vec![Request::unmarked(Command::Tick); count];
        let here = split_into_groups(&requests);
        assert_eq!(split_forwarded_frame(&frame(requests)), Ok(here), "{count}");
    }
}

#[test]
fn frame_waits_until_it_matches_the_commands_in_flight() {
    let pipeline = Arc::new(TermPipeline::default());
    let try_acquire_slot = |commands| TermPipeline::try_acquire_slot(&pipeline, commands);
    let first = try_acquire_slot(1).expect("no proposal is in flight");
    let second = try_acquire_slot(1).expect("a second caller does not wait");
    assert_eq!(try_acquire_slot(1).err(), Some(FrameDelayReason::TooFewCommands));
    let third = try_acquire_slot(2).expect("the batch is as large as those in flight");
    assert_eq!(try_acquire_slot(3).err(), Some(FrameDelayReason::TooFewCommands));
    drop((first, second));
    let fourth = try_acquire_slot(2).expect("the first proposals have finished");
    let full = try_acquire_slot(FRAME_COMMANDS_MAX).expect("a full batch is proposed immediately");
    let last = try_acquire_slot(FRAME_COMMANDS_MAX).expect("more commands are in flight than one batch holds");
    assert_eq!(try_acquire_slot(FRAME_COMMANDS_MAX).err(), Some(FrameDelayReason::NoFreeSlot));
    drop((third, fourth, full, last));
    assert!(try_acquire_slot(1).is_ok());
}
