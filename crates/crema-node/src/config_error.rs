//! The error for a wrong setting.

/// One sentence for the operator. The process exits with code 2.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

pub(crate) fn bad<T>(sentence: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError(sentence.into()))
}

impl From<String> for ConfigError {
    fn from(sentence: String) -> ConfigError {
        ConfigError(sentence)
    }
}
