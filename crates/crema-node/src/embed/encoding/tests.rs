use super::*;
use proptest::collection::{hash_map, hash_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct User {
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    email: Option<String>,
}

/// Each variant is one way to build a type from others. So a random value has a random type.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Any {
    Unit,
    Numbers(i8, u64, i64, f32, f64, char),
    Address(IpAddr),
    Bytes(bytes::Bytes),
    Nested(Option<Option<()>>),
    Set(HashSet<u16>),
    User(User),
    Json(Value),
    List(Vec<Any>),
    Keyed(HashMap<(u8, bool), Any>),
    Sparse {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        first: Option<Box<Any>>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        rest: Vec<Any>,
    },
    Internal(Box<Internal>),
    Adjacent(Box<Adjacent>),
    Untagged(Box<Untagged>),
    Flat(Box<Flat>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Internal {
    Empty,
    Full { inner: Any },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    Empty,
    Pair(Any, u8),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u32),
    Wrapped { inner: Any },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    id: u8,
    #[serde(flatten)]
    more: HashMap<String, Any>,
}

fn any_value() -> impl Strategy<Value = Any> {
    let leaf = prop_oneof![
        Just(Any::Unit),
        any::<(i8, u64, i64, f32, f64, char)>().prop_map(|(a, b, c, d, e, f)| Any::Numbers(a, b, c, d, e, f)),
        any::<IpAddr>().prop_map(Any::Address),
        vec(any::<u8>(), 0..4).prop_map(|bytes| Any::Bytes(bytes.into())),
        any::<Option<Option<()>>>().prop_map(Any::Nested),
        hash_set(any::<u16>(), 0..6).prop_map(Any::Set),
        ("[a-z]{0,3}", option::of("[a-z]{0,3}")).prop_map(|(name, email)| Any::User(User { name, email })),
        any::<(i64, f64, Option<bool>)>().prop_map(|(a, b, c)| Any::Json(json!({ "a": [a, b], "c": c }))),
    ];
    leaf.prop_recursive(4, 24, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Any::List),
            hash_map(any::<(u8, bool)>(), inner.clone(), 0..3).prop_map(Any::Keyed),
            (option::of(inner.clone()), vec(inner.clone(), 0..2))
                .prop_map(|(first, rest)| Any::Sparse { first: first.map(Box::new), rest }),
            option::of(inner.clone()).prop_map(|inner| Any::Internal(
                inner.map_or(Internal::Empty, |inner| Internal::Full { inner }).into()
            )),
            option::of(inner.clone()).prop_map(|inner| Any::Adjacent(
                inner.map_or(Adjacent::Empty, |inner| Adjacent::Pair(inner, 1)).into()
            )),
            option::of(inner.clone()).prop_map(|inner| {
                Any::Untagged(inner.map_or(Untagged::Number(7), |inner| Untagged::Wrapped { inner }).into())
            }),
            hash_map("[a-c]", inner, 0..3).prop_map(|more| Any::Flat(Flat { id: 1, more }.into())),
        ]
    })
}

/// What `b0eba44a` does with these bytes.
fn read_by_release<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes.strip_prefix(&shape::shape_of::<T>().to_le_bytes())?).ok()?;
    rest.is_empty().then_some(value)
}

fn as_json<T: DeserializeOwned>(version: u32) -> Encoding {
    Encoding { version, is_json: true, ..Encoding::of::<T>() }
}

fn evolving<T: DeserializeOwned>() -> Encoding {
    Encoding { is_evolving: true, ..Encoding::of::<T>() }
}

#[track_caller]
fn expect_back<T: Serialize + DeserializeOwned + PartialEq + Debug>(encoding: Encoding, value: T) -> Vec<u8> {
    let bytes = encoding.encode(&value).unwrap();
    assert_eq!(encoding.decode::<T>(&bytes), Some(value));
    bytes
}

#[test]
fn random_values_of_random_types_come_back_and_stay_compact_where_that_has_worked() {
    let config = Config { cases: 1_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
    let (plain, counts) = (Encoding::of::<Any>(), std::cell::RefCell::new([0; 4]));
    let check = |value: Any| {
        let bytes = expect_back(plain, value.clone());
        let earlier = postcard::to_extend(&value, plain.head().to_le_bytes().to_vec()).unwrap_or_default();
        let has_worked = plain.decode::<Any>(&earlier).as_ref() == Some(&value);
        assert_eq!(bytes == earlier, has_worked);

        for stored in [bytes, expect_back(evolving::<Any>(), value.clone())] {
            for encoding in [plain, evolving::<Any>(), as_json::<Any>(0), evolving::<u8>().evolving_from::<Any>()] {
                let read = encoding.read::<Any>(&stored).unwrap();
                assert_eq!((read.check_known(), &read.value), (Ok(()), &value));
            }
        }

        let json = Encoding { is_json: true, ..plain };
        let text = json.encode(&value).ok();
        let fits_json = serde_json::to_vec(&value).is_ok_and(|text| json.decode::<Any>(&text).as_ref() == Some(&value));
        assert_eq!(text.is_some(), fits_json);
        counts.borrow_mut()[usize::from(has_worked) * 2 + usize::from(fits_json)] += 1;
        Ok(())
    };
    TestRunner::new(config).run(&any_value(), check).unwrap();
    assert!(counts.borrow().iter().all(|count| *count > 20), "{counts:?}");
}

#[test]
fn a_release_reads_what_has_worked_and_misses_the_rest() {
    let full = User { name: "Ada".into(), email: Some("a@b".into()) };
    let bytes = expect_back(Encoding::of::<User>(), full.clone());
    assert_eq!(read_by_release(&bytes), Some(full));
    let bytes = expect_back(Encoding::of::<User>(), User { name: "Ada".into(), email: None });
    assert_eq!(read_by_release::<User>(&bytes), None);
}

#[test]
fn stored_bytes_do_not_change() {
    let stored = [
        (Some("a".to_owned()), &b"\xf3\x92d\x1e\x03Ada\x01\x01a"[..]),
        (None, &b"\x0cm\x9b\xe1\x03\x14\x04name\x14\x03Ada\x00"[..]),
    ];
    for (email, bytes) in stored {
        let own = expect_back(Encoding::of::<User>(), User { name: "Ada".into(), email });
        assert_eq!(own.escape_ascii().to_string(), bytes.escape_ascii().to_string());
    }
}

#[test]
fn fields_do_not_shift() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Lists {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        first: Vec<u8>,
        second: Vec<u8>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        third: Vec<u8>,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Shifted {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        discount: Option<u8>,
        price: (u8, u8),
        note: Vec<u8>,
    }
    let shifted = || Shifted { discount: None, price: (0, 5), note: vec![1] };
    let bytes = postcard::to_stdvec(&Shifted { discount: None, price: (0, 5), note: vec![1, 0] }).unwrap();
    assert!(postcard::from_bytes::<Shifted>(&bytes).is_ok_and(|back| back.price == (5, 2)), "postcard alone shifts");
    expect_back(Encoding::of::<Shifted>(), shifted());
    expect_back(Encoding::of::<Shifted>(), Shifted { note: vec![1, 0], ..shifted() });
    expect_back(Encoding::of::<Lists>(), Lists { first: vec![], second: vec![1], third: vec![2] });
}

#[test]
fn a_value_that_cannot_come_back_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Width {
        Small(u8),
        Large(u64),
    }
    #[derive(Serialize, Deserialize)]
    struct Incomplete {
        #[serde(skip_serializing)]
        #[allow(dead_code, reason = "it is never written")]
        id: u8,
    }
    fn refusal<T: Serialize + DeserializeOwned>(encoding: Encoding, value: T) -> String {
        encoding.encode(&value).unwrap_err()
    }
    assert!(refusal(Encoding::of::<Width>(), Width::Large(5)).contains("another value"));
    assert!(refusal(Encoding::of::<Incomplete>(), Incomplete { id: 1 }).contains("missing field `id`"));
    #[derive(Serialize, Deserialize)]
    struct Range(
        #[serde(default, skip_serializing_if = "Option::is_none")] Option<u8>,
        #[serde(default, skip_serializing_if = "Option::is_none")] Option<u8>,
    );
    for encoding in [Encoding::of::<Range>(), as_json::<Range>(0)] {
        assert!(refusal(encoding, Range(None, Some(1))).contains("skipped a field"));
    }
    assert!(refusal(as_json::<f64>(0), f64::NAN).contains("NaN"));
    assert!(refusal(as_json::<Option<f64>>(0), Some(f64::INFINITY)).contains("another value"));
    let deep = (0..300).fold(json!(1), |inner, _| json!([inner]));
    assert!(refusal(Encoding::of::<Value>(), deep).contains("more than 256 levels"));
}

#[test]
fn floats_come_back_exactly_from_json() {
    for i in 1..2_000 {
        expect_back(as_json::<f64>(0), f64::from(i).sqrt() / 7.0);
    }
}

#[test]
fn json_has_versions_and_stays_plain_json() {
    let versions = [0, 1, 2, u32::MAX];
    for written in versions {
        let bytes = expect_back(as_json::<Value>(written), json!({ "a": 1 }));
        assert_eq!(serde_json::from_slice::<Value>(&bytes).unwrap(), json!({ "a": 1 }));
        for read in versions {
            assert_eq!(as_json::<Value>(read).decode::<Value>(&bytes).is_some(), read == written);
        }
    }
    assert_eq!(as_json::<u8>(0).decode(b"7\r\n"), Some(7_u8));
    let earlier = Encoding { version: 2, ..Encoding::of::<u8>() }.encode(&7_u8).unwrap();
    assert_eq!([2, 3].map(|version| as_json::<u8>(version).decode::<u8>(&earlier)), [Some(7), None]);
}

#[test]
fn cut_bytes_are_a_miss() {
    let encoding = Encoding::of::<Value>();
    let bytes = expect_back(encoding, json!({ "a": [1, "b", null] }));
    assert!((0..bytes.len()).all(|cut| encoding.decode::<Value>(&bytes[..cut]).is_none()));
}

#[test]
fn a_long_text_behind_a_skipped_list_is_not_read_as_a_deep_tree() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Tree {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        children: Vec<Tree>,
        text: String,
    }
    expect_back(Encoding::of::<Tree>(), Tree { children: Vec::new(), text: "\x01".repeat(1_000_000) });
}

#[test]
fn a_change_inside_a_tagged_enum_is_a_miss() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Old {
        Paid { discount: Option<u32> },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum New {
        Paid { rebate: Option<u32> },
    }
    let bytes = expect_back(Encoding::of::<Old>(), Old::Paid { discount: Some(5) });
    assert_eq!(Encoding::of::<New>().decode::<New>(&bytes), None);
}

#[test]
fn a_type_that_never_serializes_alike_still_works() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(into = "String", from = "String")]
    struct Letters(HashSet<char>);
    impl From<Letters> for String {
        fn from(letters: Letters) -> String {
            letters.0.into_iter().collect()
        }
    }
    impl From<String> for Letters {
        fn from(text: String) -> Letters {
            Letters(text.chars().collect())
        }
    }
    for text in ["ab", "abcdefgh"] {
        let letters = Letters::from(text.to_owned());
        assert_eq!(read_by_release(&expect_back(Encoding::of::<Letters>(), letters.clone())), Some(letters));
    }
}

#[test]
fn an_element_can_be_given_in_its_borrowed_form() {
    assert_eq!(to_json::<bytes::Bytes>(&[1_u8, 2][..]).unwrap(), b"[1,2]");
    assert_eq!(to_json::<[u8; 2]>(&[1_u8, 2][..]).unwrap(), b"[1,2]");
}

/// What a write would lose after `T` has read this text. Both forms with names must agree.
#[track_caller]
fn loss<T: Serialize + DeserializeOwned>(text: &str) -> Option<String> {
    let described = tagged::describe(&serde_json::from_str::<Value>(text).unwrap()).unwrap().bytes;
    let [json, tagged] = [(Syntax::Json, text.as_bytes()), (Syntax::Tagged, &described[..])]
        .map(|(syntax, bytes)| Read::<T>::of(syntax, bytes.into()).unwrap().check_known().err());
    assert_eq!(json, tagged);
    json
}

#[test]
fn an_unknown_field_is_found_wherever_it_is() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Event {
        Paid { new: Option<u8> },
        Sent,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(from = "HashMap<String, u64>")]
    struct Picked {
        cents: u64,
    }
    impl From<HashMap<String, u64>> for Picked {
        fn from(all: HashMap<String, u64>) -> Picked {
            Picked { cents: all["cents"] }
        }
    }
    #[derive(Serialize, Deserialize)]
    struct Around {
        #[serde(flatten)]
        user: User,
    }
    let losses = [
        loss::<User>(r#"{"name": "a \"new\": {[", "new" : null}"#),
        loss::<Vec<User>>(r#"[{"name": "a"}, {"name": "b", "new": {"name": []}}]"#),
        loss::<HashMap<String, Option<User>>>(r#"{"new": null, "b": {"name": "b", "new": 0}}"#),
        loss::<Vec<Event>>(r#"[{"t": "Paid", "new": 1}, {"t": "Sent", "new": 1}]"#),
        loss::<Vec<Event>>(r#"[{"t": "Paid"}, {"t": "Sent", "new": 1}]"#),
        loss::<Picked>(r#"{"cents": 1, "new": 7}"#),
        loss::<Around>(r#"{"name": "a", "email": null, "new": false}"#),
        loss::<Any>(r#"{"User": {"name": "a", "new": 1}}"#),
        loss::<Untagged>(r#"{"inner": "Unit", "new": 1}"#),
        loss::<Adjacent>(r#"{"t": "Pair", "c": [{"User": {"name": "a", "new": 1}}, 1]}"#),
    ];
    assert!(losses.iter().all(|loss| loss.as_ref().is_some_and(|why| why.contains("no field `new`"))), "{losses:?}");
}

#[test]
fn a_known_field_is_no_loss_although_it_is_not_written_back() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Event {
        Paid {
            #[serde(alias = "payer")]
            user: User,
            #[serde(default, skip_serializing)]
            #[allow(dead_code, reason = "it is being removed")]
            coupon: String,
        },
    }
    assert_eq!(loss::<User>(r#"{ "email": null, "n\u0061me": "a" }"#), None);
    assert_eq!(loss::<Event>(r#"{"t": "Paid", "payer": {"name": "a"}, "coupon": "x"}"#), None);
    assert_eq!(loss::<Flat>(r#"{"id": 1, "kept": "Unit"}"#), None);
    assert!(loss::<Event>(r#"{"t": "Paid", "payer": {"name": "a", "new": 1}}"#).is_some());
}

#[test]
fn a_long_list_needs_one_check_for_each_kind_of_field() {
    let users = |last: &str| format!("[{}{last}]", r#"{"email": null, "name": ""},"#.repeat(3_000));
    let check = |text: String| as_json::<Vec<User>>(0).read::<Vec<User>>(text.as_bytes()).unwrap().check_known();
    assert_eq!(check(users(r#"{"name": ""}"#)), Ok(()));
    assert!(check(users(r#"{"name": "", "new": 1}"#)).unwrap_err().contains("no field `new`"));
}

#[test]
fn evolving_bytes_do_not_change_and_have_a_version() {
    let (second, ada) = (Encoding { version: 2, ..evolving::<User>() }, User { name: "Ada".into(), email: None });
    let bytes = expect_back(second, ada.clone());
    assert_eq!(bytes, b"\xffevo\x02\0\0\0\x03\x14\x04name\x14\x03Ada\x00");
    assert_eq!(evolving::<User>().decode::<User>(&bytes), None);
    assert!((0..bytes.len()).all(|cut| second.decode::<User>(&bytes[..cut]).is_none()));
    assert_eq!(expect_back(Encoding { is_json: true, ..evolving::<User>() }, ada), br#"{"name":"Ada"}"#);
}

#[test]
fn a_changed_type_reads_the_values_of_0_2_0_through_their_type() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Member {
        #[serde(default)]
        visits: u32,
        name: String,
    }
    let changed = evolving::<Member>().evolving_from::<User>();
    // The compact form with an email, which `Member` lacks, and the tagged form without one.
    let stored = [&b"\xf3\x92d\x1e\x03Ada\x01\x01a"[..], &b"\x0cm\x9b\xe1\x03\x14\x04name\x14\x03Ada\x00"[..]];
    for (bytes, is_whole) in stored.into_iter().zip([false, true]) {
        let read = changed.read::<Member>(bytes).unwrap();
        assert_eq!((read.check_known().is_ok(), read.value), (is_whole, Member { visits: 0, name: "Ada".into() }));
        assert_eq!(evolving::<Member>().decode::<Member>(bytes), None);
        assert_eq!(Encoding { version: 1, ..changed }.decode::<Member>(bytes), None);
    }
}

#[test]
fn evolving_values_survive_what_serde_accepts() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        Open,
        Paid { cents: u16, payer: String, rate: f32 },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Refunded,
        Paid {
            #[serde(default)]
            tip: u8,
            #[serde(alias = "payer")]
            user: Option<String>,
            cents: i128,
            rate: f64,
        },
        Open,
    }
    for written in [evolving::<Old>(), Encoding::of::<Old>()] {
        for (old, new) in [
            (Old::Open, New::Open),
            (
                Old::Paid { cents: 7, payer: "Ada".into(), rate: 0.5 },
                New::Paid { tip: 0, user: Some("Ada".into()), cents: 7, rate: 0.5 },
            ),
        ] {
            let bytes = expect_back(written, old);
            let reader = if written.is_evolving { evolving::<New>() } else { evolving::<New>().evolving_from::<Old>() };
            let read = reader.read::<New>(&bytes).unwrap();
            assert_eq!((read.check_known(), read.value), (Ok(()), new));
        }
    }
    let by_older =
        |new: New| evolving::<Old>().read::<Old>(&expect_back(evolving::<New>(), new)).map(|read| read.value);
    assert_eq!(by_older(New::Open), Ok(Old::Open));
    assert!(by_older(New::Refunded).unwrap_err().contains("unknown variant `Refunded`"));
}
