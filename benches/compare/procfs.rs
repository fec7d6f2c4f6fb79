//! The CPU time and the memory of a process, from `/proc`.
//!
//! `task/*/schedstat` counts nanoseconds for each thread and is exact at every switch. `stat` counts hundredths of a second for the whole
//! process; it serves where the kernel has no `schedstat`. A thread that ends takes its `schedstat` with it, but the processes measured
//! here keep their threads under load. Both count the kernel's work on the process's behalf, which is most of a proxy's work.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

/// One tick of `USER_HZ`, which is 100 on every Linux that runs these programs.
const TICK: Duration = Duration::from_millis(10);

/// The on-CPU time so far of all threads of all `processes`.
pub(crate) fn cpu_time(processes: &[u32]) -> io::Result<Duration> {
    processes.iter().map(|process| of_process(&Path::new("/proc").join(process.to_string()))).sum()
}

/// The CPU time so far that this machine wanted and the host gave to other guests, over all CPUs. Zero where the host does not report it.
pub(crate) fn stolen_time() -> Duration {
    fs::read_to_string("/proc/stat").ok().as_deref().and_then(parse_stolen).unwrap_or_default()
}

/// The peak memory of `process` in bytes, since its start or the last [`forget_peak`].
pub(crate) fn peak_memory(process: u32) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    parse_peak(&status).ok_or_else(|| io::Error::other("the kernel does not tell the peak"))
}

/// The memory of `process` in bytes: RSS, and PSS, which divides each shared page among its processes.
pub(crate) fn memory(process: u32) -> io::Result<[u64; 2]> {
    let sums = fs::read_to_string(format!("/proc/{process}/smaps_rollup"))?;
    let size = |name| parse_size(&sums, name).ok_or_else(|| io::Error::other("the kernel does not tell the memory"));
    Ok([size("Rss:")?, size("Pss:")?])
}

/// Resets the peak of `process` to its current memory.
pub(crate) fn forget_peak(process: u32) -> io::Result<()> {
    fs::write(format!("/proc/{process}/clear_refs"), "5")
}

fn of_process(directory: &Path) -> io::Result<Duration> {
    match of_threads(&directory.join("task")) {
        Ok(Some(time)) => Ok(time),
        Ok(None) | Err(_) => {
            let stat = fs::read_to_string(directory.join("stat"))?;
            parse_stat(&stat).ok_or_else(|| io::Error::other(format!("not a stat line: {stat}")))
        }
    }
}

/// The sum over the threads; `None` where the kernel does not keep this count.
fn of_threads(tasks: &Path) -> io::Result<Option<Duration>> {
    let mut total = Duration::ZERO;
    for task in fs::read_dir(tasks)? {
        match fs::read_to_string(task?.path().join("schedstat")).ok().as_deref().and_then(parse_schedstat) {
            Some(time) => total += time,
            None => return Ok(None),
        }
    }
    Ok((!total.is_zero()).then_some(total))
}

/// `schedstat`: nanoseconds on a CPU, nanoseconds waiting for one, time slices.
fn parse_schedstat(line: &str) -> Option<Duration> {
    line.split_ascii_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// `stat`: utime and stime are the 12th and 13th fields after the command's name. That name is in parentheses, and may itself hold spaces
/// and parentheses.
fn parse_stat(line: &str) -> Option<Duration> {
    let (_, fields) = line.rsplit_once(')')?;
    let mut ticks = fields.split_ascii_whitespace().skip(11).map(|field| field.parse::<u32>().ok());
    Some(TICK * (ticks.next()?? + ticks.next()??))
}

/// The first line of `/proc/stat` sums all CPUs. Its 8th number is the stolen time.
fn parse_stolen(stat: &str) -> Option<Duration> {
    let ticks = stat.lines().next()?.strip_prefix("cpu ")?.split_ascii_whitespace().nth(7)?;
    Some(TICK * ticks.parse().ok()?)
}

/// The peak from `status`, which gives it in kilobytes.
fn parse_peak(status: &str) -> Option<u64> {
    parse_size(status, "VmHWM:")
}

fn parse_size(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.split_ascii_whitespace().next()?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_stolen_is_the_eighth_number_of_all_cpus() {
        assert_eq!(parse_stolen("cpu  1 2 3 4 5 6 7 42 0 0\ncpu0 1 2 3 4 5 6 7 21 0 0\n"), Some(Duration::from_millis(420)));
        assert_eq!(parse_stolen("cpu0 1 2 3 4 5 6 7 21\n"), None);
    }

    #[test]
    fn the_peak_is_told_in_kilobytes() {
        assert_eq!(parse_peak("VmSize:\t  9 kB\nVmHWM:\t    5124 kB\nVmRSS:\t 4 kB\n"), Some(5124 << 10));
        assert_eq!(parse_peak("VmSize:\t  9 kB\n"), None);
    }

    #[test]
    fn schedstat_begins_with_nanoseconds_on_cpu() {
        assert_eq!(parse_schedstat("41620371 17794980 83\n"), Some(Duration::from_nanos(41_620_371)));
        assert_eq!(parse_schedstat(""), None);
    }

    #[test]
    fn stat_is_read_behind_a_hostile_command_name() {
        let line = "7712 (a) b) (c) S 7692 7712 7712 0 -1 4194560 2733 62393 0 27 30 12 59 34 20 0 1 0 101285 5124096 950";
        assert_eq!(parse_stat(line), Some(Duration::from_millis(420)));
        assert_eq!(parse_stat("7712 (short) S 1"), None);
    }

    #[test]
    fn own_cpu_time_grows_with_work() -> io::Result<()> {
        let own = [std::process::id()];
        let before = cpu_time(&own)?;
        while cpu_time(&own)? < before + Duration::from_millis(5) {
            std::hint::black_box((0..100_000).fold(0_u64, |sum, i| sum ^ i));
        }
        Ok(())
    }

    #[test]
    fn a_process_that_is_gone_is_an_error() {
        assert!(cpu_time(&[u32::MAX]).is_err());
    }
}
