//! A child process. Its output and its end are recorded in a [`Scratch`].

use super::{Context, Failure, Result, Scratch, binary, eventually};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// A running `crema`. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
    stdout: PathBuf,
    stderr: PathBuf,
    scratch: Scratch,
    /// What the test has sent to it, or to its child.
    signals: Vec<Signal>,
    /// The other end is standard input of the process. Nodes with `--stop-with-stdin` end when it closes.
    _socket: UnixStream,
}

impl Process {
    /// Starts `crema ARGS`, and appends its output to files with the name `name`.
    pub fn spawn(name: &str, scratch: &Scratch, args: &[String]) -> Result<Process> {
        Process::spawn_logging(name, scratch, args, None)
    }

    /// Like [`Process::spawn`], with a log filter.
    pub fn spawn_logging(name: &str, scratch: &Scratch, args: &[String], filter: Option<&str>) -> Result<Process> {
        Process::spawn_program(binary::crema()?, name, scratch, args, filter)
    }

    /// Like [`Process::spawn_logging`], with another `crema` program.
    pub fn spawn_program(
        program: &Path,
        name: &str,
        scratch: &Scratch,
        args: &[String],
        filter: Option<&str>,
    ) -> Result<Process> {
        let stdout = scratch.path().join(format!("{name}.out"));
        let stderr = scratch.path().join(format!("{name}.err"));
        let open = |path: &Path| {
            File::options().create(true).append(true).open(path).context(format!("opening {}", path.display()))
        };
        let mut command = Command::new(program);
        let (socket, theirs) = UnixStream::pair().context("a pair of sockets")?;
        command.args(args).current_dir(scratch.path()).stdin(Stdio::from(OwnedFd::from(theirs)));
        command.stdout(open(&stdout)?).stderr(open(&stderr)?);
        // The environment of the test run must not change the nodes.
        for (key, _) in std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("CREMA_")) {
            command.env_remove(key);
        }
        // A variable, because earlier releases would refuse the flag.
        command.env("RUST_BACKTRACE", "1").env("CREMA_EPHEMERAL", "true");
        // So all tests can run with several threads on a small machine, too.
        command.envs(std::env::var_os("CREMA_THREADS").map(|threads| ("CREMA_THREADS", threads)));
        command.envs(filter.map(|filter| ("CREMA_LOG", filter)));
        let child = command.spawn().context(format!("starting crema {}", args.join(" ")))?;
        Ok(Process {
            child,
            name: name.into(),
            stdout,
            stderr,
            scratch: scratch.clone(),
            signals: Vec::new(),
            _socket: socket,
        })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends `signal`, unless the process has ended.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        // The system does not reuse the process id until `try_wait` returns a status.
        if self.child.try_wait().context(&self.name)?.is_some() {
            return Ok(());
        }
        self.signals.retain(|earlier| *earlier != signal);
        self.signals.push(signal);
        kill_process(Pid::from_child(&self.child), signal).context(format!("signal to {}", self.name))
    }

    /// Kills the child process of a `crema start`, which is the node. Waits for the end of both.
    pub fn kill_node(&mut self, pid: u32) -> Result<ExitStatus> {
        let node = Pid::from_raw(pid as i32).ok_or_else(|| Failure::new("a process has the id 0"))?;
        self.signals.push(Signal::KILL);
        kill_process(node, Signal::KILL).context(format!("killing the node of {}", self.name))?;
        self.wait(Duration::from_secs(10))
    }

    /// Kills the process and waits for its end.
    pub fn kill(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.child.wait().context(format!("end of {}", self.name)).map(drop)
    }

    /// Waits for its end.
    pub fn wait(&mut self, within: Duration) -> Result<ExitStatus> {
        let name = self.name.clone();
        eventually(&format!("end of {name}"), within, || {
            self.child.try_wait().context(&name)?.ok_or_else(|| Failure::new("still running"))
        })
    }

    /// `None` if it runs.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context(&self.name)
    }

    /// Its standard output so far.
    pub fn stdout(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.stdout).unwrap_or_default()).into_owned()
    }

    /// Its standard error so far.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.stderr).unwrap_or_default()).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let end = match self.child.try_wait() {
            Ok(Some(status)) if self.signals.is_empty() => format!("ended by itself with {status}"),
            Ok(Some(status)) => format!("ended with {status}, after the test had sent {:?}", self.signals),
            _ => {
                let _ = self.kill();
                "ran until the test dropped it".to_owned()
            }
        };
        self.scratch.record_end(&format!("{} (process {}) {end}", self.name, self.pid()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::scratch::report;

    fn shell(name: &str, scratch: &Scratch, script: &str) -> Process {
        Process::spawn_program(Path::new("sh"), name, scratch, &["-c".into(), script.into()], None).unwrap()
    }

    /// As in `Cluster::ready`, the directory and the processes are dropped before the caller sees the failure.
    fn fail(path: &mut PathBuf) -> Result<()> {
        let scratch = Scratch::new()?;
        *path = scratch.path().to_owned();
        let _running = shell("running", &scratch, "read line");
        shell("killed", &scratch, "read line").kill()?;
        shell("broken", &scratch, "echo the cause >&2; exit 7").wait(Duration::from_secs(60))?;
        Err(Failure::new("not ready"))
    }

    #[test]
    fn a_failed_test_keeps_the_logs_and_the_exit_codes_of_its_processes() {
        let mut path = PathBuf::new();
        assert!(fail(&mut path).is_err());
        assert!(!path.exists(), "a test may expect a failure");

        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fail(&mut path).unwrap())).unwrap_err();
        let text = report(&path);
        std::fs::remove_dir_all(&path).expect("the directory is kept");
        let end_of = |name| text.lines().find_map(|line| line.strip_prefix(name)?.split_once(") ")).expect(&text).1;
        assert!(text.contains("broken.err, last lines ----\nthe cause\n"), "{text}");
        assert_eq!(end_of("broken"), "ended by itself with exit status: 7");
        assert!(end_of("killed").starts_with("ended with signal: 9 (SIGKILL), after the test had sent"), "{text}");
        assert_eq!(end_of("running"), "ran until the test dropped it");
    }
}
