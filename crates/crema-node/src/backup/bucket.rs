//! Backups in a bucket of S3. An object appears only when its upload is complete. No task may use or drop these types,
//! because they have a runtime of their own.

mod errors;
#[cfg(test)]
mod tests;
mod variables;

use super::store::{Store, Upload};
use crate::memory::worker;
use bytes::Bytes;
use crema_shard::memory::Cost;
use errors::explain;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayloadMut};
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;

/// The least that S3 allows. One part is in memory at a time.
const PART_BYTES: usize = 5 << 20;
/// The most that S3 allows.
const MAX_PARTS: usize = 10_000;
/// The expected bytes fill at most so many, because a file can be larger than its keys in memory.
const EXPECTED_PARTS: u64 = 2_500;
/// Of one listing. Each has up to 1,000 names.
const MAX_PAGES: usize = 1_000;
const ABORT_TIME: Duration = Duration::from_secs(5);

/// The objects below a prefix.
#[derive(Clone)]
pub(crate) struct Bucket {
    s3: AmazonS3,
    prefix: Path,
    runtime: Arc<Runtime>,
}

impl Bucket {
    /// Takes `BUCKET/PREFIX`. All else comes from the variables `AWS_…`.
    pub(crate) fn open(place: &str) -> io::Result<Bucket> {
        Bucket::with(place, &variables::of_process(), variables::RETRIES)
    }

    fn with(place: &str, variables: &variables::Variables, retries: usize) -> io::Result<Bucket> {
        let (name, prefix) = place.split_once('/').unwrap_or((place, ""));
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
            return Err(io::Error::other("write s3://BUCKET/PATH, and name another server in AWS_ENDPOINT_URL"));
        }
        let (s3, prefix) =
            (variables::client(name, variables, retries)?, Path::parse(prefix).map_err(io::Error::other)?);
        let runtime = Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        Ok(Bucket { s3, prefix, runtime })
    }

    /// Takes `BUCKET/PREFIX/NAME`, and also returns the name.
    pub(crate) fn of_object(place: &str) -> io::Result<(Bucket, &str)> {
        let parts = place.rsplit_once('/').filter(|(_, name)| !name.is_empty());
        let (prefix, name) = parts.ok_or_else(|| io::Error::other("name an object: s3://BUCKET/PATH/NAME.rdb"))?;
        Ok((Bucket::open(prefix)?, name))
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(io::Error::other)
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(explain)
    }
}

impl Store for Bucket {
    /// The server selects the names, because the library fails on keys such as `PATH//notes.txt`.
    fn list(&self, start: &str) -> io::Result<Vec<(String, u64)>> {
        let (start, mut files, mut page_token) = (self.path(start)?, Vec::new(), None);
        let describe = |object: &ObjectMeta| {
            Some((object.location.filename()?.to_owned(), object.last_modified.timestamp_millis() as u64))
        };
        for _ in 0..MAX_PAGES {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
            let page = self.wait(self.s3.list_paginated(Some(start.as_ref()), options))?;
            files.extend(page.result.objects.iter().filter_map(describe));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(files);
            }
        }
        Err(io::Error::other(format!("too many names begin with {start}: delete objects, or choose another path")))
    }

    fn create(&self, _: &str, expected: &str, expected_bytes: u64) -> io::Result<Box<dyn Upload>> {
        Ok(Box::new(NewObject::new(self.clone(), expected, part_bytes(expected_bytes))))
    }

    fn read(&self, name: &str) -> io::Result<Box<dyn Read>> {
        let object = self.wait(self.s3.head(&self.path(name)?))?;
        Ok(Box::new(Download { bucket: self.clone(), object, fetched: 0, part: Bytes::new() }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.wait(self.s3.delete(&self.path(name)?))
    }
}

/// Some servers, such as R2, refuse an upload whose parts differ in size.
fn part_bytes(expected_bytes: u64) -> usize {
    usize::try_from(expected_bytes.div_ceil(EXPECTED_PARTS)).unwrap_or(usize::MAX).max(PART_BYTES)
}

struct NewObject {
    bucket: Bucket,
    expected: String,
    part: PutPayloadMut,
    /// Of each part except the last.
    part_bytes: usize,
    sent_parts: usize,
    /// An object that fits one part needs none.
    multipart: Option<Box<dyn MultipartUpload>>,
}

impl NewObject {
    fn new(bucket: Bucket, expected: &str, part_bytes: usize) -> NewObject {
        let (expected, part) = (expected.to_owned(), PutPayloadMut::new());
        NewObject { bucket, expected, part, part_bytes, sent_parts: 0, multipart: None }
    }

    fn room(&self) -> usize {
        self.part_bytes - self.part.content_length()
    }

    /// A further part follows.
    fn send_part(&mut self) -> io::Result<()> {
        if self.sent_parts + 1 == MAX_PARTS {
            return Err(io::Error::other(
                "the file is far larger than expected, and needs too many parts: repeat the backup at a node with replicas",
            ));
        }
        let (bucket, part) = (&self.bucket, std::mem::take(&mut self.part).freeze());
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => none.insert(bucket.wait(bucket.s3.put_multipart(&bucket.path(&self.expected)?))?),
        };
        self.sent_parts += 1;
        bucket.wait(multipart.put_part(part))
    }
}

impl Write for NewObject {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.room() == 0 {
            self.send_part()?;
        }
        if self.part.is_empty() {
            // Eviction makes room for the part. Its bytes then count as resident.
            drop(worker::reserve(Cost::of_value(self.room() as u64)));
        }
        let len = bytes.len().min(self.room());
        self.part.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for NewObject {
    fn publish(&mut self, name: &str) -> io::Result<()> {
        let (bucket, last) = (&self.bucket, std::mem::take(&mut self.part).freeze());
        let Some(multipart) = &mut self.multipart else {
            return bucket.wait(bucket.s3.put(&bucket.path(name)?, last)).map(drop);
        };
        bucket.wait(multipart.put_part(last))?;
        bucket.wait(multipart.complete())?;
        self.multipart = None;
        if name == self.expected {
            return Ok(());
        }
        // S3 itself copies only up to 5 GB.
        let mut copy = NewObject::new(bucket.clone(), name, self.part_bytes);
        io::copy(&mut bucket.read(&self.expected)?, &mut copy)?;
        copy.publish(name).and_then(|()| bucket.remove(&self.expected))
    }
}

impl Drop for NewObject {
    fn drop(&mut self) {
        if let Some(multipart) = &mut self.multipart {
            // Otherwise its parts stay, hidden, until a lifecycle rule of the bucket removes them.
            let _ = self.bucket.runtime.block_on(async { tokio::time::timeout(ABORT_TIME, multipart.abort()).await });
        }
    }
}

/// Each part is a request with its own timeout and retries.
struct Download {
    bucket: Bucket,
    object: ObjectMeta,
    fetched: u64,
    part: Bytes,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Download { bucket, object, fetched, part } = self;
        if part.is_empty() && *fetched < object.size {
            let range = Some((*fetched..object.size.min(*fetched + PART_BYTES as u64)).into());
            let options = GetOptions { range, if_match: object.e_tag.clone(), ..GetOptions::default() };
            *part = bucket.wait(async { bucket.s3.get_opts(&object.location, options).await?.bytes().await })?;
            *fetched += part.len() as u64;
        }
        (&part.split_to(buffer.len().min(part.len()))[..]).read(buffer)
    }
}
