//! Unpacks a gzipped file. Such a file has one or more *members*, and zeros can follow the last one.

use crate::import::input::{Input, invalid};
use flate2::bufread::GzDecoder;
use std::io::{self, BufRead, Read};

/// The first bytes of a member.
pub(super) const MAGIC: &[u8] = &[0x1f, 0x8b];

pub(super) struct Unpacker<R> {
    /// `None` after the last one.
    member: Option<GzDecoder<R>>,
}

impl<R: BufRead> Unpacker<R> {
    pub(super) fn new(file: R) -> Unpacker<R> {
        Unpacker { member: Some(GzDecoder::new(file)) }
    }
}

impl<R: BufRead> Read for Unpacker<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = self.member.as_mut().map_or(Ok(0), |member| member.read(buffer))?;
            let Some(ended) = self.member.take_if(|_| len == 0 && !buffer.is_empty()) else { return Ok(len) };
            let mut rest = Input::new(ended.into_inner());
            rest.skip_zeros()?;
            let has_more = rest.peek()?.is_some();
            // The zeros can be in the place of a whole member.
            if has_more && rest.offset > 0 {
                return Err(invalid("the gzipped data has a gap of zeros. Copy the file again"));
            }
            self.member = has_more.then(|| GzDecoder::new(rest.source));
        }
    }
}
