//! Values that contain no others: numbers in all their notations, texts, bytes and enums.

use std::str::FromStr;

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use prost::encoding::{WireType, encode_varint};
use prost_reflect::{EnumDescriptor, Kind};
use serde_json::Value;

use crate::{
    mismatch::{Mismatch, excerpt},
    tree::Json,
};

/// The enum whose only value is JSON's `null`.
pub(crate) const NULL_VALUE: &str = "google.protobuf.NullValue";

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

/// A value as it follows the key of its field, without a length.
pub(crate) struct WireValue(pub WireType, pub Vec<u8>);

impl WireValue {
    /// Whether this is the default value of its type. Negative zero is not.
    pub(crate) fn is_default(&self) -> bool {
        match self {
            Self(WireType::LengthDelimited, bytes) => bytes.is_empty(),
            Self(_, bytes) => bytes.iter().all(|byte| *byte == 0),
        }
    }
}

/// Encodes a value of any type but a message.
pub(crate) fn encode(kind: &Kind, json: &Json<'_>) -> Result<WireValue, Mismatch> {
    let fixed32 = |bytes: [u8; 4]| WireValue(WireType::ThirtyTwoBit, bytes.into());
    let fixed64 = |bytes: [u8; 8]| WireValue(WireType::SixtyFourBit, bytes.into());
    let zigzag = |number: i64| varint(((number << 1) ^ (number >> 63)).cast_unsigned());
    let signed = |number: i64| varint(number.cast_unsigned());
    Ok(match (kind, json) {
        (Kind::Double, _) => fixed64(parse_float::<f64>(json, "a double")?.to_le_bytes()),
        (Kind::Float, _) => fixed32(parse_float::<f32>(json, "a float")?.to_le_bytes()),
        (Kind::Int32, _) => signed(parse_integer::<i32>(json, "an int32")?.into()),
        (Kind::Int64, _) => signed(parse_integer(json, "an int64")?),
        (Kind::Uint32, _) => varint(parse_integer::<u32>(json, "a uint32")?.into()),
        (Kind::Uint64, _) => varint(parse_integer(json, "a uint64")?),
        (Kind::Sint32, _) => zigzag(parse_integer::<i32>(json, "an int32")?.into()),
        (Kind::Sint64, _) => zigzag(parse_integer(json, "an int64")?),
        (Kind::Fixed32, _) => fixed32(parse_integer::<u32>(json, "a uint32")?.to_le_bytes()),
        (Kind::Fixed64, _) => fixed64(parse_integer::<u64>(json, "a uint64")?.to_le_bytes()),
        (Kind::Sfixed32, _) => fixed32(parse_integer::<i32>(json, "an int32")?.to_le_bytes()),
        (Kind::Sfixed64, _) => fixed64(parse_integer::<i64>(json, "an int64")?.to_le_bytes()),
        (Kind::Enum(values), _) => signed(enum_number(values, json)?.into()),
        (Kind::Bool, Json::Bool(truth)) => varint((*truth).into()),
        (Kind::Bool, _) => return Err(json.mismatch("true or false")),
        (Kind::String, Json::Text(text)) => WireValue(WireType::LengthDelimited, text.as_bytes().into()),
        (Kind::String, _) => return Err(json.mismatch("a string")),
        (Kind::Bytes, Json::Text(text)) => {
            let decoded = if text.contains(['-', '_']) { URL_SAFE } else { STANDARD }.decode(text.as_bytes());
            WireValue(WireType::LengthDelimited, decoded.map_err(|_| json.mismatch("bytes in base64"))?)
        }
        (Kind::Bytes, _) => return Err(json.mismatch("bytes in base64")),
        (Kind::Message(_), _) => return Err(json.mismatch("an object")),
    })
}

fn varint(number: u64) -> WireValue {
    let mut bytes = Vec::new();
    encode_varint(number, &mut bytes);
    WireValue(WireType::Varint, bytes)
}

/// The text of a number, which may be in quotes.
fn number_text<'j>(json: &'j Json<'_>) -> Option<&'j str> {
    match json {
        Json::Number(number) => Some(number),
        Json::Text(text) => Some(text),
        _ => None,
    }
}

/// Parses a number as the nearest value of the type. A word such as `Infinity` or `NaN` is accepted, but digits that
/// would be rounded to infinity are an error.
fn parse_float<F: FromStr + Into<f64> + Copy>(json: &Json<'_>, expected: &str) -> Result<F, Mismatch> {
    let read = |text: &str| {
        let is_word = !text.contains(|letter: char| letter.is_ascii_digit());
        text.parse::<F>().ok().filter(|number| is_word || (*number).into().is_finite())
    };
    number_text(json).and_then(read).ok_or_else(|| json.mismatch(expected))
}

fn parse_integer<I: TryFrom<i128>>(json: &Json<'_>, expected: &str) -> Result<I, Mismatch> {
    number_text(json)
        .and_then(exact_integer)
        .and_then(|number| number.try_into().ok())
        .ok_or_else(|| json.mismatch(expected))
}

/// The exact value of a decimal number such as `-1.50e3`. `None` if the number has a fraction, or does not fit.
fn exact_integer(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (integer_part, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [integer_part.strip_prefix(['-', '+']).unwrap_or(integer_part), fraction].concat();
    let exponent: i64 = exponent.parse().ok()?;
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(0);
    }
    let power_of_ten = exponent.checked_add((digits.len() - significant.len()) as i64 - fraction.len() as i64)?;
    let magnitude =
        significant.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(power_of_ten.try_into().ok()?)?)?;
    Some(if integer_part.starts_with('-') { -magnitude } else { magnitude })
}

/// The number of an enum's value, which is given by its name or its number.
fn enum_number(values: &EnumDescriptor, json: &Json<'_>) -> Result<i32, Mismatch> {
    match json {
        Json::Null if values.full_name() == NULL_VALUE => Ok(0),
        Json::Text(name) if exact_integer(name).is_none() => {
            let unknown = || Mismatch::new(format_args!("unrecognized enum value '{}'", excerpt(name)));
            values.get_value_by_name(name).map(|value| value.number()).ok_or_else(unknown)
        }
        _ => parse_integer(json, "the name or the number of an enum's value"),
    }
}

/// Converts a tree without losing a number that a field could hold.
pub(crate) fn to_serde_value(json: &Json<'_>) -> Result<Value, Mismatch> {
    Ok(match json {
        Json::Null => Value::Null,
        Json::Bool(truth) => Value::Bool(*truth),
        Json::Text(text) => Value::String(text.to_string()),
        Json::List(elements) => elements.iter().map(to_serde_value).collect::<Result<_, _>>()?,
        Json::Object(members) => {
            let members = members.iter().map(|(name, value)| Ok((name.to_string(), to_serde_value(value)?)));
            Value::Object(members.collect::<Result<_, Mismatch>>()?)
        }
        Json::Number(text) => {
            // `1.0` and negative zero stay floats. A whole number with a point or an exponent becomes an integer only
            // if it is too large for a double to hold exactly.
            let is_plain = !text.contains(['.', 'e', 'E']) && *text != "-0";
            let exact =
                exact_integer(text).filter(|number| is_plain || number.unsigned_abs() > 1 << f64::MANTISSA_DIGITS);
            match exact.and_then(serde_json::Number::from_i128) {
                Some(number) => number.into(),
                None => parse_float::<f64>(json, "a double")?.into(),
            }
        }
    })
}
