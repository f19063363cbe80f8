//! How the client of a search speaks.

use crate::version::{SEARCH_VERSION, SELECTION_VERSION};
use serde::{Deserialize, Serialize};

/// The protocol of a client, and how it writes parameters. The last two need cluster version 18.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Style {
    /// Its parameters are literal.
    Resp2,
    /// The same in RESP3.
    Resp3,
    /// A backslash in its parameters escapes the next character, as in Redis.
    EscapedResp2,
    /// The same in RESP3.
    EscapedResp3,
}

impl Style {
    pub(crate) fn new(is_resp3: bool, escapes_parameters: bool) -> Style {
        match escapes_parameters {
            true => [Style::EscapedResp2, Style::EscapedResp3][usize::from(is_resp3)],
            false => [Style::Resp2, Style::Resp3][usize::from(is_resp3)],
        }
    }

    pub(crate) fn is_resp3(self) -> bool {
        matches!(self, Style::Resp3 | Style::EscapedResp3)
    }

    /// Whether a backslash in a word or tag of `PARAMS` escapes the next character, as in Redis.
    pub(crate) fn escapes_parameters(self) -> bool {
        matches!(self, Style::EscapedResp2 | Style::EscapedResp3)
    }

    pub(super) fn needs_version(self) -> u32 {
        if self.escapes_parameters() { SELECTION_VERSION } else { SEARCH_VERSION }
    }
}
