//! The data whose memory is measured.

use crate::load::key_name;

/// A row of the table.
pub(super) struct Case {
    pub name: &'static str,
    command: &'static str,
    /// The arguments for one element. Words in capitals are replaced.
    element: &'static str,
    per_key: u32,
}

const ALL: u32 = u32::MAX;
const PER_COMMAND: u32 = 10;

pub(super) const CASES: [Case; 8] = [
    Case { name: "Strings", command: "set", element: "VALUE", per_key: 1 },
    Case { name: "Strings with a lifetime", command: "set", element: "VALUE ex 3600", per_key: 1 },
    Case { name: "Hashes of 10", command: "hset", element: "FIELD TEXT", per_key: 10 },
    Case { name: "Lists of 10", command: "rpush", element: "TEXT", per_key: 10 },
    Case { name: "Sets of 10", command: "sadd", element: "TEXT", per_key: 10 },
    Case { name: "Sorted sets of 10", command: "zadd", element: "INDEX TEXT", per_key: 10 },
    Case { name: "One sorted set", command: "zadd", element: "INDEX TEXT", per_key: ALL },
    Case { name: "One list of integers", command: "rpush", element: "NUMBER", per_key: ALL },
];

impl Case {
    /// The commands that create so many elements.
    pub(super) fn commands(&self, elements: u32, value_bytes: u32) -> impl Iterator<Item = String> {
        let (form, step) =
            (self.element.replace("VALUE", &"v".repeat(value_bytes as usize)), self.per_key.min(PER_COMMAND));
        (0..elements).step_by(step as usize).map(move |first| {
            let own = Vec::from_iter((first..elements.min(first + step)).map(|i| element(&form, i % self.per_key)));
            format!("{} {} {}", self.command, key_name(first / self.per_key), own.join(" "))
        })
    }

    /// The first commands cause allocations that stay. These leave no key.
    pub(super) fn warm_up(&self) -> impl Iterator<Item = String> {
        self.commands(1_000, 1).chain((0..1_000).map(|key| format!("del {}", key_name(key))))
    }
}

fn element(form: &str, index: u32) -> String {
    // Distinct, and not in ascending order.
    let number = index.wrapping_mul(0x9E37_79B1) & (u32::MAX >> 1);
    let word = |word| match word {
        "INDEX" => index.to_string(),
        "FIELD" => format!("field:{index}"),
        "NUMBER" => number.to_string(),
        "TEXT" => format!("value:{number:010}"),
        other => str::to_owned(other),
    };
    Vec::from_iter(form.split(' ').map(word)).join(" ")
}
