//! Reads the fields of a certificate that rustls does not return or does not check. See RFC 5280, section 4.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, BERReader, Tag};

// Identifiers as DER has them, because yasna cannot read each valid one.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const CLIENT_AUTHENTICATION: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
/// The library checks keys of 2048 to 8192 bits.
const RSA_MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;
const NETSCAPE_TYPE: &[u8] = &[0x60, 0x86, 0x48, 1, 0x86, 0xf8, 0x42, 1, 1];
/// The tag of such a name.
const DNS_NAME: u8 = 0x82;

/// Unix times in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Validity {
    pub from: u64,
    pub until: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Certificate {
    pub der: Vec<u8>,
    pub is_version_1: bool,
    pub issuer: Vec<u8>,
    pub validity: Validity,
    pub subject: Vec<u8>,
    /// Of its basic constraints, like the next one.
    pub is_authority: Option<bool>,
    pub most_intermediates: Option<u64>,
    /// The first bytes of these two lists of bits.
    pub key_usage: Option<u8>,
    pub netscape_type: Option<u8>,
    /// Its extended key usage lacks client authentication.
    pub excludes_clients: bool,
    pub has_unknown_critical_extension: bool,
    pub constrains_names: bool,
    pub has_critical_policy: bool,
    /// Whether the library knows the algorithm of its signature, and the kind and size of its key.
    pub has_usual_algorithm: bool,
    pub has_usual_key: bool,
    has_dns_name: bool,
    own_key_id: Option<Vec<u8>>,
    issuer_key_id: Option<Vec<u8>>,
}

/// Skips what it cannot read, because rustls decides whether a certificate can be used.
pub(crate) fn read_all(pem: &[u8]) -> impl Iterator<Item = Certificate> {
    CertificateDer::pem_slice_iter(pem).filter_map(|der| read(&der.ok()?).ok())
}

pub(crate) fn read(der: &[u8]) -> ASN1Result<Certificate> {
    let signed = yasna::parse_der(der, elements)?.into_iter().next().unwrap_or_default();
    yasna::parse_der(&signed, |reader| {
        reader.read_sequence(|fields| {
            let version = fields.read_optional(|field| field.read_tagged(Tag::context(0), |inner| inner.read_u8()))?;
            let (_serial, algorithm) = (fields.next().read_der()?, fields.next().read_der()?);
            let issuer = fields.next().read_der()?;
            let validity = fields
                .next()
                .read_sequence(|times| Ok(Validity { from: time(times.next())?, until: time(times.next())? }))?;
            let (subject, is_version_1) = (fields.next().read_der()?, version.unwrap_or(0) == 0);
            let mut certificate =
                Certificate { der: der.into(), is_version_1, issuer, validity, subject, ..Certificate::default() };
            let mut key = yasna::parse_der(&fields.next().read_der()?, elements)?.into_iter();
            let (key_algorithm, key) = (key.next().unwrap_or_default(), key.next().unwrap_or_default());
            let known = || crema_gossip::secure::provider().signature_verification_algorithms.all.iter();
            certificate.has_usual_algorithm = known().any(|it| algorithm.ends_with(&it.signature_alg_id()));
            certificate.has_usual_key = known().any(|it| key_algorithm.ends_with(&it.public_key_alg_id()))
                && rsa_modulus_bytes(&key).is_none_or(|len| RSA_MODULUS_BYTES.contains(&len));
            while let Some(field) = fields.read_optional(|field| field.read_der())? {
                let extensions = yasna::parse_der(&field, |field| field.read_tagged(Tag::context(3), elements));
                extensions.iter().flatten().try_for_each(|extension| certificate.add(extension))?;
            }
            Ok(certificate)
        })
    })
}

/// `None` for another kind of key.
fn rsa_modulus_bytes(key: &[u8]) -> Option<usize> {
    let (key, _) = yasna::parse_der(key, |it| it.read_bitvec_bytes()).ok()?;
    let [modulus, _exponent] = &yasna::parse_der(&key, elements).ok()?[..] else { return None };
    let (modulus, _) = yasna::parse_der(modulus, |it| it.read_bigint_bytes()).ok()?;
    Some(modulus.iter().skip_while(|byte| **byte == 0).count())
}

impl Certificate {
    fn add(&mut self, extension: &[u8]) -> ASN1Result<()> {
        let (id, is_critical, value) = yasna::parse_ber(extension, |reader| {
            reader.read_sequence(|parts| {
                Ok((identifier(parts.next())?, parts.read_optional(|it| it.read_bool())?, parts.next().read_bytes()?))
            })
        })?;
        let first_bits =
            || yasna::parse_ber(&value, |it| it.read_bitvec_bytes()).map(|(bits, _)| bits.first().copied().or(Some(0)));
        match &id[..] {
            [0x55, 29, 14] => self.own_key_id = yasna::parse_ber(&value, |it| it.read_bytes()).ok(),
            [0x55, 29, 15] => self.key_usage = first_bits()?,
            [0x55, 29, 19] => {
                (self.is_authority, self.most_intermediates) = yasna::parse_ber(&value, |reader| {
                    reader.read_sequence(|parts| {
                        Ok((
                            parts.read_optional(|it| it.read_bool())?.or(Some(false)),
                            parts.read_optional(|it| it.read_u64())?,
                        ))
                    })
                })?;
            }
            [0x55, 29, 35] => {
                let id = |part: &Vec<u8>| {
                    yasna::parse_ber(part, |it| it.read_tagged_implicit(Tag::context(0), |id| id.read_bytes())).ok()
                };
                self.issuer_key_id = yasna::parse_ber(&value, elements)?.first().and_then(id);
            }
            [0x55, 29, 37] => {
                let purposes = yasna::parse_ber(&value, |it| it.collect_sequence_of(identifier))?;
                self.excludes_clients = !purposes.iter().any(|purpose| purpose == CLIENT_AUTHENTICATION);
            }
            NETSCAPE_TYPE => self.netscape_type = first_bits()?,
            [0x55, 29, 17] => {
                let names = yasna::parse_ber(&value, elements)?;
                self.has_dns_name = names.iter().any(|name| name.first() == Some(&DNS_NAME));
            }
            [0x55, 29, 30] => self.constrains_names = true,
            // Lists of revocations.
            [0x55, 29, 31] => {}
            [0x55, 29, 32 | 33 | 36 | 54] => self.has_critical_policy |= is_critical == Some(true),
            _ => self.has_unknown_critical_extension |= is_critical == Some(true),
        }
        Ok(())
    }

    /// By its names. The signature of a listed certificate proves nothing.
    pub(crate) fn is_self_signed(&self) -> bool {
        self.issuer == self.subject
            && self.own_key_id.as_ref().zip(self.issuer_key_id.as_ref()).is_none_or(|(own, other)| own == other)
    }

    /// OpenSSL holds such a name against the constraints of an authority. The library does not.
    pub(crate) fn has_host_only_in_common_name(&self) -> bool {
        !self.has_dns_name && self.common_name().is_some_and(|name| name.contains(&b'.') && !name.contains(&b' '))
    }

    /// Its common name in quotes, for a message.
    pub(crate) fn name(&self) -> String {
        let quoted = |name: Vec<u8>| format!("\"{}\"", crate::key_text::readable(&name, 80));
        self.common_name().map_or("without a common name".to_owned(), quoted)
    }

    fn common_name(&self) -> Option<Vec<u8>> {
        let attribute = |it: BERReader<'_, '_>| {
            it.read_sequence(|parts| Ok((identifier(parts.next())?, parts.next().read_tagged_der()?)))
        };
        let all = yasna::parse_ber(&self.subject, |name| name.collect_sequence_of(|set| set.collect_set_of(attribute)));
        let common = all.iter().flatten().flatten().rfind(|(id, _)| id == COMMON_NAME);
        common.map(|(_, name)| name.value().into())
    }
}

fn elements(sequence: BERReader<'_, '_>) -> ASN1Result<Vec<Vec<u8>>> {
    sequence.collect_sequence_of(|element| element.read_der())
}

fn identifier(reader: BERReader<'_, '_>) -> ASN1Result<Vec<u8>> {
    Ok(reader.read_tagged_der()?.value().into())
}

fn time(reader: BERReader<'_, '_>) -> ASN1Result<u64> {
    let (tag, der) = (reader.lookahead_tag()?, reader.read_der()?);
    // RFC 5280 allows nothing else. With another zone or a leap second, yasna can leave its range of years, and panic.
    if der.len() > 17 || !der.ends_with(b"Z") || der.ends_with(b"60Z") {
        return Err(ASN1Error::new(ASN1ErrorKind::Invalid));
    }
    let time = match tag == TAG_UTCTIME {
        true => *yasna::parse_der(&der, |it| it.read_utctime())?.datetime(),
        false => *yasna::parse_der(&der, |it| it.read_generalized_time())?.datetime(),
    };
    Ok(time.unix_timestamp().try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_and_no_changed_byte_causes_a_panic_and_any_identifier_is_read() {
        let mut params = rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap();
        params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[2, 25, 16_384], vec![5, 0]));
        params.not_after = rcgen::date_time_ymd(9999, 12, 31);
        let der = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec();
        assert!(read(&der).unwrap().has_dns_name);
        for (position, byte) in (0..der.len()).flat_map(|position| [0, b'6', b'-', 0x80, 0xff].map(|it| (position, it)))
        {
            let _ = read(&[&der[..position], &[byte], &der[position + 1..]].concat()).map(|it| it.name());
        }
        let read_time = |text: &str| yasna::parse_der(&[&[24, text.len() as u8], text.as_bytes()].concat(), time).ok();
        let times = ["99991231235959Z", "99991231235959-0100", "99991231235960Z"];
        assert_eq!(times.map(read_time), [Some(253_402_300_799), None, None]);
    }
}
