//! Limits that the machine sets to this process: memory and file descriptors.

use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit};

/// How many bytes all clients together may hold (`limits.clients_bytes_max`).
///
/// The default is twice the largest value that Redis takes. No setting exceeds a quarter of the memory available to the process. Another
/// half of it is for the one client that may exceed this limit. The rest is for what does not count: the process itself, small buffers, and
/// gaps between them.
pub(super) fn clients_bytes_max(configured: usize) -> usize {
    let wanted = if configured > 0 { configured } else { CLIENTS_BYTES };
    wanted.min(memory() / 4)
}

/// How many bytes the scheduled requests of all workers may take.
pub(super) fn pipelines_bytes_max() -> usize {
    clients_bytes_max(0) / 2
}

/// A warning, if the process has too little memory for the `configured` value of `limits.clients_bytes_max`.
pub(super) fn clients_bytes_warning(configured: usize) -> Option<String> {
    let used = clients_bytes_max(configured);
    if used >= configured {
        return None;
    }
    Some(format!(
        "limits.clients_bytes_max is {configured}, but weft uses {used}, a quarter of the memory that it may take; \
         give it more memory, or lower the setting"
    ))
}

/// How many bytes one client may hold while the others keep to their limit.
pub(super) fn client_bytes_max() -> usize {
    memory() / 2
}

/// How much memory the process may take.
fn memory() -> usize {
    let process = [Resource::As, Resource::Data].into_iter().filter_map(|resource| getrlimit(resource).current);
    let root = Path::new("/");
    let least = process.chain(of_groups(root)).chain(of_machine(root)).min();
    least.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX)
}

const CLIENTS_BYTES: usize = 1024 * 1024 * 1024;

/// The memory of the machine with its swap space, where the system tells them as Linux does.
fn of_machine(root: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let bytes = |name: &str| {
        let figure = text.lines().find_map(|line| line.strip_prefix(name))?;
        figure.trim_end_matches("kB").trim().parse::<u64>().ok()?.checked_mul(1024)
    };
    bytes("MemTotal:")?.checked_add(bytes("SwapTotal:").unwrap_or(0))
}

/// The memory limits of the control groups that contain the process, and of their ancestors. Reads cgroup v1 and v2. `root` is where the
/// files are.
fn of_groups(root: &Path) -> Vec<u64> {
    let groups = std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut limits = Vec::new();
    for line in groups.lines() {
        // `0::/path`, or `7:cpu,memory:/path`.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (folder, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        let (folder, path) = (root.join(folder), PathBuf::from(path.trim_start_matches('/')));
        // In a container the path may be the host's, while the folder is already the container's.
        let limit = |group: &Path| std::fs::read_to_string(folder.join(group).join(file)).ok()?.trim().parse::<u64>().ok();
        limits.extend(path.ancestors().filter_map(limit));
    }
    limits
}

/// Raises the limit on file descriptors as far as allowed, as Redis does. Returns for how many clients the descriptors suffice. `pairs` is the
/// number of workers times that of shards.
pub(super) fn clients_possible(pairs: usize) -> usize {
    // The crate heeds the ceiling that macOS has below the hard limit.
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the limit on file descriptors");
    }
    let limit = getrlimit(Resource::Nofile).current;
    for_clients(limit.and_then(|most| usize::try_from(most).ok()).unwrap_or(usize::MAX), pairs)
}

/// How many of `clients_max` clients are admitted, if `possible` are.
pub(super) fn clients_max(clients_max: usize, possible: usize) -> usize {
    let served = clients_max.min(possible);
    if served < clients_max {
        tracing::warn!(served, clients_max, "too few descriptors for so many clients: raise `ulimit -Hn` or lower limits.clients_max");
    }
    served
}

/// How many of `most` descriptors are for clients. The others are mostly for connections to the shards.
fn for_clients(most: usize, pairs: usize) -> usize {
    most - (DESCRIPTORS_LEASED + pairs * DESCRIPTORS_SHARED).min(most / 2)
}

/// For connections that transactions and clients that WATCH hold.
const DESCRIPTORS_LEASED: usize = 1000;

/// The connections of a worker to a shard that all its clients share: for both protocols, for batches of writes, and for messages.
const DESCRIPTORS_SHARED: usize = 10;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn write(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    #[test]
    fn limits_of_both_kinds_of_control_groups_are_found() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        assert!(of_groups(root).is_empty());
        write(root, "proc/self/cgroup", "7:cpu,memory:/pod/weft\n3:pids:/pod\n0::/slice/weft\n");
        write(root, "sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        write(root, "sys/fs/cgroup/memory/pod/memory.limit_in_bytes", "536870912\n");
        write(root, "sys/fs/cgroup/slice/weft/memory.max", "max\n");
        write(root, "sys/fs/cgroup/slice/memory.max", "268435456\n");
        assert_eq!(of_groups(root), [536_870_912, 9_223_372_036_854_771_712, 268_435_456]);
    }

    #[test]
    fn the_machine_has_its_memory_and_its_swap_space() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(of_machine(folder.path()), None);
        write(folder.path(), "proc/meminfo", "MemTotal:        2048 kB\nMemFree:  7 kB\nSwapTotal:  1024 kB\n");
        assert_eq!(of_machine(folder.path()), Some(3 << 20));
    }

    #[test]
    fn some_descriptors_are_left_for_shards() {
        assert_eq!([100, 1024, 20_000].map(|most| for_clients(most, 6)), [50, 512, 18_940]);
    }
}
