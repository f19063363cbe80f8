//! A client that does little while the clock runs: it writes prepared bytes, and reads into memory that it has touched.

use crema_tests::process::resp::encode;
use crema_tests::process::{Context, Failure, Result};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The longest time without progress.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const LEAST_BUFFER: usize = 64 * 1024;
const MAX_BUFFER: usize = 4 << 30;

/// The buffer for replies, which all connections use in turn.
#[derive(Default)]
pub(super) struct Wire(Vec<u8>);

pub(super) struct Connection<'a> {
    stream: TcpStream,
    buffer: &'a mut Vec<u8>,
    filled: usize,
}

impl Wire {
    pub(super) fn connect(&mut self, addr: SocketAddr) -> Result<Connection<'_>> {
        let stream = TcpStream::connect(addr).context("connecting")?;
        stream.set_nodelay(true).context("TCP_NODELAY")?;
        stream.set_read_timeout(Some(TIMEOUT)).and(stream.set_write_timeout(Some(TIMEOUT))).context("a time limit")?;
        Ok(Connection { stream, buffer: &mut self.0, filled: 0 })
    }
}

impl Connection<'_> {
    /// Makes room for replies of so many bytes.
    pub(super) fn reserve(&mut self, bytes: usize) {
        // Zeros could leave the pages untouched.
        self.buffer.resize(self.buffer.len().max(bytes + LEAST_BUFFER), 1);
    }

    /// Sends the request, and reads so many replies. The first error among them is the failure.
    pub(super) fn exchange(&mut self, request: &[u8], replies: usize) -> Result<Duration> {
        let mut scan = Scan { at: 0, missing: replies, error: None };
        self.filled = 0;
        let start = Instant::now();
        // A server can refuse a request and close before it has read all. Its reply says more than our error.
        let sent = self.stream.write_all(request).context("sending");
        let received = self.receive(&mut scan);
        let time = start.elapsed();
        scan.error.map_or(sent.and(received), |text| Err(Failure::new(text))).map(|()| time)
    }

    fn receive(&mut self, scan: &mut Scan) -> Result<()> {
        while !scan.advance(&self.buffer[..self.filled])? {
            if self.filled >= MAX_BUFFER {
                return Err(Failure::new("the reply is too large"));
            }
            if self.filled == self.buffer.len() {
                self.reserve(2 * self.filled);
            }
            match self.stream.read(&mut self.buffer[self.filled..]).context("receiving")? {
                0 => return Err(Failure::new("the server closed the connection")),
                read => self.filled += read,
            }
        }
        Ok(())
    }

    /// Of the last exchange.
    pub(super) fn replies(&self) -> &[u8] {
        &self.buffer[..self.filled]
    }

    pub(super) fn call(&mut self, words: &[&[u8]]) -> Result<&[u8]> {
        self.exchange(&request(words), 1).context(words[0].escape_ascii())?;
        Ok(self.replies())
    }
}

pub(super) fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(words.iter().map(|word| word.len() + 64).sum());
    encode(words, &mut bytes);
    bytes
}

/// Finds the end of RESP2 replies. It skips the content of strings.
struct Scan {
    /// The start of the next element. It can be beyond the bytes that have arrived.
    at: usize,
    /// Replies and elements of arrays.
    missing: usize,
    error: Option<String>,
}

impl Scan {
    /// Takes all bytes so far, and returns whether they are complete.
    fn advance(&mut self, bytes: &[u8]) -> Result<bool> {
        while self.missing > 0 {
            let Some((line, _)) = bytes.get(self.at..).and_then(line) else { return Ok(false) };
            let length = |digits| number(digits).ok_or_else(|| Failure::new("a reply has a wrong length"));
            match line {
                [b'+' | b':', ..] | b"$-1" | b"*-1" => {}
                [b'$', digits @ ..] => self.at += length(digits)? + 2,
                [b'*', digits @ ..] => self.missing += length(digits)?,
                [b'-', text @ ..] => _ = self.error.get_or_insert_with(|| String::from_utf8_lossy(text).into_owned()),
                _ => return Err(Failure::new("a reply is not RESP2")),
            }
            self.at += line.len() + 2;
            self.missing -= 1;
        }
        Ok(self.at <= bytes.len())
    }
}

/// The first line, and the bytes after it.
pub(super) fn line(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|&byte| byte == b'\r')?;
    Some((&bytes[..end], bytes.get(end + 2..)?))
}

/// The first bulk string, and the bytes after it.
pub(super) fn bulk(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (head, rest) = line(bytes)?;
    let (content, rest) = rest.split_at_checked(number(head.strip_prefix(b"$")?)?)?;
    Some((content, rest.strip_prefix(b"\r\n")?))
}

fn number(digits: &[u8]) -> Option<usize> {
    let valid = (1..=10).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    valid.then(|| digits.iter().fold(0, |sum, digit| sum * 10 + usize::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_complete_only_with_their_last_byte() {
        let bytes = b"-ERR no\r\n:1\r\n*3\r\n$-1\r\n*1\r\n+OK\r\n$5\r\n\r\n-a\r\r\n";
        let mut scan = Scan { at: 0, missing: 3, error: None };
        for end in 0..=bytes.len() {
            assert_eq!(scan.advance(&bytes[..end]).unwrap(), end == bytes.len(), "{end} bytes");
        }
        assert_eq!(scan.error.as_deref(), Some("ERR no"));
    }

    #[test]
    fn an_invalid_reply_is_a_failure() {
        for bad in ["\r\n", "$x\r\n", "*\r\n", "$99999999999999999999999\r\n", "?\r\n"] {
            assert!(Scan { at: 0, missing: 1, error: None }.advance(bad.as_bytes()).is_err(), "{bad:?}");
        }
    }
}
