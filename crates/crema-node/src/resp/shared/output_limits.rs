//! The setting `client-output-buffer-limit`. Only the hard limit of subscribers has an effect: other clients get
//! further replies only when they read, and replicas are no clients.

use crate::byte_size::ByteSize;
use crema_shard::memory::plan::UNREAD_BYTES;
use std::fmt;

const CLASSES: [&str; 3] = ["normal", "slave", "pubsub"];

/// For each class: the hard limit, the soft limit, and its seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutputLimits([[u64; 3]; 3]);

impl Default for OutputLimits {
    fn default() -> Self {
        OutputLimits([[0; 3], [0; 3], [UNREAD_BYTES, 0, 0]])
    }
}

impl OutputLimits {
    /// Changes the classes that the text names. The errors have the words of Redis.
    pub(crate) fn with(mut self, text: &str) -> Result<OutputLimits, &'static str> {
        let text = text.to_ascii_lowercase().replace("replica", "slave");
        for words in Vec::from_iter(text.split_whitespace()).chunks(4) {
            let &[class, hard, soft, seconds] = words else {
                return Err("Wrong number of arguments in buffer limit configuration.");
            };
            let class = CLASSES.iter().position(|known| *known == class);
            let class = class.ok_or("Invalid client class specified in buffer limit configuration.")?;
            let (Ok(ByteSize(hard)), Ok(ByteSize(soft)), Ok(seconds)) = (hard.parse(), soft.parse(), seconds.parse())
            else {
                return Err("Error in hard, soft or soft_seconds setting in buffer limit configuration.");
            };
            self.0[class] = [hard, soft, seconds];
        }
        Ok(self)
    }

    /// Most bytes of the messages that wait for one subscriber.
    pub(crate) fn unread_bytes(self) -> u64 {
        let [_, _, [hard, ..]] = self.0;
        if hard == 0 { u64::MAX } else { hard }
    }
}

impl fmt::Display for OutputLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let classes =
            CLASSES.iter().zip(self.0).map(|(class, [hard, soft, seconds])| format!("{class} {hard} {soft} {seconds}"));
        f.write_str(&Vec::from_iter(classes).join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_changes_only_its_classes() {
        let limits = OutputLimits::default().with("PUBSUB 1mb 2kb 60").unwrap().with(" replica 3 4 5 ").unwrap();
        assert_eq!(limits.to_string(), "normal 0 0 0 slave 3 4 5 pubsub 1048576 2048 60");
        assert_eq!([limits, limits.with("pubsub 0 0 0").unwrap()].map(OutputLimits::unread_bytes), [1 << 20, u64::MAX]);
        for wrong in ["pubsub 1", "master 0 0 0", "normal x 0 0", "normal 0 0 -1"] {
            assert!(limits.with(wrong).is_err(), "{wrong}");
        }
    }
}
