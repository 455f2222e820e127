//! Translates the old module paths in a log filter, so that operators' filters keep working after a module has moved.

/// The modules that write to the log and have moved, each as its path in earlier releases and its current path.
const MOVED_LOG_TARGETS: [(&str, &str); 14] = [
    ("remuda::bench", "remuda::commands::bench"),
    ("remuda::commands::hosts", "remuda_hosts"),
    ("remuda::runners", "remuda::commands::runners"),
    ("remuda::runners", "remuda_runners"),
    ("remuda::runners", "remuda_runners::providers"),
    ("remuda_agent::cleanup::later", "remuda_agent::cleanup::background_deletion"),
    ("remuda_agent::os::notices", "remuda_agent::os::inotify"),
    ("remuda_agent::roots", "remuda_agent::rootfs"),
    ("remuda_server::backups", "remuda_server::tasks::backups"),
    ("remuda_server::coordinator", "remuda_server::tasks::coordinator"),
    ("remuda_server::descriptors", "remuda_server::util::descriptors"),
    ("remuda_server::digest", "remuda_server::tasks::digest"),
    ("remuda_server::guard", "remuda_server::tasks::watchdog"),
    ("remuda_server::liveness", "remuda_server::tasks::liveness"),
];

/// Returns the log `filter` with an extra directive for each one that names a module's old path, so that it also
/// matches the module's current path.
pub(super) fn add_moved_log_targets(filter: &str) -> String {
    let mut extended = filter.to_owned();
    for directive in filter.split(',') {
        for (released, current) in MOVED_LOG_TARGETS {
            if let Some(rest) = directive.strip_prefix(released) {
                extended.push_str(&format!(",{current}{rest}"));
            }
        }
    }
    extended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_targets_also_select_their_current_modules() {
        assert_eq!(add_moved_log_targets("info,openraft=warn"), "info,openraft=warn");
        assert_eq!(
            add_moved_log_targets("remuda_server::guard=off,warn,remuda_agent::roots::keeper=info"),
            "remuda_server::guard=off,warn,remuda_agent::roots::keeper=info,\
             remuda_server::tasks::watchdog=off,remuda_agent::rootfs::keeper=info"
        );
    }
}
