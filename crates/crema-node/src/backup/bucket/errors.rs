//! Turns an error of the S3 library into its cause, and what to do.

use crate::net::text_file::plain;
use std::error::Error;
use std::io;

const MAX_CAUSE_CHARS: usize = 400;
const CREDENTIALS: &str = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their rights";
const OTHERWISE: &str = "check the bucket, AWS_REGION and AWS_ENDPOINT_URL";

/// The first row whose text is in the error counts.
const ADVICE: [(&str, &str); 13] = [
    ("NoSuchBucket", "create the bucket, or correct its name"),
    ("UnknownIssuer", "the certificate authority is unknown, so name its file in AWS_CA_BUNDLE"),
    ("invalid peer certificate", "check the certificate of the server, AWS_ENDPOINT_URL and AWS_CA_BUNDLE"),
    ("No CA certificates", "install the certificate authorities of the system, or set AWS_CA_BUNDLE"),
    ("InvalidObjectState", "the object is archived, so restore it in the bucket first"),
    ("RequestTimeTooSkewed", "correct the clock of this machine"),
    ("ExpiredToken", "renew AWS_SESSION_TOKEN"),
    ("invalid path", "remove or rename this object"),
    ("401 Unauthorized", CREDENTIALS),
    ("403 Forbidden", CREDENTIALS),
    ("Missing AccessKeyId", CREDENTIALS),
    ("Missing SecretAccessKey", CREDENTIALS),
    ("/latest/api/token", CREDENTIALS),
];

pub(super) fn explain(error: object_store::Error) -> io::Error {
    // Only the innermost error says why a connection has failed.
    let chain = std::iter::successors(error.source(), |cause| (*cause).source());
    let (text, inner) = (error.to_string(), chain.last().map(ToString::to_string).unwrap_or_default());
    let code = element(&inner, "Code");
    if matches!(error, object_store::Error::NotFound { .. }) && code.is_none_or(|code| code == "NoSuchKey") {
        return io::Error::new(io::ErrorKind::NotFound, "there is no such object");
    }
    let advice = ADVICE.iter().find(|(part, _)| text.contains(part) || inner.contains(part));
    let server = text.split(' ').find(|word| word.starts_with("http://") || word.starts_with("https://"));
    let server = server.and_then(|url| reqwest::Url::parse(url).ok()).map(|url| url.origin().ascii_serialization());
    let own_words =
        if server.is_some() || matches!(error, object_store::Error::Generic { .. }) { &inner } else { &text };
    let before_markup =
        own_words.split('<').next().unwrap_or_default().replace("Server returned non-2xx status code: ", "");
    let parts = [server.as_deref(), Some(before_markup.as_str()), code, element(&inner, "Message")];
    let parts = parts.into_iter().flatten().map(|part| part.trim().trim_end_matches([':', '.']));
    let cause = unescape(&Vec::from_iter(parts.filter(|part| !part.is_empty())).join(": ")).replace('\n', " ");
    let cause = String::from_iter(plain(&cause).chars().take(MAX_CAUSE_CHARS));
    io::Error::other(format!("{cause}; {}", advice.map_or(OTHERWISE, |(_, advice)| *advice)))
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split_once(&format!("<{name}>"))?.1.split('<').next()
}

fn unescape(text: &str) -> String {
    let entities = [("&quot;", "\""), ("&#34;", "\""), ("&apos;", "'"), ("&#39;", "'"), ("&amp;", "&")];
    entities.iter().fold(text.to_owned(), |text, (entity, sign)| text.replace(entity, sign))
}
