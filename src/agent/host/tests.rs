//! Tests worker directory names and the agent's instance ID.

use super::*;

#[test]
fn worker_directory_names_are_escaped_and_distinct() {
    assert_eq!(worker_directory_name("pools/ci/workers/w-1"), "ci.w-1");
    assert_eq!(worker_directory_name("../../etc"), "%2e.%2f..%2fetc");
    assert_ne!(worker_directory_name("pools/a/workers/b/c"), worker_directory_name("pools/a/workers/b%2fc"));
}

#[test]
fn instance_id_survives_restarts_and_differs_between_agents() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let open = |directory: &Path| Host::open(directory, &Switches::default(), Launcher::own()).unwrap();
    let worker = "pools/ci/workers/w-1";
    let marks = [one.path(), one.path(), two.path()].map(|directory| {
        let host = open(directory);
        let roots = host.roots(worker).unwrap();
        assert!(roots.epochs().unwrap().is_empty());
        assert_eq!(roots.extra_directory("/cache/{worker}/x"), Path::new("/cache/w-1/x"));
        host.dissolve();
        roots.mark(7)
    });
    assert_eq!(marks[0], marks[1]);
    assert_ne!(marks[0], marks[2]);
}
