//! The bucket `backups` of a SeaweedFS on loopback, behind a proxy that breaks connections.

use super::ports::{self, Block, Use};
use super::{Context, Failure, Process, Result, Scratch, binary, eventually, http};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

/// Why [`Bucket::start`] has found nothing.
pub const NO_SEAWEEDFS: &str = "there is no weed in the PATH or in target/seaweedfs/bin";
/// The right secret key.
pub const SECRET: &str = "secret-of-the-test";

#[derive(Default)]
struct Faults {
    /// Bytes until the next break, and from there to the one after it.
    left: AtomicI64,
    period: AtomicI64,
    breaks: AtomicI64,
    has_ended: AtomicBool,
}

/// Dropping it ends the server.
pub struct Bucket {
    _server: Process,
    scratch: Scratch,
    block: Block,
    faults: Arc<Faults>,
}

impl Bucket {
    /// `None` if SeaweedFS is not installed.
    pub fn start() -> Result<Option<Bucket>> {
        let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/seaweedfs/bin/weed");
        let runs = |program: &&Path| Command::new(program).arg("version").output().is_ok();
        let Some(program) = [&installed, Path::new("weed")].into_iter().find(runs) else { return Ok(None) };
        let (scratch, block) = (Scratch::new()?, ports::reserve()?);
        let users = serde_json::json!({ "identities": [
            { "name": "crema", "credentials": [{ "accessKey": "crema", "secretKey": SECRET }], "actions": ["Admin"] },
            { "name": "anonymous", "actions": ["Admin"] },
        ]});
        std::fs::write(scratch.path().join("users.json"), users.to_string()).context("writing the users")?;
        let mut line =
            "server -dir=. -ip=127.0.0.1 -s3 -s3.config=users.json -s3.port.iceberg=0 -master.telemetry=false \
            -master.volumeSizeLimitMB=200 -volume.max=20 -filer.localSocket=filer.sock -s3.localSocket=s3.sock"
                .to_owned();
        for (part, node) in ["s3", "master", "volume", "filer"].into_iter().zip(1..) {
            line += &format!(
                " -{part}.port={} -{part}.port.grpc={}",
                block.port(node, Use::Http),
                block.port(node, Use::Raft)
            );
        }
        let args = Vec::from_iter(line.split(' ').map(str::to_owned));
        let (_server, s3) =
            (Process::spawn_program(program, "seaweedfs", &scratch, &args, None)?, block.addr(1, Use::Http));
        let listener = TcpListener::bind(block.addr(1, Use::Redis)).context("starting the proxy")?;
        let bucket = Bucket { _server, scratch, block, faults: Arc::default() };
        bucket.heal();
        let faults = bucket.faults.clone();
        std::thread::spawn(move || proxy(&listener, s3, &faults));
        eventually("the bucket", Duration::from_secs(120), || bucket.put("", ""))?;
        Ok(Some(bucket))
    }

    /// Writes an object. The empty name creates the bucket.
    pub fn put(&self, name: &str, content: &str) -> Result<()> {
        let (mut server, mut answer) =
            (TcpStream::connect(self.block.addr(1, Use::Http)).context("connecting")?, String::new());
        server.set_read_timeout(Some(Duration::from_secs(60))).context("setting a time limit")?;
        let request = format!("PUT /backups/{name} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{content}", content.len());
        server.write_all(request.as_bytes()).and_then(|()| server.read_to_string(&mut answer)).context("PUT")?;
        if answer.split(' ').nth(1) == Some("200") { Ok(()) } else { Err(Failure::new(answer)) }
    }

    /// Of all objects.
    pub fn names(&self) -> Result<Vec<String>> {
        let (_, page) = http::get(self.block.addr(1, Use::Http), "/backups?list-type=2")?;
        Ok(page.split("<Key>").skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned())).collect())
    }

    /// A `crema` that knows only this bucket, and no certificate authority. With credentials, it asks no metadata service.
    pub fn program(&self, secret: &str) -> Result<PathBuf> {
        let (path, crema) = (self.scratch.path().join(format!("crema-{secret}")), binary::crema()?.display());
        let script = format!(
            "#!/bin/sh\nexec env -i CREMA_EPHEMERAL=true AWS_ACCESS_KEY_ID=crema AWS_SECRET_ACCESS_KEY={secret} \
             SSL_CERT_FILE=/dev/null AWS_ENDPOINT_URL=http://{} '{crema}' \"$@\"\n",
            self.block.addr(1, Use::Redis)
        );
        // A file that this process has open for writing can be busy in the child of another thread.
        let written =
            Command::new("sh").args(["-c", r#"printf %s "$1" >"$0" && chmod +x "$0""#]).arg(&path).arg(script).status();
        written.context("writing a script").map(|_| path)
    }

    /// Breaks a connection after the `first` bytes in any direction, and again after each `period`.
    pub fn break_after(&self, first: i64, period: i64) {
        self.faults.period.store(period, SeqCst);
        self.faults.left.store(first, SeqCst);
    }

    /// Returns the number of breaks since the last call.
    pub fn heal(&self) -> i64 {
        self.break_after(i64::MAX, i64::MAX);
        self.faults.breaks.swap(0, SeqCst)
    }

    /// Whether a connection has broken since [`Bucket::heal`].
    pub fn has_broken(&self) -> bool {
        self.faults.breaks.load(SeqCst) > 0
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.faults.has_ended.store(true, SeqCst);
        // Wakes the proxy.
        let _ = TcpStream::connect(self.block.addr(1, Use::Redis));
    }
}

fn proxy(listener: &TcpListener, s3: SocketAddr, faults: &Arc<Faults>) {
    for client in listener.incoming().flatten().take_while(|_| !faults.has_ended.load(SeqCst)) {
        let (Ok(server), faults) = (TcpStream::connect(s3), faults.clone()) else { continue };
        std::thread::spawn(move || {
            std::thread::scope(|scope| {
                scope.spawn(|| relay(&client, &server, &faults));
                relay(&server, &client, &faults);
            });
        });
    }
}

fn relay(mut from: &TcpStream, mut to: &TcpStream, faults: &Faults) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        if faults.left.fetch_sub(len as i64, SeqCst) < len as i64 {
            faults.left.store(faults.period.load(SeqCst), SeqCst);
            faults.breaks.fetch_add(1, SeqCst);
            break;
        }
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    [from, to].iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
}
