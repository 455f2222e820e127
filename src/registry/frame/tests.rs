//! Tests the encoding and decoding of frames and requests.

use super::*;
use crate::id::{SecretHash, SessionId, Token};
use crate::model::lease::JobOutcome;
use crate::model::plan::{CheckOutcome, CheckReceipt, Evidence, Measures, Receipt};
use crate::scheduling::selector::{Labels, Selector};
use crate::time::Millis;

#[test]
fn frame_round_trips_and_corruption_is_detected() {
    let requests = vec![Request::unmarked(Command::Tick)];
    let frame = Frame { term: 3, stamp: LogTime(7), wall_ms: 9, gap: false, requests };
    let mut bytes = frame.encode();
    assert_eq!(Frame::decode(&bytes), Ok(frame));
    assert_eq!(Frame::count(&bytes), Some(1));
    bytes.push(0);
    assert!(matches!(Frame::decode(&bytes), Err(FrameError::Malformed(_))));
    bytes[0] = 2;
    assert_eq!(Frame::decode(&bytes), Err(FrameError::UnknownFormat(Some(2))));
    assert_eq!(Frame::decode(&[]), Err(FrameError::UnknownFormat(None)));
}

#[test]
fn joining_requests_matches_encoding_the_frame() {
    let command = Command::EndSession { session: crate::id::SessionId(1 << 40) };
    for count in [0, 1, 2, 200] {
        let requests = vec![Request::unmarked(command.clone()); count];
        let mut encoded = vec![EncodedRequests::default(), EncodedRequests::with_room(count)];
        for (at, request) in requests.iter().enumerate() {
            encoded[at % 2].push(request);
        }
        let frame = Frame { term: 300, stamp: LogTime(1 << 33), wall_ms: 1 << 41, gap: true, requests };
        let bytes = frame.encode();
        assert_eq!(Frame::join(frame.term, frame.stamp, frame.wall_ms, frame.gap, &encoded), bytes);
        let taken = [EncodedRequests::of_frame(&bytes).unwrap()];
        assert_eq!(Frame::join(frame.term, frame.stamp, frame.wall_ms, frame.gap, &taken), bytes);
    }
}

#[test]
fn pop_leaves_earlier_requests_intact() {
    let request = |session| Request::unmarked(Command::EndSession { session: crate::id::SessionId(session) });
    let of = |requests: &[Request]| {
        let mut encoded = EncodedRequests::default();
        let sizes: Vec<usize> = requests.iter().map(|request| encoded.push(request)).collect();
        (encoded, sizes)
    };
    let (mut both, sizes) = of(&[request(1), request(1 << 40)]);
    let last = both.pop(sizes[1]);
    assert_eq!((both, last), (of(&[request(1)]).0, of(&[request(1 << 40)]).0));
}

#[test]
fn decoded_requests_share_repeated_names() {
    let acquire = |client: &str| {
        let id = RequestId::Numbered { client: client.into(), seq: 1 << 20 };
        let identity = Identity([200; 16]);
        let not_after = LogTime(300);
        let mark = Some(RequestMark { id, identity, not_after, retry: true, answered_below: 9 });
        let command = Command::AcquireWorker(Box::new(AcquireWorker {
            pool: "ci".into(),
            selector: Selector::default(),
            name: Some("w1".into()),
            job: "j".into(),
            job_labels: Labels::from([("a".into(), "b".into())]),
            holder: "bob".into(),
            secret: SecretHash([255; 32]),
            ttl: Some(Millis(1_000)),
            wait: Millis(0),
            priority: 5,
        }));
        Request { mark, command }
    };

    let worker = WorkerId::new("ci", "w1");
    let job = "j".into();
    let epoch = Token(1 << 50);
    let secret = SecretHash([1; 32]);
    let outcome = JobOutcome::Broken;
    let exit_code = Some(200);
    let back = Command::BeginReturn { worker, job, epoch, secret, outcome, exit_code };

    // Names that map to the same cache slot evict each other.
    let requests = vec![acquire("one"), acquire("one"), acquire("ond!"), acquire("one"), Request::unmarked(back)];
    let frame = Frame { term: 1, stamp: LogTime(0), wall_ms: 0, gap: false, requests };
    let read = Frame::decode(&frame.encode()).unwrap();
    assert_eq!(read, frame);

    let pool = |request: &Request| match &request.command {
        Command::AcquireWorker(acquire) => acquire.pool.0.clone(),
        Command::BeginReturn { worker, .. } => worker.pool.0.clone(),
        other => panic!("{other:?}"),
    };
    assert!(read.requests.iter().all(|request| Arc::ptr_eq(&pool(request), &pool(&read.requests[0]))));
}

#[test]
fn a_report_is_written_as_serde_encodes_it() {
    let outcome = CheckOutcome::Failed;
    let took = Millis(300);
    let evidence = Evidence::new("503");
    let receipt = Receipt {
        generation: 1 << 40,
        steps: Vec::new(),
        measures: Measures::default(),
        checks: vec![CheckReceipt { name: "web".into(), outcome, took, evidence }],
        shared_residue: false,
        missing_capabilities: vec!["mounts".into()],
        declared: None,
        took,
    };

    let worker = WorkerId::new("ci", "w1");
    let run = Token(1 << 50);
    let session = SessionId(200);
    let report = Command::CompleteCleaning { worker, run, session, receipt: receipt.into() };
    let id = RequestId::Named("r1".into());
    let identity = Identity([200; 16]);
    let mark = RequestMark { id, identity, not_after: LogTime(300), retry: false, answered_below: 0 };
    let requests = vec![Request::unmarked(report.clone()), Request { mark: Some(mark), command: report }];
    let made = Frame { term: 1, stamp: LogTime(0), wall_ms: 0, gap: false, requests };

    let read = Frame::decode(&made.encode()).unwrap();
    for request in made.requests.iter().chain(&read.requests) {
        let mut written = Vec::new();
        let mut encoded = Vec::new();
        request.write(&mut written);
        append(request, &mut encoded);
        assert_eq!(written, encoded, "{request:?}");
    }
    assert_eq!(read, made);
}
