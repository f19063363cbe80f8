//! The resident memory of the process. Each function returns `None` if the system does not report it.

/// With the code of the program.
pub(crate) fn bytes() -> Option<u64> {
    with_code().map(|(all, _)| all)
}

/// What the promise counts. The system shares the pages of the code, and can drop them.
pub(crate) fn anonymous() -> Option<u64> {
    with_code().map(|(all, code)| all.saturating_sub(code))
}

/// All resident bytes, and those of mapped files. Reading them does not wait for a disk.
fn with_code() -> Option<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let bytes = |pages: &str| Some(pages.parse::<u64>().ok()? * rustix::param::page_size() as u64);
    let mut fields = text.split_whitespace().skip(1).map(bytes);
    fields.next()?.zip(fields.next()?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn resident_memory_is_known_on_linux() {
        let (all, code) = super::with_code().expect("Linux reports it");
        assert!((1 << 20..all).contains(&code) && all < 1 << 40, "{code} of {all}");
    }
}
