//! Benchmark worker processes. Each reads one command per line and replies with one line.

use std::{
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

/// One of the processes. Ended with this.
pub(crate) struct Part {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Part {
    /// This very program, with `--part` and what it is to be.
    pub(crate) fn start(part: &impl Serialize) -> Result<Self> {
        Self::start_from(&std::env::current_exe()?, part)
    }

    /// Like [`Part::start`], with a copy of this program.
    pub(crate) fn start_from(program: &Path, part: &impl Serialize) -> Result<Self> {
        let mut child = Command::new(program)
            .args(["--part", &serde_json::to_string(part)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = child.stdin.take().context("a pipe was asked for")?;
        let output = BufReader::new(child.stdout.take().context("a pipe was asked for")?);
        Ok(Self { child, input, output })
    }

    pub(crate) fn tell(&mut self, step: &str) -> Result<()> {
        writeln!(self.input, "{step}").context("a process has ended")
    }

    pub(crate) fn hear(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.output.read_line(&mut line)? > 0, "a process has ended without an answer");
        line.truncate(line.trim_end().len());
        Ok(line)
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let _ended_already = self.child.kill();
        let _gone = self.child.wait();
    }
}

/// Says something to the process that started this one.
pub(crate) fn answer(line: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

/// Nodes 1 to `count`, and free UDP ports on loopback for them.
pub(crate) fn addresses(count: u64) -> Result<Vec<(u64, SocketAddr)>> {
    // All are held until the last is found: none comes twice.
    let sockets: Vec<_> =
        (1..=count).map(|id| Ok((id, UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?))).collect::<Result<_>>()?;
    sockets.iter().map(|(id, socket)| Ok((*id, socket.local_addr()?))).collect()
}

/// Processor time of this process so far, in seconds.
pub(crate) fn cpu() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    // After the name, which may hold anything and ends with the last parenthesis: utime and stime are fields 14 and 15.
    let rest = stat.rsplit_once(')').context("/proc/self/stat has another form")?.1;
    let ticks = rest.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks: u64 = ticks.sum::<Result<u64, _>>()?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Resident memory of this process, in MiB.
pub(crate) fn resident_mib() -> Result<f64> {
    Ok(number_in("/proc/self/status", "VmRSS:")? as f64 / 1024.0)
}

/// Reads the number that follows `name` in a file of `/proc`.
pub(crate) fn number_in(path: &str, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path)?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.with_context(|| format!("no {name} in {path}"))?.parse()?)
}
