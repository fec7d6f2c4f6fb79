//! The commands that repeat a run's writes to the fields of a hash, if these may expire between the run and its commit.
//!
//! Fields are treated like keys. Before the writes, HSETNX brings back each field that has expired meanwhile. After them, HPEXPIREAT with
//! NX gives it its expiry again. Neither changes a field that is still there, or causes a notification for it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_redis::dump::{self, Format};
use weft_redis::resp::{Request, Value, parse_number};

use crate::call::Call;
use crate::copy::image::{Content, Image, with_key};

/// The fields of a hash that have an expiry.
#[derive(Default)]
pub(super) struct ExpiringFields(BTreeMap<Bytes, Field>);

struct Field {
    value: Bytes,
    expires_ms: i64,
}

impl ExpiringFields {
    /// Those of `image`. `None` if weft cannot read its value.
    pub(super) fn of(image: Option<&Image>) -> Option<Self> {
        let Some(image) = image else { return Some(Self::default()) };
        if let Some(payload) = image.dump() {
            if !dump::format(payload).is_some_and(Format::has_expiring_fields) {
                return Some(Self::default());
            }
            return Self::of(Some(&Image { content: Content::spelt(payload)?, expires_ms: 0 }));
        }
        let pairs = image.arguments("HSET").flat_map(|words| words.as_chunks().0);
        let values = BTreeMap::from_iter(pairs.map(|[name, value]| (name, value)));
        let mut fields = BTreeMap::new();
        for words in image.arguments("HPEXPIREAT") {
            let expires_ms = parse_number(&words[0])?;
            for name in words.iter().skip(3) {
                fields.insert(name.clone(), Field { value: Bytes::clone(values.get(name)?), expires_ms });
            }
        }
        Some(Self(fields))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// When the field `name` expires.
    pub(super) fn expires_ms(&self, name: &[u8]) -> Option<i64> {
        Some(self.0.get(name)?.expires_ms)
    }

    /// The commands that bring back those of `names` that have expired, without their expiries.
    pub(super) fn revivals(&self, key: &[u8], names: &BTreeSet<Bytes>) -> Vec<Request> {
        self.among(names).map(|(name, field)| with_key(&[&b"HSETNX"[..], name, &field.value], key)).collect()
    }

    /// The commands that give those of `names` their expiries, unless they have one.
    pub(super) fn expiries(&self, key: &[u8], names: &BTreeSet<Bytes>) -> Vec<Request> {
        let expiry = |(name, field): (&Bytes, &Field)| {
            on_fields(&["HPEXPIREAT", &field.expires_ms.to_string(), "NX"], key, std::slice::from_ref(name))
        };
        self.among(names).map(expiry).collect()
    }

    fn among(&self, names: &BTreeSet<Bytes>) -> impl Iterator<Item = (&Bytes, &Field)> {
        names.iter().filter_map(|name| self.0.get_key_value(name))
    }
}

/// A call that sets the expiry of fields.
pub(super) struct FieldExpiry {
    /// The unit of its time, as in the options of SET, and the position of that time.
    pub(super) unit: Bytes,
    pub(super) at: usize,
    /// The fields that it has changed. Its conditions might have another result at commit.
    pub(super) names: Vec<Bytes>,
    /// The HSET that comes first, for HSETEX.
    pub(super) store: Option<Request>,
}

impl FieldExpiry {
    /// `None` if `call` sets no expiry of a field.
    pub(super) fn of(call: &Call) -> Option<Self> {
        let fields_at = (2..call.argc()).find(|at| call.is(*at, "fields"))?;
        let (unit, at) = match call.name {
            "hexpire" => ("ex".into(), 2),
            "hpexpire" => ("px".into(), 2),
            "hexpireat" => ("exat".into(), 2),
            "hpexpireat" => ("pxat".into(), 2),
            "hgetex" | "hsetex" => {
                let option = (2..fields_at).find(|at| call.is(*at, "ex px exat pxat"))?;
                (call.request.arg_bytes(option), option + 1)
            }
            _ => return None,
        };
        let named = call.elements()?.map(Bytes::copy_from_slice);
        if call.name == "hsetex" {
            let pairs = call.args(fields_at + 2).take(2 * call.elements()?.count());
            let store = with_key(&Vec::from_iter([&b"HSET"[..]].into_iter().chain(pairs)), call.arg(1));
            return Some(Self { unit, at, names: named.collect(), store: Some(store) });
        }
        let is_changed = |reply: &Value| if call.name == "hgetex" { reply.text().is_some() } else { reply.integer() > Some(0) };
        let names = named.zip(call.reply.items()?).filter(|(_, reply)| is_changed(reply)).map(|(name, _)| name).collect();
        Some(Self { unit, at, names, store: None })
    }
}

/// The command that begins with `head`, for the fields `names` of `key`.
pub(super) fn on_fields(head: &[&str], key: &[u8], names: &[Bytes]) -> Request {
    let count = names.len().to_string();
    let mut words = Vec::from_iter(head.iter().map(|word| word.as_bytes()));
    words.extend([b"FIELDS", count.as_bytes()]);
    words.extend(names.iter().map(Bytes::as_ref));
    with_key(&words, key)
}
