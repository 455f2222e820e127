//! Adapts the host's /etc/hosts for a job.
//!
//! Many distributions give the host's own name a loopback address. In a private network that address is the job's, so
//! the name gets the address at which the job can reach the host.

use std::net::{IpAddr, Ipv4Addr};

/// The address that Debian and Ubuntu give a machine's own names.
const OWN_NAME_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// Builds the /etc/hosts for a job's fresh root file system from `of_host`, the contents of the host's own file.
/// `root_name` is the host name that the job sees. `host` is the real host's name and address, if the job has a private
/// network from which it can reach the host.
pub(super) fn hosts_file(of_host: &str, root_name: &str, host: Option<(&str, Ipv4Addr)>) -> String {
    let mut text = "127.0.0.1 localhost\n".to_owned();
    for line in of_host.trim_end().lines() {
        text += &host.and_then(|host| move_host_names(line, root_name, host)).unwrap_or_else(|| format!("{line}\n"));
    }
    // `sudo` and Java look up their own host name.
    text + &format!("{OWN_NAME_ADDRESS} {root_name}\n")
}

/// Rewrites a line of /etc/hosts so that the host's own names resolve to `host_address` instead of a loopback address.
/// `root_name`, the host name that the job sees, keeps its address. Returns `None` if the line needs no change.
fn move_host_names(line: &str, root_name: &str, (host_name, host_address): (&str, Ipv4Addr)) -> Option<String> {
    let mut words = line.split('#').next()?.split_whitespace();
    let address = words.next()?.parse().ok().filter(IpAddr::is_loopback)?;
    // A worker may have its host's name. Programs listen on their own name, so the root keeps it.
    let (moved, kept): (Vec<_>, Vec<_>) = words.partition(|name| {
        (address == OWN_NAME_ADDRESS || first_label(name) == first_label(host_name))
            && first_label(name) != "localhost"
            && !name.eq_ignore_ascii_case(root_name)
    });
    let kept = if kept.is_empty() { String::new() } else { format!("{address} {}\n", kept.join(" ")) };
    (!moved.is_empty()).then(|| format!("{kept}{host_address} {}\n", moved.join(" ")))
}

/// Rewrites /etc/hosts for a job that has the host's name but not its address. Programs such as Spark and Erlang listen
/// on their own name and connect to it, so the name must lead to the job.
pub(super) fn with_own_name_on_loopback(of_host: &str, own_name: &str) -> String {
    let is_own = |name: &&str| first_label(name) == first_label(own_name);
    let rewrite = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse::<IpAddr>().ok().filter(|address| !address.is_loopback())?;
        let (own, others): (Vec<_>, Vec<_>) = words.partition(is_own);
        (!own.is_empty()).then(|| format!("{OWN_NAME_ADDRESS} {}\n{address} {}", own.join(" "), others.join(" ")))
    };
    let lines = of_host.lines().map(|line| rewrite(line).unwrap_or_else(|| line.to_owned()) + "\n");
    lines.chain([format!("{OWN_NAME_ADDRESS} {own_name}\n")]).collect()
}

fn first_label(name: &str) -> String {
    name.split('.').next().unwrap_or(name).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_own_names_leave_the_loopback() {
        let host = Some(("build1.corp", Ipv4Addr::new(10, 0, 0, 7)));
        for (line, root_name, expected) in [
            ("127.0.1.1\tbuild1.corp build1 ci # cloud-init", "w-1", "10.0.0.7 build1.corp build1 ci"),
            ("127.0.0.1 localhost Build1 db", "w-1", "127.0.0.1 localhost db\n10.0.0.7 Build1"),
            ("::1 ip6-localhost build1", "w-1", "::1 ip6-localhost\n10.0.0.7 build1"),
            ("127.0.1.1 build1.corp build1", "build1", "127.0.1.1 build1\n10.0.0.7 build1.corp"),
            ("127.0.1.1 localhost.localdomain", "w-1", "127.0.1.1 localhost.localdomain"),
            ("10.0.0.8  build1", "w-1", "10.0.0.8  build1"),
            ("# 127.0.1.1 build1", "w-1", "# 127.0.1.1 build1"),
        ] {
            let file = |middle: &str| format!("127.0.0.1 localhost\n{middle}\n127.0.1.1 {root_name}\n");
            assert_eq!(hosts_file(line, root_name, host), file(expected));
            assert_eq!(hosts_file(line, root_name, None), file(line));
        }
    }
}
