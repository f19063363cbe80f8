//! A small blocking Redis client, for the server that is the source and for the cluster.

use super::input::{Input, invalid, length, shown};
use crate::net::CONNECT_TIMEOUT;
use bytes::BytesMut;
use crema_core::limits::{MAX_ARGUMENTS, MAX_REPLY_BYTES};
use crema_core::resp::encode;
use crema_core::syntax::parse_i64;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::io::{self, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

/// For a read or a write that makes no progress. It equals `repl-timeout` of Redis.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// A server gets one more second for so many bytes of commands.
const BYTES_PER_SECOND: usize = 1 << 20;
const BUFFER_BYTES: usize = 64 * 1024;
const MAX_DEPTH: usize = 16;

/// The next cursor unless it is 0, and the keys.
type Page = (Option<Vec<u8>>, Vec<Vec<u8>>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Nil,
    Int(i64),
    /// A simple or a bulk string.
    Text(Vec<u8>),
    Error(String),
    Array(Vec<Value>),
}

impl Value {
    /// Turns an error reply into an error.
    pub(crate) fn checked(self) -> io::Result<Value> {
        if let Value::Error(text) = self { Err(io::Error::new(io::ErrorKind::Unsupported, text)) } else { Ok(self) }
    }

    pub(crate) fn text(self) -> io::Result<Vec<u8>> {
        if let Value::Text(text) = self.checked()? { Ok(text) } else { Err(invalid("a reply is no string")) }
    }

    pub(crate) fn array(self) -> io::Result<Vec<Value>> {
        if let Value::Array(values) = self.checked()? { Ok(values) } else { Err(invalid("a reply is no array")) }
    }

    /// For the reply of SCAN.
    pub(crate) fn page(self) -> io::Result<Page> {
        let [cursor, keys] = self.array()?.try_into().map_err(|_| invalid("a reply is no page of SCAN"))?;
        let keys = keys.array()?.into_iter().map(Value::text).collect::<io::Result<_>>()?;
        Ok((Some(cursor.text()?).filter(|cursor| cursor != b"0"), keys))
    }
}

/// The value of a line of INFO.
pub(crate) fn field<'a>(info: &'a [u8], name: &str) -> Option<&'a str> {
    let mut lines = info.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok());
    lines.find_map(|line| line.trim_end().strip_prefix(name)?.strip_prefix(':'))
}

/// Of `HOST:PORT`.
pub(crate) fn host_of(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']'])
}

/// Encoded commands.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    pub(crate) bytes: BytesMut,
    pub(crate) len: usize,
}

impl Pipeline {
    pub(crate) fn of(words: &[&[u8]]) -> Pipeline {
        let mut pipeline = Pipeline::default();
        pipeline.push(words);
        pipeline
    }

    pub(crate) fn push(&mut self, words: &[impl AsRef<[u8]>]) {
        self.bytes.reserve(words.iter().map(|word| word.as_ref().len() + 16).sum());
        encode::array(&mut self.bytes, words.len());
        words.iter().for_each(|word| encode::bulk(&mut self.bytes, word.as_ref()));
        self.len += 1;
    }

    pub(crate) fn select(&mut self, db: impl ToString) {
        self.push(&["SELECT", &db.to_string()]);
    }
}

pub(crate) trait Socket: Read + Write + Send {}

impl<T: Read + Write + Send> Socket for T {}

/// Repeats interrupted calls. On a socket with a timeout, even Ctrl-Z and `fg` interrupt one.
struct Resuming(TcpStream);

impl Resuming {
    fn repeat(&mut self, mut call: impl FnMut(&mut TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        loop {
            match call(&mut self.0) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

impl Read for Resuming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.repeat(|tcp| tcp.read(buffer))
    }
}

impl Write for Resuming {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.repeat(|tcp| tcp.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub(crate) struct Client {
    pub(crate) input: Input<BufReader<Box<dyn Socket>>>,
    /// The same socket, for its options.
    tcp: Option<TcpStream>,
}

impl Client {
    /// `addr` is `HOST:PORT`. TLS needs the name of the server.
    pub(crate) fn connect(addr: &str, tls: Option<(&Arc<ClientConfig>, &str)>) -> io::Result<Client> {
        let mut attempt = Err(io::Error::other("the name has no address"));
        for target in addr.to_socket_addrs()? {
            attempt = attempt.or_else(|_| TcpStream::connect_timeout(&target, CONNECT_TIMEOUT));
        }
        let tcp = attempt?;
        tcp.set_nodelay(true)?;
        tcp.set_write_timeout(Some(TIMEOUT))?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        let socket: Box<dyn Socket> = match tls {
            None => Box::new(Resuming(tcp.try_clone()?)),
            Some((config, host)) => {
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                let session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
                Box::new(StreamOwned::new(session, Resuming(tcp.try_clone()?)))
            }
        };
        Ok(Client { tcp: Some(tcp), ..Client::over(socket) })
    }

    /// For a thread outside of the socket's runtime.
    pub(crate) fn over_task(socket: Box<dyn crate::net::tls::Stream>, runtime: tokio::runtime::Handle) -> Client {
        Client::over(Box::new(super::blocking::Blocking { socket, runtime }))
    }

    /// The socket has its own timeouts.
    pub(crate) fn over(socket: Box<dyn Socket>) -> Client {
        Client { input: Input::new(BufReader::with_capacity(BUFFER_BYTES, socket)), tcp: None }
    }

    /// Servers before Redis 6 know no users.
    pub(crate) fn log_in(&mut self, user: Option<&[u8]>, password: &[u8]) -> io::Result<()> {
        let words = Vec::from_iter([Some(&b"AUTH"[..]), user, Some(password)].into_iter().flatten());
        self.call(&words)?.checked().map(drop)
    }

    pub(crate) fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.tcp.as_ref().map_or(Ok(()), |tcp| tcp.set_read_timeout(Some(timeout)))
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let socket = self.input.source.get_mut();
        socket.write_all(bytes).and_then(|()| socket.flush()).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                io::Error::new(io::ErrorKind::TimedOut, "it reads nothing, or does not speak TLS")
            }
            _ => error,
        })
    }

    pub(crate) fn call(&mut self, words: &[&[u8]]) -> io::Result<Value> {
        self.write(&Pipeline::of(words).bytes)?;
        self.reply()
    }

    /// The replies of all commands.
    pub(crate) fn run(&mut self, pipelines: &[&Pipeline]) -> io::Result<Vec<Value>> {
        let bytes: usize = pipelines.iter().map(|pipeline| pipeline.bytes.len()).sum();
        self.set_read_timeout(TIMEOUT + Duration::from_secs((bytes / BYTES_PER_SECOND) as u64))?;
        pipelines.iter().try_for_each(|pipeline| self.write(&pipeline.bytes))?;
        (0..pipelines.iter().map(|pipeline| pipeline.len).sum()).map(|_| self.reply()).collect()
    }

    pub(crate) fn reply(&mut self) -> io::Result<Value> {
        reply(&mut self.input, 0).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the connection was closed"),
            io::ErrorKind::WouldBlock => io::Error::new(io::ErrorKind::TimedOut, "no reply has come in time"),
            _ => error,
        })
    }
}

/// Reads RESP2.
pub(crate) fn reply(input: &mut Input<impl io::BufRead>, depth: usize) -> io::Result<Value> {
    let mut line = input.line()?;
    // Redis sends empty lines to a replica while it prepares its data.
    while line.is_empty() {
        line = input.line()?;
    }
    Ok(match &line[..] {
        b"$-1" | b"*-1" => Value::Nil,
        [b'+', text @ ..] => Value::Text(text.to_vec()),
        [b'-', text @ ..] => Value::Error(crate::net::text_file::plain(&String::from_utf8_lossy(text))),
        [b':', digits @ ..] => Value::Int(parse_i64(digits).ok_or_else(|| invalid("a number is damaged"))?),
        [b'$', len @ ..] => Value::Text(input.bulk(length(len, MAX_REPLY_BYTES)?)?),
        [b'*', count @ ..] if depth < MAX_DEPTH => {
            let values = (0..length(count, MAX_ARGUMENTS)?).map(|_| reply(input, depth + 1));
            Value::Array(values.collect::<io::Result<_>>()?)
        }
        other => return Err(invalid(format!("{} is no reply of Redis", shown(other)))),
    })
}
