//! Expands the variables of a step, and converts requests and responses between JSON and protobuf.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use decklog::internal::wire::DESCRIPTORS;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use rand::distr::{Alphanumeric, SampleString};
use rand::{SeedableRng, rngs::SmallRng};
use serde_json::Value;

use super::Outcome;

/// A prime, so that its multiples visit every key once, in a scattered order.
const STRIDE: u64 = 7919;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build has made the descriptors"));
/// Values are cut from this text.
static TEXT: LazyLock<String> =
    LazyLock::new(|| Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(1), 4 << 20));

/// The values of the variables in one repetition.
#[derive(Clone, Copy)]
pub struct Variables<'a> {
    pub size: u64,
    /// Counts from 0.
    pub repetition: u64,
    /// Counts the items of `each` through all repetitions.
    pub item: u64,
    pub named: &'a [(&'static str, String)],
    /// Returns the previous response as JSON.
    pub response: &'a dyn Fn() -> Outcome<Value>,
}

/// Evaluates a number, `$n`, or `$n/DIVISOR`.
pub fn amount(value: &Value, size: u64) -> Outcome<u64> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(match text.strip_prefix("$n") {
        Some("") => size,
        Some(divisor) => size / divisor.trim_start_matches('/').parse::<u64>()?,
        None => text.parse()?,
    })
}

impl Variables<'_> {
    pub fn expand(self, template: &Value) -> Outcome<Value> {
        Ok(match template {
            Value::String(text) => match text.strip_prefix("$/") {
                Some(path) => (self.response)()?
                    .pointer(&format!("/{path}"))
                    .ok_or(format!("no {path} in the response"))?
                    .clone(),
                None if text.starts_with("$n") => amount(template, self.size)?.into(),
                None => self.text(text)?.into(),
            },
            Value::Array(items) => match &items[..] {
                [Value::String(each), item] if let Some(count) = each.strip_prefix("each ") => {
                    let count = amount(&count.into(), self.size)?;
                    let items = self.repetition * count..(self.repetition + 1) * count;
                    items.map(|number| Self { item: number, ..self }.expand(item)).collect::<Outcome<_>>()?
                }
                _ => items.iter().map(|item| self.expand(item)).collect::<Outcome<_>>()?,
            },
            Value::Object(fields) => {
                let fields = fields.iter().map(|(name, value)| Ok((name.clone(), self.expand(value)?)));
                Value::Object(fields.collect::<Outcome<_>>()?)
            }
            other => other.clone(),
        })
    }

    fn text(self, template: &str) -> Outcome<String> {
        let mut parts = template.split('$');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, mut rest) =
                part.split_at(part.find(|letter: char| !letter.is_ascii_lowercase()).unwrap_or(part.len()));
            let scattered = self.item * STRIDE % self.size;
            text += &match name {
                "i" => (self.item + 1).to_string(),
                "j" => format!("{:07}", self.item),
                "k" => format!("{scattered:07}"),
                "m" => (scattered + 1).to_string(),
                "text" => {
                    let length;
                    (length, rest) = rest[1..].split_once(')').ok_or("$text needs (BYTES)")?;
                    let length = if length == "n" { self.size } else { length.parse()? } as usize;
                    TEXT[(self.item * STRIDE) as usize % (TEXT.len() - length)..][..length].to_owned()
                }
                _ => self
                    .named
                    .iter()
                    .find(|(known, _)| *known == name)
                    .ok_or(format!("no variable ${name}"))?
                    .1
                    .clone(),
            };
            text += rest;
        }
        Ok(text)
    }
}

/// Finds an RPC by its full name, or one of etcd by its name without the service.
pub fn method(name: &str) -> Outcome<MethodDescriptor> {
    let found = POOL.services().find_map(|service| {
        let is_of_etcd = service.package_name().ends_with("pb");
        service.methods().find(|method| method.full_name() == name || is_of_etcd && method.name() == name)
    });
    Ok(found.ok_or(format!("there is no step or RPC {name}"))?)
}

/// Converts a request whose `bytes` fields are plain text to protobuf's JSON mapping, which has them in base64.
/// A text that begins with `base64:` is already encoded.
pub fn to_json(descriptor: &MessageDescriptor, request: &mut Value) -> Outcome {
    convert_bytes(descriptor, request, &|text| {
        Ok(text.strip_prefix("base64:").map_or_else(|| BASE64_STANDARD.encode(text), str::to_owned))
    })
}

/// Converts the `bytes` fields of a response to plain text, so that the next request can quote them.
pub fn from_json(descriptor: &MessageDescriptor, mut response: Value) -> Outcome<Value> {
    convert_bytes(descriptor, &mut response, &|text| Ok(String::from_utf8(BASE64_STANDARD.decode(text)?)?))?;
    Ok(response)
}

fn convert_bytes(
    descriptor: &MessageDescriptor,
    message: &mut Value,
    convert: &dyn Fn(&str) -> Outcome<String>,
) -> Outcome {
    for (name, value) in message.as_object_mut().ok_or("a message is not an object")? {
        let field = descriptor
            .get_field_by_name(name)
            .ok_or_else(|| format!("{} has no {name}", descriptor.name()))?;
        let items =
            if let Value::Array(items) = value { &mut items[..] } else { std::slice::from_mut(value) };
        for item in items {
            match field.kind() {
                Kind::Bytes => *item = convert(item.as_str().ok_or("bytes are not text")?)?.into(),
                Kind::Message(nested) => convert_bytes(&nested, item, convert)?,
                _ => {}
            }
        }
    }
    Ok(())
}

pub fn encode(descriptor: MessageDescriptor, json: Value) -> Outcome<Bytes> {
    Ok(DynamicMessage::deserialize(descriptor, json)?.encode_to_vec().into())
}

pub fn decode(descriptor: MessageDescriptor, message: Bytes) -> Outcome<Value> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    Ok(DynamicMessage::decode(descriptor, message)?
        .serialize_with_options(serde_json::value::Serializer, &options)?)
}
