//! The parameters of a request.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::str::FromStr;

/// An empty parameter is the same as none, because forms send all their fields.
pub(super) struct Query(BTreeMap<String, String>);

impl Query {
    pub(super) fn of(text: &str) -> Query {
        let decode =
            |text: &str| percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
        let pairs = text.split('&').filter_map(|pair| pair.split_once('=')).filter(|(_, value)| !value.is_empty());
        Query(pairs.map(|(name, value)| (name.to_owned(), decode(value))).collect())
    }

    /// `\xNN` is one byte.
    pub(super) fn bytes(&self, name: &str) -> Vec<u8> {
        self.0.get(name).map(|text| crate::key_text::bytes_of(text)).unwrap_or_default()
    }

    pub(super) fn get<T: FromStr<Err: std::fmt::Display>>(&self, name: &str) -> io::Result<Option<T>> {
        let wrong = |why| io::Error::new(ErrorKind::InvalidInput, format!("{name} is not valid: {why}"));
        self.0.get(name).map(|text| text.trim().parse().map_err(wrong)).transpose()
    }
}
