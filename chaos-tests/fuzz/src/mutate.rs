//! Mutators that keep the syntax valid. Most changes of single bytes only break a length prefix or
//! a quote, and never reach the code behind the parser.

use std::ops::Range;

use downpour_core::hash::mix64;
use libfuzzer_sys::fuzzer_mutate;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = mix64(self.0.wrapping_add(1));
        (self.0 % end as u64) as usize
    }

    /// Returns a number that is small, close to `old`, or close to a power of two.
    fn number(&mut self, old: u64) -> u64 {
        let base = match self.below(5) {
            0 => return self.below(12) as u64,
            1 => old,
            2 => u64::MAX - 1,
            _ => 1 << self.below(64),
        };
        base.wrapping_add(self.below(3) as u64).wrapping_sub(1)
    }
}

/// Changes the input with `change`, or else with libFuzzer's mutator. Returns the new size.
fn apply(
    (data, size, size_max, seed): (&mut [u8], usize, usize, u32),
    change: fn(&[u8], &mut Random) -> Option<Vec<u8>>,
    of_eight: usize,
) -> usize {
    let mut random = Random(seed.into());
    if random.below(8) < of_eight
        && let Some(changed) = change(&data[..size], &mut random)
        && changed.len() <= size_max
    {
        data[..changed.len()].copy_from_slice(&changed);
        return changed.len();
    }
    fuzzer_mutate(data, size, size_max)
}

/// Mutates text, often by replacing one of its numbers.
pub fn text(data: &mut [u8], size: usize, size_max: usize, seed: u32) -> usize {
    apply((data, size, size_max, seed), change_number, 3)
}

/// Mutates a protobuf message, usually by changing, adding or removing one nested field.
pub fn protobuf(data: &mut [u8], size: usize, size_max: usize, seed: u32) -> usize {
    apply((data, size, size_max, seed), change_field, 7)
}

fn change_number(text: &[u8], random: &mut Random) -> Option<Vec<u8>> {
    let from = random.below(text.len() + 1);
    let start = from + text[from..].iter().position(u8::is_ascii_digit)?;
    let end = start + text[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let old = str::from_utf8(&text[start..end]).ok()?.parse().unwrap_or(0);
    Some([&text[..start], random.number(old).to_string().as_bytes(), &text[end..]].concat())
}

/// Returns the byte range of each field of a message, or `None` if it is not a message.
fn fields(message: &[u8]) -> Option<Vec<Range<usize>>> {
    let mut rest = message;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let bytes = match decode_key(&mut rest).ok()?.1 {
            WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
            WireType::LengthDelimited => decode_varint(&mut rest).ok()? as usize,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        rest = rest.get(bytes..)?;
        fields.push(start..message.len() - rest.len());
    }
    Some(fields)
}

fn change_field(message: &[u8], random: &mut Random) -> Option<Vec<u8>> {
    let fields = fields(message)?;
    // Half of the choices are weighted by size, which favors nested messages.
    let byte = random.below(message.len().max(1));
    let at = match random.below(2) {
        0 => fields.iter().find(|field| field.contains(&byte))?,
        _ => fields.get(random.below(fields.len().max(1)))?,
    };
    let mut old = &message[at.clone()];
    let mut new = Vec::new();
    match random.below(32) {
        0 => {}
        1 => new = [&message[fields[random.below(fields.len())].clone()], old].concat(),
        2 | 3 => {
            // Protobuf omits zeros, so a seed does not show all fields.
            let tag = [1 + random.below(12), 60, 70, 110, 120][random.below(12).saturating_sub(7)];
            let wire_type = [WireType::Varint, WireType::LengthDelimited][random.below(2)];
            new.extend(old);
            encode_key(tag as u32, wire_type, &mut new);
            let is_number = wire_type == WireType::Varint;
            encode_varint(if is_number { random.number(0) } else { 0 }, &mut new);
        }
        _ => {
            let (tag, wire_type) = decode_key(&mut old).ok()?;
            encode_key(tag, wire_type, &mut new);
            match wire_type {
                WireType::Varint => {
                    encode_varint(random.number(decode_varint(&mut old).ok()?), &mut new);
                }
                WireType::LengthDelimited => {
                    decode_varint(&mut old).ok()?;
                    let value = change_field(old, random).unwrap_or_else(|| change_bytes(old, 16));
                    encode_varint(value.len() as u64, &mut new);
                    new.extend(value);
                }
                _ => new.extend(change_bytes(old, 0).into_iter().chain([0; 8]).take(old.len())),
            }
        }
    }
    Some([&message[..at.start], &new, &message[at.end..]].concat())
}

fn change_bytes(old: &[u8], growth_max: usize) -> Vec<u8> {
    let mut new = old.to_vec();
    let size_max = old.len() + growth_max;
    new.resize(size_max, 0);
    let size = fuzzer_mutate(&mut new, old.len(), size_max);
    new.truncate(size);
    new
}
